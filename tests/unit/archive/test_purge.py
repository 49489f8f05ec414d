"""A purge warns of an archive that cannot replace the cluster, whatever an earlier archiver has reported."""

from __future__ import annotations

import shutil

import click
import pytest
from click.testing import CliRunner

from tests.unit.archive.recorder import Recorder
from zcluster import config
from zcluster.admin import directory
from zcluster.cli.main import root
from zcluster.system import archive_control, archive_progress


@pytest.fixture
def archive(tmp_path):
    archive = Recorder(tmp_path / "archive")
    archive.base()
    for _ in range(3):
        archive.work()
    return archive


@pytest.fixture
def spec(archive, tmp_path, monkeypatch):
    """A stopped cluster, with the report that an archiver of 0.6.0 has stored."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("zcluster.admin.restoring.archive_check.READING_S", 60)
    monkeypatch.setattr("zcluster.admin.restoring.archive_check.PATIENCE_S", 60)
    spec = directory.create("shop", config.make_settings(archive=str(archive.root)))
    progress = archive_progress.ArchiveProgress(
        target=str(archive.root), history=archive.head.history, index=archive.applied.index, complete_ms=archive.now_ms
    )
    archive_progress.write(spec.path, progress)
    archive_control.mark_complete(spec)
    return spec


def decline(app, question):
    raise click.Abort


def lose(archive, pattern, number=0):
    sorted(archive.root.glob(f"*/*/{pattern}"))[number].unlink()


@pytest.mark.parametrize("lost", [None, "all", ("base/*",), ("head.json",), ("log/*", -2), ("log/*", -1)], ids=str)
@pytest.mark.medium
def test_a_purge_warns_of_a_loss_and_keeps_its_exit_code(archive, spec, lost, monkeypatch):
    if lost == "all":
        shutil.rmtree(archive.root)
    elif lost:
        lose(archive, *lost)
    words = ["-c", "shop", "down", "--purge"]
    with monkeypatch.context() as patch:
        patch.setattr("zcluster.cli.shared.app.App.confirm", decline)
        unconfirmed = CliRunner().invoke(root, words)
    assert ("may NOT be restorable" in unconfirmed.stderr) == bool(lost) and spec.path.exists()
    assert CliRunner().invoke(root, ["--yes", *words]).exit_code == 0 and not spec.path.exists()
