"""A purge refuses if the archive cannot replace the cluster, whatever an earlier archiver has reported."""

from __future__ import annotations

import shutil

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tests.unit.admin.archive.recorder import Recorder
from zcluster import config
from zcluster.admin import directory, lifecycle
from zcluster.cli.main import root
from zcluster.errors import Degraded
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
    monkeypatch.setattr("zcluster.admin.backups.archive_check.READING_S", 60)
    monkeypatch.setattr("zcluster.admin.backups.archive_check.PATIENCE_S", 60)
    spec = directory.create("shop", config.make_settings(archive=str(archive.root)))
    progress = archive_progress.ArchiveProgress(
        target=str(archive.root), history=archive.head.history, index=archive.applied.index, complete_ms=archive.now_ms
    )
    archive_progress.write(spec.path, progress)
    archive_control.mark_complete(spec)
    return spec


def lose(archive, pattern, number=0):
    sorted(archive.root.glob(f"*/*/{pattern}"))[number].unlink()


@pytest.mark.parametrize("lost", [None, "all", ("base/*",), ("head.json",), ("log/*", -2), ("log/*", -1)], ids=str)
@pytest.mark.medium
def test_a_purge_refuses_until_the_loss_is_accepted(archive, spec, lost):
    if lost == "all":
        shutil.rmtree(archive.root)
    elif lost:
        lose(archive, *lost)
    words = ["-c", "shop", "--yes", "down", "--purge"]
    done = CliRunner().invoke(root, words)
    assert (done.exit_code, spec.path.exists()) == ((4, True) if lost else (0, False))
    assert ("down --purge --accept-loss" in done.stderr) == bool(lost)
    assert CliRunner().invoke(root, [*words, "--accept-loss"]).exit_code == 0 and not spec.path.exists()


@pytest.mark.parametrize("timeout", [0, 10])
@pytest.mark.medium
def test_no_repetition_purges_writes_that_the_archive_lacks(spec, timeout):
    archive_control.clear_complete(spec)
    for _ in range(2):
        with pytest.raises(Degraded, match="may NOT be in its archive"):
            lifecycle.down("shop", timeout, purge=True)
    verified = CliRunner().invoke(root, ["-c", "shop", "archive", "--verify"])
    assert (verified.exit_code, "may NOT be in its archive" in verified.stderr) == (8, True)
    config.save_spec(replace(spec, ephemeral=True, place=config.place_of(spec.path)))
    lifecycle.down("shop", timeout, purge=True)
    assert not spec.path.exists()
