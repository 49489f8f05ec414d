"""A backup file, or a store that is seeded from one, is either complete or refused."""

from __future__ import annotations

import errno
import os
import stat
import zlib
from pathlib import Path

import msgspec
import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import CHECKPOINTS, IDENTITY, ROOT, SEGMENT, WAL, meta, recover
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import HardState
from zcluster.errors import Conflict, Corrupt, DamagedBackup, FormatTooNew, InvalidInput, StorageError
from zcluster.host.platform import Life
from zcluster.storage.backup_file import (
    HEADER,
    MAGIC,
    Manifest,
    open_backup,
    remove_leftovers,
    stream_backup,
    write_backup,
)
from zcluster.storage.checkpoint import CheckpointReader, CheckpointWriter, read_checkpoint
from zcluster.storage.disk import PosixDisk
from zcluster.storage.files import reader_of
from zcluster.storage.recover import seed_store

CHUNKS = [b"first", b"second" * 30]


def manifest_for(checkpoint: CheckpointReader) -> Manifest:
    return Manifest(
        zcluster="0",
        cluster="c",
        cluster_id=checkpoint.cluster_id,
        engine="raft",
        node="n1",
        created_ms=1,
        index=checkpoint.meta.index,
        epoch=checkpoint.meta.epoch,
        revision=3,
        keys=2,
        log_time_ms=4,
    )


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    (tmp_path / "checkpoints").mkdir()
    writer = CheckpointWriter(PosixDisk(), tmp_path / "checkpoints", meta(7), IDENTITY.cluster_id)
    for chunk in CHUNKS:
        writer.write(chunk)
    return writer.finish()


def make(checkpoint: Path, target: Path, *, force: bool = False) -> Manifest:
    with CheckpointReader(PosixDisk(), checkpoint) as reader:
        return write_backup(PosixDisk(), target, manifest_for(reader), reader, force=force)


def test_identity_is_read_back_and_private(checkpoint: Path, tmp_path: Path) -> None:
    target = tmp_path / "b"
    written = make(checkpoint, target)
    with open_backup(PosixDisk(), target) as backup:
        assert backup.manifest == written
        assert list(backup.chunks()) == CHUNKS
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert sorted(os.listdir(tmp_path)) == ["b", "checkpoints"]


