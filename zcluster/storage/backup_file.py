"""The bytes of a backup: a manifest that people and programs can read, and a checkpoint behind it.

    0            8        10         12                16    20
    | "zcbackup" | format | reserved | manifest length | crc | manifest, JSON | a checkpoint file, byte for byte |

The crc covers everything in front of it and the manifest; the manifest names the size and the BLAKE2b digest of the
rest, and nothing follows that. So a file that was cut off, changed or joined to another one is never taken for whole.
Little endian. A backup is written under a temporary name beside its place, read back, synced, and given its name.

Not here: what the checkpoint means (`machines`), where it comes from and what becomes of it (`admin`).
"""

from __future__ import annotations

import errno
import hashlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import Struct
from typing import IO, Any, Final, TypeVar

import msgspec

from zcluster import syscalls
from zcluster.checksum import crc32
from zcluster.errors import Conflict, Corrupt, DamagedBackup, FormatTooNew, InvalidInput, StorageError
from zcluster.storage.checkpoint import CheckpointReader
from zcluster.storage.disk import Disk, storage_error
from zcluster.types import Index, Term

BACKUP_FORMAT: Final = 1
MAGIC: Final = b"zcbackup"
HEADER: Final = Struct("<8sHHII")
MANIFEST_BYTES_MAX: Final = 1 << 20
PIECE_BYTES: Final = 64 << 10
DIGEST_BYTES: Final = 32
SYNC_EVERY_BYTES: Final = 256 << 10
"""The syncs of a serving cluster must not wait for a whole backup."""

REST: Final = 2
"""Pauses are so many times as long as the work before them: processor and disk are for the cluster then."""

T = TypeVar("T")
Progress = Callable[[int, int], None]
"""Called with (bytes done, bytes in all)."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup says about itself. Times are wall clock. `size_bytes`, `blake2b`: of the checkpoint in it."""

    format: int = BACKUP_FORMAT
    zcluster: str
    cluster: str
    cluster_id: str
    engine: str
    node: str
    created_ms: int
    index: Index
    epoch: Term
    revision: int
    keys: int
    log_time_ms: int
    settings: dict[str, Any] = {}
    size_bytes: int = 0
    blake2b: str = ""


def write_backup(
    disk: Disk,
    target: Path,
    manifest: Manifest,
    checkpoint: CheckpointReader,
    *,
    force: bool,
    progress: Progress = lambda done, size: None,
) -> Manifest:
    """Complete at `target`, or nothing there that was not there before.

    Args:
        manifest: size and digest are filled in here, from what has arrived in the file.
        force: replace a file that is there already.
    Returns: the manifest as written.
    Raises: Conflict (there is a file), InvalidInput (cannot be written there), StorageError.
    """
    temporary = target.with_name(f".{target.name}.{os.getpid()}.tmp")
    try:
        handle = disk.open(temporary, create=True)
        try:
            disk.truncate(handle, 0)
            manifest = msgspec.structs.replace(manifest, size_bytes=checkpoint.size, blake2b="0" * 2 * DIGEST_BYTES)
            base = len(_head(manifest))
            _copy(disk, handle, base, checkpoint, progress)
            with CheckpointReader(disk, temporary, base) as copy:
                manifest = msgspec.structs.replace(manifest, blake2b=_digest(_gently(_pieces(copy))))
                for _ in _gently(copy.chunks()):  # every checksum in it, read back from what was written
                    pass
            disk.pwritev(handle, [_head(manifest)], 0)
            disk.fdatasync(handle)
        finally:
            disk.close(handle)
        _publish(disk, temporary, target, force=force)
        disk.fsync_directory(target.parent)
    except (FileNotFoundError, NotADirectoryError, PermissionError, IsADirectoryError) as error:
        raise InvalidInput(f"cannot write {target}: {error.strerror}; choose another place") from None
    except OSError as error:
        raise storage_error("write", target, error) from error
    finally:
        with suppress(OSError):  # as a rule there is none any more
            disk.unlink(temporary)
    return manifest


