"""`archive --verify` fails unless the writes of the archive's running cluster arrive in it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.unit.admin.archive.recorder import Recorder
from zcluster.admin.archive.reading import read_histories
from zcluster.admin.restoring.archive_writers import Writer, check_writer
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.system.archive_progress import ArchiveProgress


@pytest.mark.parametrize(
    ("status", "progress", "reason"),
    [
        ({}, {}, None),
        ({"lag_seconds": 6}, {}, None),
        ({}, {"index": 99}, None),  # entries that are no writes wait for the next write
        ({"lag_seconds": 60}, {}, "behind"),
        ({"error": "no credentials"}, {}, "no credentials"),
        ({"state": "down"}, {}, "is down"),
        ({"state": "paused"}, {}, "is paused"),
        ({}, {"index": 0}, "no base yet"),
        ({}, {"history": "c1/r2"}, "another disk or server"),
        ({}, {"index": 99, "complete_ms": 1 << 50}, "has reached 99"),
    ],
)
def test_each_way_of_not_being_archived_is_a_problem(tmp_path, status, progress, reason):
    archive = Recorder(tmp_path / "archive")
    archive.base()
    archive.work()
    described = SimpleNamespace(archive=replace(ArchiveStatus(target="", state="running"), **status))
    cluster = SimpleNamespace(name="shop", directory=tmp_path, running=True, describe=lambda: described)
    report = ArchiveProgress(
        target="", history=archive.head.history, index=archive.applied.index, complete_ms=archive.now_ms
    )
    writer = Writer(cluster, True, replace(report, **progress))
    problems = check_writer(writer, read_histories(archive.target), pytest.fail)
    assert [reason in problem for problem in problems] == ([True] if reason else [])


def test_an_archive_that_was_moved_is_a_warning_and_one_that_was_switched_off_is_a_problem(tmp_path):
    def check(setting):
        spec = SimpleNamespace(settings=SimpleNamespace(archive=setting))
        cluster = SimpleNamespace(name="shop", directory=tmp_path, running=True, spec=spec)
        warnings = []
        return check_writer(Writer(cluster, False, ArchiveProgress(target="/old")), [], warnings.append), warnings

    assert check("/new") == ([], ["cluster 'shop' no longer writes to this archive, but to /new"])
    (problem,), warnings = check("")
    assert "switched off" in problem
    assert not warnings


@pytest.mark.parametrize("fields", [{"error": "denied"}, {"state": "paused"}, {"state": "down"}])
def test_an_archive_is_up_to_date_only_while_its_archiver_works(fields):
    working = ArchiveStatus(target="", state="running")
    assert (working.lag_text, replace(working, **fields).lag_text) == ("up to date", "not working")