def test_write_protected_backup_is_read(checkpoint: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The refusal is imitated, because no file mode stops root."""
    make(checkpoint, tmp_path / "b")
    real_open = os.open

    def open_for_reading(name, flags, *mode):
        if flags & os.O_ACCMODE != os.O_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return real_open(name, flags, *mode)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_for_reading)
        with open_backup(PosixDisk(), tmp_path / "b") as backup:
            assert list(backup.chunks()) == CHUNKS


def test_backup_of_a_process_that_cannot_be_seen_is_no_leftover(
    checkpoint: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zcluster.host.platform.life", lambda pid: Life.DEAD)
    target = tmp_path / "b"
    with CheckpointReader(PosixDisk(), checkpoint) as reader:
        manifest, sweep = manifest_for(reader), lambda *_: remove_leftovers(PosixDisk(), target)
        write_backup(PosixDisk(), target, manifest, reader, force=False, progress=sweep)
    assert sorted(os.listdir(tmp_path)) == ["b", "checkpoints"]


def test_leftovers_go_even_if_another_process_has_their_pid(tmp_path: Path) -> None:
    living, dead = os.getpid(), 2**22 + 1
    kept = [f".b.{living}.tmp", f".c.{dead}.tmp", ".b.notes.tmp"]
    killed = [f".b.{living}-0123abcd.tmp", f".b.{living}-0123abcd.lock", f".b.{dead}-0123abcd.lock", f".b.{dead}.tmp"]
    for name in kept + killed:
        (tmp_path / name).touch()
    remove_leftovers(PosixDisk(), tmp_path / "b")
    assert sorted(os.listdir(tmp_path)) == sorted(kept)


def test_progress_ends_with_everything(checkpoint: Path, tmp_path: Path) -> None:
    seen: list[tuple[int, int]] = []
    with CheckpointReader(PosixDisk(), checkpoint) as reader:
        write_backup(
            PosixDisk(), tmp_path / "b", manifest_for(reader), reader, force=False, progress=lambda *at: seen.append(at)
        )
        assert seen[-1] == (reader.size, reader.size)


def test_through_pipe_go_bytes_that_file_would_have(checkpoint: Path, tmp_path: Path) -> None:
    make(checkpoint, tmp_path / "b")
    sent = bytearray()
    with CheckpointReader(PosixDisk(), checkpoint) as reader:
        stream_backup(sent.extend, manifest_for(reader), reader)
    assert sent == (tmp_path / "b").read_bytes()


def test_nothing_leaves_of_damaged_checkpoint(checkpoint: Path) -> None:
    content = bytearray(checkpoint.read_bytes())
    content[-30] ^= 1
    checkpoint.write_bytes(content)
    sent = bytearray()
    with CheckpointReader(PosixDisk(), checkpoint) as reader, pytest.raises(Corrupt):
        stream_backup(sent.extend, manifest_for(reader), reader)
    assert not sent


@pytest.mark.parametrize("error", [BrokenPipeError(), OSError(28, "No space left on device")])
def test_backup_that_does_not_arrive_is_failure(checkpoint: Path, error: OSError) -> None:
    sent: list[bytes] = []

    def write(data: bytes) -> None:
        if sent:
            raise error
        sent.append(data)

    with CheckpointReader(PosixDisk(), checkpoint) as reader, pytest.raises(StorageError, match="is unusable"):
        stream_backup(write, manifest_for(reader), reader)


def test_existing_file_is_left_alone_unless_forced(checkpoint: Path, tmp_path: Path) -> None:
    target = tmp_path / "b"
    target.write_bytes(b"precious")
    with pytest.raises(Conflict, match="already exists"):
        make(checkpoint, target)
    assert target.read_bytes() == b"precious"
    make(checkpoint, target, force=True)
    with open_backup(PosixDisk(), target) as backup:
        assert list(backup.chunks()) == CHUNKS
    assert sorted(os.listdir(tmp_path)) == ["b", "checkpoints"]


def test_failed_write_leaves_nothing_and_spares_old_file(
    checkpoint: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "b"
    target.write_bytes(b"precious")

    def full(disk: PosixDisk, handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(PosixDisk, "fdatasync", full)
    with pytest.raises(StorageError, match="free some space"):
        make(checkpoint, target, force=True)
    assert target.read_bytes() == b"precious"
    assert sorted(os.listdir(tmp_path)) == ["b", "checkpoints"]


def test_backup_cut_off_anywhere_is_refused(checkpoint: Path, tmp_path: Path) -> None:
    target = tmp_path / "b"
    make(checkpoint, target)
    whole = target.read_bytes()
    for size in range(len(whole)):
        target.write_bytes(whole[:size])
        with pytest.raises(DamagedBackup), open_backup(PosixDisk(), target):
            pass
    target.write_bytes(whole + b"x")
    with pytest.raises(DamagedBackup, match="after its end"), open_backup(PosixDisk(), target):
        pass


def test_backup_with_any_byte_changed_is_refused(checkpoint: Path, tmp_path: Path) -> None:
    target = tmp_path / "b"
    make(checkpoint, target)
    whole = target.read_bytes()
    for place in range(len(whole)):
        damaged = bytearray(whole)
        damaged[place] ^= 0x20
        target.write_bytes(damaged)
        with pytest.raises((DamagedBackup, FormatTooNew)), open_backup(PosixDisk(), target):
            pass


def test_newer_format_and_missing_file_are_not_damage(tmp_path: Path) -> None:
    target = tmp_path / "b"
    with pytest.raises(InvalidInput, match="No such file"), open_backup(PosixDisk(), target):
        pass
    target.write_bytes(HEADER.pack(MAGIC, 3, 0, 0, 0))
    with pytest.raises(FormatTooNew, match="format 3"), open_backup(PosixDisk(), target):
        pass
    target.write_bytes(b"#!/bin/sh\necho hello, this is no backup\n")
    with pytest.raises(DamagedBackup, match="not a backup made by zcluster"), open_backup(PosixDisk(), target):
        pass


def test_seeded_store_looks_cleanly_stopped() -> None:
    disk = FaultyDisk()
    disk.make_directory(ROOT.parent)
    seed_store(disk, ROOT, IDENTITY, meta(7), CHUNKS, segment_bytes=SEGMENT)
    found = recover(disk)
    assert (found.checkpoint, found.hard_state, found.entries) == (meta(7), HardState(1), [])
    assert found.checkpoint_path is not None
    assert list(read_checkpoint(disk, found.checkpoint_path)) == CHUNKS
    assert (found.clean_stop, found.same_boot, found.suspect_after, found.fresh) == (True, False, None, False)
    assert (found.damage, found.repair, found.incarnation) == (None, False, 0)


def test_seeded_store_survives_power_cut() -> None:
    disk = FaultyDisk()
    disk.make_directory(ROOT.parent)
    seed_store(disk, ROOT, IDENTITY, meta(7), CHUNKS, segment_bytes=SEGMENT)
    disk.power_cut()
    assert recover(disk).checkpoint == meta(7)


def test_directory_with_data_is_not_seeded() -> None:
    disk = FaultyDisk()
    disk.make_directory(ROOT.parent)
    seed_store(disk, ROOT, IDENTITY, meta(7), CHUNKS, segment_bytes=SEGMENT)
    disk.kill()
    with pytest.raises(Conflict):
        seed_store(disk, ROOT, IDENTITY, meta(8), CHUNKS, segment_bytes=SEGMENT)
    assert [info for info in disk.listdir(CHECKPOINTS) if info.endswith(".ckpt")] == [
        "00000000000000000007-00000000000000000001.ckpt"
    ]


def test_seeding_that_is_interrupted_leaves_no_checkpoint_and_no_open_file() -> None:
    def chunks():
        yield CHUNKS[0]
        raise KeyboardInterrupt

    disk = FaultyDisk()
    with pytest.raises(KeyboardInterrupt):
        seed_store(disk, ROOT, IDENTITY, meta(7), chunks(), segment_bytes=SEGMENT)
    assert (disk.listdir(CHECKPOINTS), disk.handles) == ([], [])


def test_seeding_fails_if_the_log_cannot_be_written() -> None:
    def fail_after_the_checkpoint(twin: FaultyDisk) -> None:
        if any(name.endswith(".ckpt") for name in twin.current):
            disk.fail("pwritev", errno.ENOSPC)

    disk = FaultyDisk()
    disk.observer = fail_after_the_checkpoint
    with pytest.raises(StorageError, match=f"{WAL}.*free some space"):
        seed_store(disk, ROOT, IDENTITY, meta(7), CHUNKS, segment_bytes=SEGMENT)
    assert not disk.handles


# -- faults of the disk, and files that change -------------------------------------------------------------------------

TARGET = Path("/backups/b")
CONTENT = b"records"
FILE = OwnedFile("stream", len(CONTENT), zlib.crc32(CONTENT))


def simulated_checkpoint() -> tuple[FaultyDisk, CheckpointReader]:
    """Return a disk, and an open checkpoint on it that names `FILE`."""
    disk = FaultyDisk()
    disk.make_directory(CHECKPOINTS)
    disk.make_directory(TARGET.parent)
    writer = CheckpointWriter(disk, CHECKPOINTS, meta(7), IDENTITY.cluster_id, [FILE])
    writer.write(CHUNKS[1])
    return disk, CheckpointReader(disk, writer.finish())


def back_up(disk: FaultyDisk, reader: CheckpointReader, content: bytes = CONTENT, **fields: object) -> None:
    manifest = msgspec.structs.replace(manifest_for(reader), **fields)
    write_backup(disk, TARGET, manifest, reader, force=False, read_file=lambda file: reader_of([content]))


def test_backup_is_not_made_without_the_files_that_its_state_names() -> None:
    disk, reader = simulated_checkpoint()
    with pytest.raises(StorageError, match="no source for it"):
        write_backup(disk, TARGET, manifest_for(reader), reader, force=False)
    with pytest.raises(Corrupt, match="differs from what was written"):
        back_up(disk, reader, b"rekords")
    assert disk.listdir(TARGET.parent) == []


def test_backup_into_a_missing_directory_is_a_mistake_of_the_caller(checkpoint: Path, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="choose another place"):
        make(checkpoint, tmp_path / "missing" / "b")


def test_file_system_without_links_takes_a_backup_and_does_not_replace_it() -> None:
    disk, reader = simulated_checkpoint()
    disk.refuse("link", errno.EPERM)
    back_up(disk, reader, node="first")
    with pytest.raises(Conflict, match="already exists"):
        back_up(disk, reader, node="second")
    with open_backup(disk, TARGET) as backup:
        assert (backup.manifest.node, disk.listdir(TARGET.parent)) == ("first", ["b"])


def test_checkpoint_that_changes_on_its_way_into_a_pipe_fails_the_backup() -> None:
    disk, reader = simulated_checkpoint()
    with pytest.raises(StorageError, match="changed while it was being copied"):
        stream_backup(
            lambda data: disk.overwrite(reader.path, reader.size - 30, b"!"),
            manifest_for(reader),
            reader,
            read_file=lambda file: reader_of([CONTENT]),
        )


def test_backup_that_changes_after_its_check_is_refused() -> None:
    disk, reader = simulated_checkpoint()
    back_up(disk, reader)
    with open_backup(disk, TARGET) as backup:
        disk.flip(TARGET, disk.read(TARGET).index(CHUNKS[1]))
        with pytest.raises(DamagedBackup, match="checksum of a block"):
            list(backup.chunks())


def test_failing_disk_is_not_taken_for_a_damaged_backup() -> None:
    disk, reader = simulated_checkpoint()
    back_up(disk, reader)
    with open_backup(disk, TARGET) as backup:
        read_at = backup.read_file(FILE)
    assert read_at(0, len(CONTENT)) == CONTENT
    disk.refuse("pread")
    with pytest.raises(StorageError, match="the device reports errors"):
        read_at(0, len(CONTENT))
    with pytest.raises(StorageError, match="the device reports errors"), open_backup(disk, TARGET):
        pass


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"index": 8}, "describes a different checkpoint"),
        ({"cluster_id": "other"}, "describes a different checkpoint"),
        ({"keys": "many"}, "unreadable manifest"),
    ],
)
def test_wrong_manifest_is_refused_despite_its_checksum(fields: dict[str, object], reason: str) -> None:
    disk, reader = simulated_checkpoint()
    back_up(disk, reader, **fields)
    with pytest.raises(DamagedBackup, match=reason), open_backup(disk, TARGET):
        pass