def stream_backup(
    write: Callable[[bytes], object],
    manifest: Manifest,
    checkpoint: CheckpointReader,
    *,
    progress: Progress = lambda done, size: None,
) -> Manifest:
    """Write the same bytes to a pipe, from which nothing can be read back: so everything is checked before the first
    byte is written, and the digest once more while writing.

    Args:
        write: takes all that it is given, or raises OSError.
    Returns: the manifest as written.
    Raises: StorageError, Corrupt: then what has left is no backup, and `open_backup` refuses it.
    """
    for _ in _gently(checkpoint.chunks()):
        pass
    digest = _digest(_gently(_pieces(checkpoint)))
    manifest = msgspec.structs.replace(manifest, size_bytes=checkpoint.size, blake2b=digest)
    written = hashlib.blake2b(digest_size=DIGEST_BYTES)
    try:
        write(_head(manifest))
        for done, data in _gently(_pieces(checkpoint)):
            write(data)
            written.update(data)
            progress(done, checkpoint.size)
    except BrokenPipeError:
        raise StorageError(
            "the reader closed the stream before the backup was complete; its copy is unusable"
        ) from None
    except OSError as error:
        raise StorageError(
            f"the backup could not be completed: {error.strerror or error}; the output is unusable"
        ) from error
    if written.hexdigest() != digest:
        raise StorageError(f"{checkpoint.path} changed while it was being copied; run the backup again")
    return manifest


def remove_leftovers(target: Path) -> None:
    """Remove temporary files of earlier backups to the same place whose processes were killed."""
    front, end = f".{target.name}.", ".tmp"
    with suppress(OSError):
        for name in os.listdir(target.parent):
            pid = name.removeprefix(front).removesuffix(end)
            if name == f"{front}{pid}{end}" and pid.isdigit():
                try:
                    os.close(syscalls.pidfd_open(int(pid)))  # fails for a thread's id, which kill(2) would find
                except OSError as error:
                    if error.errno in (errno.ESRCH, errno.ENOENT, errno.EINVAL):
                        (target.parent / name).unlink(missing_ok=True)


def _publish(disk: Disk, temporary: Path, target: Path, *, force: bool) -> None:
    """Give the file its name; without `force` in a way that can never replace another file."""
    if not force:
        try:
            disk.link(temporary, target)
            return
        except FileExistsError:
            raise refusal(target) from None
        except OSError:  # a file system without links: the best that can be done there
            if disk.exists(target):
                raise refusal(target) from None
    disk.rename(temporary, target)


def refusal(target: Path) -> Conflict:
    """What to say when there is a file already."""
    return Conflict(f"{target} already exists (--force replaces it)")


def _head(manifest: Manifest) -> bytes:
    """Everything in front of the checkpoint; its length does not depend on the digest."""
    text = msgspec.json.format(msgspec.json.encode(manifest), indent=2) + b"\n"
    assert len(text) <= MANIFEST_BYTES_MAX
    covered = HEADER.pack(MAGIC, BACKUP_FORMAT, 0, len(text), 0)[:-4]
    return covered + crc32(text, crc32(covered)).to_bytes(4, "little") + text


def _copy(disk: Disk, handle: int, base: int, checkpoint: CheckpointReader, progress: Progress) -> None:
    unsynced = 0
    for done, data in _gently(_pieces(checkpoint)):
        disk.pwritev(handle, [data], base + done - len(data))
        unsynced += len(data)
        if unsynced >= SYNC_EVERY_BYTES:
            disk.fdatasync(handle)
            unsynced = 0
        progress(done, checkpoint.size)


def _digest(pieces: Iterable[tuple[int, bytes]]) -> str:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for _, data in pieces:
        digest.update(data)
    return digest.hexdigest()


def _pieces(reader: CheckpointReader) -> Iterator[tuple[int, bytes]]:
    """(bytes read so far, these)"""
    offset = 0
    while data := reader.read(offset, PIECE_BYTES):
        offset += len(data)
        yield offset, data


def _gently(pieces: Iterable[T]) -> Iterator[T]:
    """The same pieces, with a pause after the work on each, so that the cluster's processes do not wait for a
    processor."""
    began = time.monotonic()
    for piece in pieces:
        yield piece
        time.sleep(REST * (time.monotonic() - began))
        began = time.monotonic()


