"""Run files, locks, logs, and whether a disk that was full has room again."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import msgspec
import pytest

from zcluster.errors import Conflict
from zcluster.host import platform
from zcluster.storage.disk import PosixDisk
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.system.run_files import has_room

MB = 1 << 20


def test_read_run_files(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    me = system.identify_self("supervisor")
    run_files.write_run_file(tmp_path, me)
    (tmp_path / "run" / "n1.json").write_text('{"pid": 1')
    assert run_files.read_run_files(tmp_path) == {"supervisor": me}
    run_files.remove_run_file(tmp_path, "supervisor")
    run_files.remove_run_file(tmp_path, "supervisor")
    assert run_files.read_run_file(tmp_path, "supervisor") is None


def test_run_file_on_full_disk(tmp_path: Path) -> None:
    """Root may write on a full disk, so a directory stands in the way of the new file."""
    run = tmp_path / "run"
    run.mkdir()
    me = system.identify_self("supervisor")
    run_files.write_run_file(tmp_path, msgspec.structs.replace(me, run_id="of the one that was killed"))
    (run / f".supervisor.json.{os.getpid()}").mkdir()
    run_files.write_run_file(tmp_path, me)
    assert run_files.read_run_file(tmp_path, "supervisor") == me
    (run / "supervisor.json").unlink()
    with pytest.raises(OSError, match="directory"):
        run_files.write_run_file(tmp_path, me)


def test_failure_to_remove_run_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "run").write_text("no directory")
    run_files.remove_run_file(tmp_path, "n1")


def test_unlock_with_forked_child(tmp_path: Path) -> None:
    held = run_files.lock(tmp_path / "lock")
    childs = os.dup(held)
    with pytest.raises(Conflict):
        run_files.lock(tmp_path / "lock")
    run_files.unlock(held)
    run_files.unlock(run_files.lock(tmp_path / "lock"))
    os.close(childs)
    disk = PosixDisk()
    held = disk.lock(tmp_path / "store")
    childs = os.dup(held)
    disk.close(held)
    disk.close(disk.lock(tmp_path / "store"))
    os.close(childs)


@pytest.mark.shows(mistake="logs fill the disk")
def test_rotate_log_in_use(tmp_path: Path) -> None:
    log = tmp_path / "n1.log"
    writer = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(writer, b"old" * 100 + b"new" * 100)
    assert not run_files.rotate_log(log, 600)
    assert run_files.rotate_log(log, 300)
    os.write(writer, b"after\n")
    os.close(writer)
    assert log.read_bytes() == b"after\n"
    assert (tmp_path / "n1.log.1").read_bytes() == b"new" * 100
    assert run_files.log_tail(log) == "after"
    assert not run_files.rotate_log(tmp_path / "absent")


def disk(monkeypatch: pytest.MonkeyPatch, *, size: int, free: int, names: int = 9, names_free: int = 9) -> None:
    """A file system of so many MB."""
    values = (MB, MB, size, free, free, names, names_free, names_free, 0, 255)
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result(values))


@pytest.mark.parametrize(
    ("size", "free", "nodes", "enough"),
    [(10_000, 8, 1, True), (10_000, 7, 1, False), (10_000, 23, 3, False), (10_000, 24, 3, True), (64, 4, 9, True)],
)
def test_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, free: int, nodes: int, enough: bool
) -> None:
    disk(monkeypatch, size=size, free=free)
    assert has_room(tmp_path, nodes) == enough


def test_disk_without_inodes_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk(monkeypatch, size=100, free=100, names_free=0)
    assert not has_room(tmp_path)
    disk(monkeypatch, size=100, free=100, names=0, names_free=0)  # a file system that does not count them
    assert has_room(tmp_path)


@pytest.mark.parametrize(("code", "room"), [(errno.EDQUOT, False), (errno.ENOSPC, False), (errno.EOPNOTSUPP, True)])
def test_quota_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, room: bool) -> None:
    def refuse(descriptor: int, size_bytes: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(platform, "reserve", refuse)
    assert has_room(tmp_path) == room


def test_has_room_leaves_no_file(tmp_path: Path) -> None:
    has_room(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_missing_directory_is_not_full(tmp_path: Path) -> None:
    assert has_room(tmp_path / "gone")
