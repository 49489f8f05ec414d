"""The real disk keeps the contract that the simulated disks assume, also when the kernel's calls fail or fall short."""

from __future__ import annotations

import errno
import fcntl
import os

import pytest

from zcluster import config
from zcluster.errors import Conflict
from zcluster.host.platform import portable
from zcluster.storage.disk import PosixDisk

DISK = PosixDisk()
SYNCS = {
    "data": (lambda path, handle: DISK.fdatasync(handle), ["file"]),
    "directory": (lambda path, handle: DISK.fsync_directory(path.parent), ["."]),
    "portable": (lambda path, handle: portable.sync(handle), ["file"]),
    "portable data": (lambda path, handle: portable.sync_data(handle), ["file"]),
    "small file": (lambda path, handle: config.write_durably(path, b"new"), ["file", "."]),
    "existing file": (lambda path, handle: config.sync_file(path), ["file", "."]),
    "names": (lambda path, handle: config.sync_directory(path.parent), ["."]),
}
"""Each way to sync, and what it must pass to the kernel."""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(b"0123456789")
    return tmp_path / "file"


@pytest.fixture
def handle(path):
    handle = DISK.open(path, create=True)
    yield handle
    DISK.close(handle)


def replace_syncs(monkeypatch, sync):
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync, raising=False)
    if hasattr(fcntl, "F_FULLFSYNC"):
        monkeypatch.setattr(fcntl, "fcntl", lambda file, _: sync(file))


@pytest.mark.parametrize("kind", SYNCS)
def test_every_sync_reaches_the_kernel(kind, path, handle, monkeypatch):
    sync, names = SYNCS[kind]
    synced = []
    replace_syncs(monkeypatch, lambda file: synced.append(os.fstat(file).st_ino))
    for _ in range(2):
        synced.clear()
        sync(path, handle)
        assert synced == [(path.parent / name).stat().st_ino for name in names]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("kind", SYNCS)
def test_failed_sync_is_raised_though_a_second_would_succeed(kind, code, path, handle, monkeypatch):
    failures = [OSError(code, "lost")]

    def fail_once(file):
        if failures:
            raise failures.pop()

    replace_syncs(monkeypatch, fail_once)
    with pytest.raises(OSError, match="lost"):
        SYNCS[kind][0](path, handle)
    assert path.read_bytes() == b"0123456789"


@pytest.mark.parametrize("count", [3, 1025])
def test_short_writes_and_reads_are_finished(count, path, handle, monkeypatch):
    pwrite, pread = os.pwrite, os.pread
    monkeypatch.setattr(os, "pwritev", lambda file, buffers, offset: pwrite(file, b"".join(buffers)[:5], offset))
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: pwrite(file, data[:3], offset))
    monkeypatch.setattr(os, "pread", lambda file, size, offset: pread(file, min(size, 3), offset))
    DISK.pwritev(handle, [b"abcd"] * count, 2)
    assert path.read_bytes() == b"01" + b"abcd" * count
    assert DISK.pread(handle, 8, 1) == b"1abcdabc"
    assert DISK.pread(handle, 10_000, 2) == b"abcd" * count


def test_write_that_makes_no_progress_fails(handle, monkeypatch):
    monkeypatch.setattr(os, "pwritev", lambda *_: 1)
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)
    with pytest.raises(OSError, match="no more bytes"):
        DISK.pwritev(handle, [b"ab"], 0)


def test_only_truncation_shortens_a_file(path, handle):
    assert DISK.size(handle) == 10
    DISK.truncate(handle, 4)
    assert (DISK.size(handle), DISK.read(path)) == (4, b"0123")


def test_rename_replaces_a_file_and_link_never_does(path):
    other, inode = path.with_name("other"), path.stat().st_ino
    other.touch()
    with pytest.raises(FileExistsError):
        DISK.link(path, other)
    DISK.rename(path, other)
    with pytest.raises(FileNotFoundError):
        DISK.open(path)
    DISK.link(other, path)
    assert path.stat().st_ino == other.stat().st_ino == inode, "a copy would not be synced"


def test_names_are_listed_in_order(tmp_path):
    for name in "dagcfbe":
        (tmp_path / name).touch()
    DISK.unlink(tmp_path / "g")
    assert DISK.listdir(tmp_path) == list("abcdef")


def test_lock_excludes_others_until_it_is_closed(path):
    held = DISK.lock(path)
    with pytest.raises(Conflict):
        PosixDisk().lock(path)
    DISK.close(held)
    DISK.close(DISK.lock(path))


def test_file_system_without_locks_is_no_conflict_and_leaks_no_handle(path, monkeypatch):
    handles = []

    def refuse(file, operation):
        handles.append(file)
        raise OSError(errno.ENOLCK, "no locks")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with pytest.raises(OSError, match="no locks"):
        DISK.lock(path)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(handles[0])


def test_inode_holds_the_number_and_the_generation_and_outlasts_a_rename(path, monkeypatch):
    path.write_bytes(b"")
    before = DISK.inode(path)
    moved = path.rename(path.with_name("moved"))
    assert DISK.inode(moved) == before
    monkeypatch.setattr("zcluster.host.platform.inode_generation", lambda file: 5)
    assert divmod(DISK.inode(moved), 1 << 64) == (5, moved.stat().st_ino)