class Backup:
    """An open, wholly checked backup file. `chunks`: those of its checkpoint, checked once more as they are read."""

    def __init__(self, manifest: Manifest, checkpoint: CheckpointReader) -> None:
        self.manifest = manifest
        self._checkpoint = checkpoint

    def chunks(self) -> Iterator[bytes]:
        """Raises: DamagedBackup if the file has changed since."""
        try:
            yield from self._checkpoint.chunks()
        except Corrupt as damage:
            raise _damaged(damage.path, damage.offset, damage.what) from None


@contextmanager
def open_backup(disk: Disk, path: Path) -> Iterator[Backup]:
    """Check the whole file, then yield it.

    Raises: DamagedBackup, FormatTooNew, InvalidInput (there is no such file), StorageError.
    """
    try:
        handle = disk.open(path)
        try:
            manifest, base = _read_manifest(path, lambda size, offset: disk.pread(handle, size, offset))
            size_bytes = disk.size(handle) - base
        finally:
            disk.close(handle)
    except (FileNotFoundError, NotADirectoryError, PermissionError, IsADirectoryError) as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None
    except OSError as error:
        raise storage_error("read", path, error) from error
    if size_bytes < manifest.size_bytes:
        raise _damaged(
            path, base + size_bytes, f"it is truncated: {size_bytes} of {manifest.size_bytes} bytes are present"
        )
    if size_bytes > manifest.size_bytes:
        raise _damaged(path, base + manifest.size_bytes, "extra bytes after its end")
    try:
        with CheckpointReader(disk, path, base) as checkpoint:
            if _digest(_pieces(checkpoint)) != manifest.blake2b:
                raise _damaged(path, base, "its content does not match the digest in its manifest")
            if (checkpoint.meta.index, checkpoint.cluster_id) != (manifest.index, manifest.cluster_id):
                raise _damaged(path, base, "its manifest describes a different checkpoint")
            yield Backup(manifest, checkpoint)
    except Corrupt as damage:
        raise _damaged(damage.path, damage.offset, damage.what) from None


def copy_backup(stream: IO[bytes], copy: IO[bytes], name: Path) -> None:
    """Copy a backup from a pipe. Its head is checked first, and no more is taken than the manifest announces.

    Args:
        name: of the stream, for messages.
    Raises: DamagedBackup, FormatTooNew, OSError. `open_backup` finds all further damage in the copy.
    """

    def take(size: int, offset: int = 0) -> bytes:
        data = b""
        while len(data) < size and (piece := stream.read(size - len(data))):
            data += piece
        copy.write(data)
        return data

    manifest, _ = _read_manifest(name, take)
    left = manifest.size_bytes + 1  # one more byte shows that something follows its end
    while left > 0 and (piece := take(min(left, PIECE_BYTES))):
        left -= len(piece)


def _read_manifest(path: Path, read: Callable[[int, int], bytes]) -> tuple[Manifest, int]:
    """The manifest, and where the checkpoint begins. `read` takes a size and an offset, and is called in order."""
    fixed = read(HEADER.size, 0)
    if not fixed or fixed[: len(MAGIC)] != MAGIC[: len(fixed)]:
        raise _damaged(path, 0, "this is not a backup made by zcluster")
    if len(fixed) < HEADER.size:
        raise _damaged(path, len(fixed), "it is truncated")
    _, format_, _, length, expected = HEADER.unpack(fixed)
    if format_ > BACKUP_FORMAT:
        raise FormatTooNew(
            f"{path}: backup format {format_}, but this zcluster supports only up to {BACKUP_FORMAT}; restore it with "
            "the version that wrote it, or a newer one"
        )
    text = read(min(length, MANIFEST_BYTES_MAX), HEADER.size)
    if len(text) < length:
        raise _damaged(path, HEADER.size + len(text), "it is truncated")
    if crc32(text, crc32(fixed[:-4])) != expected:
        raise _damaged(path, 0, "the checksum of its manifest does not match")
    try:
        return msgspec.json.decode(text, type=Manifest), HEADER.size + length
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _damaged(path, HEADER.size, f"unreadable manifest: {error}") from None


def _damaged(path: Path, offset: int, what: str) -> DamagedBackup:
    return DamagedBackup(f"{path}: damaged at byte {offset}: {what}; use another backup")
