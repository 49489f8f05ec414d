"""The format of a backup: a readable JSON manifest, a checkpoint, and the files that the checkpoint names.

    0            8        10         12                16    20
    | "zcbackup" | format | reserved | manifest length | crc | manifest, JSON | a checkpoint file | owned file | … |

The crc covers the bytes before it and the manifest. The manifest gives the size and the BLAKE2b digest of the
checkpoint. The checkpoint lists the size and the CRC-32 of each file that a service owns (format 2), in the order in
which the files follow. Nothing follows the last file. So a backup that was truncated, modified or concatenated with
another backup is never accepted as intact. Integers are little endian. Unless it goes to a pipe, a backup is written
under a temporary name in the target's directory, read back, synced, and then given its final name.

Not here: the meaning of the checkpoint's content (`machines`), and taking or restoring a backup (`admin`).
"""

import hashlib
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from struct import Struct
from typing import IO, Any, Final

import msgspec

from zcluster.base.checksum import crc32
from zcluster.base.owned_files import OwnedFile, ReadAt, ReadFile
from zcluster.base.types import Index, Term
from zcluster.errors import Conflict, Corrupt, DamagedBackup, FormatTooNew, InvalidInput, StorageError
from zcluster.host import platform
from zcluster.storage.checkpoint import CheckpointReader
from zcluster.storage.disk import Disk, storage_error
from zcluster.storage.files import file_name, steps

BACKUP_FORMAT: Final = 2
"""A backup without files is written in format 1, which every release can read."""
MAGIC: Final = b"zcbackup"
HEADER: Final = Struct("<8sHHII")
MANIFEST_BYTES_MAX: Final = 1 << 20
PIECE_BYTES: Final = 64 << 10
DIGEST_BYTES: Final = 32
FROM_POSTGRES: Final = "PostgreSQL"
"""The `node` in the manifest of a backup that was read from a PostgreSQL database."""
SYNC_EVERY_BYTES: Final = 256 << 10
"""A backup is synced in steps of this size, so that a running cluster's syncs never wait for a whole backup's data."""

REST: Final = 2
"""Each pause lasts this many times as long as the work before it, which leaves CPU and disk to the cluster."""

Progress = Callable[[int, int], None]
"""Called with (bytes done, total bytes)."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata at the start of a backup. Times are wall-clock times.

    Attributes:
        size_bytes, blake2b: The size and the digest of the backup's checkpoint.
        files, files_bytes: The number and total size of the files after the checkpoint, such as stream segments.
        deployments: The modules that were deployed; see `admin.backups.redeploy`. It is None in backups from earlier
            releases.
    """

    format: int = 1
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
    files: int = 0
    files_bytes: int = 0
    deployments: list[dict[str, Any]] | None = None

    @property
    def body_bytes(self) -> int:
        """The size of all that follows the manifest."""
        return self.size_bytes + self.files_bytes


def no_files(file: OwnedFile) -> ReadAt:
    """The `ReadFile` of a state that names no files."""
    raise StorageError(f"the state names the file {file_name(file)}, but there is no source for it")


def write_backup(
    disk: Disk,
    target: Path,
    manifest: Manifest,
    checkpoint: CheckpointReader,
    *,
    force: bool,
    read_file: ReadFile = no_files,
    progress: Progress = lambda done, size: None,
) -> Manifest:
    """Write a backup file. It appears at `target` only when it is complete, verified and synced.

    Args:
        manifest: this function fills in the sizes and the digest, which it computes by reading the written file back.
        force: replace `target` if it exists.
        read_file: reads the files that the checkpoint names.

    Returns:
        The manifest as written.

    Raises:
        Conflict: `target` exists, and `force` is not set.
        InvalidInput: The path is a directory, its directory is missing, or permission is denied.
        StorageError: The file cannot be written, or reads back differently.
    """
    try:
        with new_file(disk, target, force=force, beside=target) as (temporary, handle):
            manifest = _describing(manifest, checkpoint, "0" * 2 * DIGEST_BYTES)
            base = len(_head(manifest))
            copier = _Copier(disk, handle, base, lambda done: progress(done, manifest.body_bytes))
            copier.append(data for _, data in _pieces(checkpoint))
            for file in checkpoint.files:
                begin = copier.offset
                copier.append(steps(file, read_file(file)))
                if _checksum(_gently(steps(file, file_reader(disk, temporary, begin)))) != file.checksum:
                    raise Corrupt(target, begin, f"the copy of {file_name(file)} differs from what was written")
            with CheckpointReader(disk, temporary, base, checkpoint.size) as copy:
                manifest = msgspec.structs.replace(manifest, blake2b=_digest(_gently(_pieces(copy))))
                for _ in _gently(copy.chunks()):  # reading the copy back verifies each of its checksums
                    pass
            disk.pwritev(handle, [_head(manifest)], 0)
    except (FileNotFoundError, NotADirectoryError, PermissionError, IsADirectoryError) as error:
        raise InvalidInput(f"cannot write {target}: {error.strerror}; choose another place") from None
    except OSError as error:
        raise storage_error("write", target, error) from error
    return manifest


@contextmanager
def new_file(disk: Disk, target: Path, *, force: bool, beside: Path) -> Iterator[tuple[Path, int]]:
    """Yield the path and the handle of a temporary file, which is synced and named `target` if the block succeeds.

    Args:
        beside: the path after which the temporary file is named; see `remove_leftovers`.

    Raises:
        Conflict: `target` exists, and `force` is not set.
    """
    temporary = beside.with_name(f".{beside.name}.{os.getpid()}-{os.urandom(4).hex()}.tmp")
    lock = None
    try:
        with suppress(OSError):  # a file system without locks; `remove_leftovers` cannot lock there either
            lock = disk.lock(temporary.with_suffix(".lock"))
        handle = disk.open(temporary, create=True)
        try:
            disk.truncate(handle, 0)
            yield temporary, handle
            disk.fdatasync(handle)
        finally:
            disk.close(handle)
        _publish(disk, temporary, target, force=force)
        disk.fsync_directory(target.parent)
    finally:
        _discard(disk, temporary, lock)


def stream_backup(
    write: Callable[[bytes], object],
    manifest: Manifest,
    checkpoint: CheckpointReader,
    *,
    read_file: ReadFile = no_files,
    progress: Progress = lambda done, size: None,
) -> Manifest:
    """Write a backup to a pipe.

    Nothing can be read back from a pipe, so the checkpoint is checked before the first byte is written. The
    checkpoint's digest is computed a second time during the writing. Files are checked as they are read.

    Args:
        write: writes all the bytes that it is given, or raises OSError.

    Returns:
        The manifest as written.

    Raises:
        StorageError: Reading or writing failed. The output so far is not a valid backup, and `open_backup` refuses it.
        Corrupt: The data to back up is damaged. The output so far is not a valid backup either.
    """
    for _ in _gently(checkpoint.chunks()):
        pass
    digest = _digest(_gently(_pieces(checkpoint)))
    manifest = _describing(manifest, checkpoint, digest)
    written = hashlib.blake2b(digest_size=DIGEST_BYTES)
    try:
        write(_head(manifest))
        for done, data in _gently(_pieces(checkpoint)):
            write(data)
            written.update(data)
            progress(done, manifest.body_bytes)
        done = checkpoint.size
        for file in checkpoint.files:
            for data in _gently(steps(file, read_file(file))):
                write(data)
                done += len(data)
                progress(done, manifest.body_bytes)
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


def remove_leftovers(disk: Disk, target: Path) -> None:
    """Remove the temporary files that killed processes have left while they wrote a backup to `target`.

    A writer may be in another PID namespace, so its lock, and not its pid, shows whether it is alive. The lock is on a
    separate file, because on SMB a lock on the backup would keep the writer from reading the backup back. The pid is
    checked in two cases only: for a file of an older zcluster, which takes no lock, and for a lock file itself, which
    its writer may be about to lock.
    """
    pattern = re.compile(rf"\.{re.escape(target.name)}\.(?P<pid>\d+)(?P<token>-[0-9a-f]{{8}})?\.(?P<kind>tmp|lock)")
    with suppress(OSError):
        for found in filter(None, map(pattern.fullmatch, disk.listdir(target.parent))):
            path = target.parent / found[0]
            has_lock = found["token"] and found["kind"] == "tmp"
            if has_lock or platform.life(int(found["pid"])) is platform.Life.DEAD:
                with suppress(Conflict, OSError):
                    _discard(disk, path.with_suffix(".tmp"), disk.lock(path.with_suffix(".lock")))


def _discard(disk: Disk, temporary: Path, lock: int | None) -> None:
    """Remove a temporary file, if it is still there, and its lock."""
    for path in (temporary, temporary.with_suffix(".lock")):
        with suppress(OSError):
            disk.unlink(path)
    if lock is not None:
        disk.close(lock)


def _publish(disk: Disk, temporary: Path, target: Path, *, force: bool) -> None:
    """Give the file its final name. Without `force`, try a hard link first, which cannot replace an existing file."""
    if not force:
        try:
            disk.link(temporary, target)
            return
        except FileExistsError:
            raise refusal(target) from None
        except OSError:  # a file system without hard links: check and then rename, although that is a race
            if disk.exists(target):
                raise refusal(target) from None
    disk.rename(temporary, target)


def refusal(target: Path) -> Conflict:
    """Return the error for a backup whose target exists already."""
    return Conflict(f"{target} already exists (--force replaces it)")


def _describing(manifest: Manifest, checkpoint: CheckpointReader, digest: str) -> Manifest:
    """Return a copy of the manifest with the format, sizes and digest of this checkpoint and its files."""
    return msgspec.structs.replace(
        manifest,
        format=BACKUP_FORMAT if checkpoint.files else 1,
        size_bytes=checkpoint.size,
        blake2b=digest,
        files=len(checkpoint.files),
        files_bytes=sum(file.size_bytes for file in checkpoint.files),
    )


def _head(manifest: Manifest) -> bytes:
    """Return the header and the manifest, which precede the checkpoint. Their length does not depend on the digest."""
    text = msgspec.json.format(msgspec.json.encode(manifest), indent=2) + b"\n"
    assert len(text) <= MANIFEST_BYTES_MAX
    covered = HEADER.pack(MAGIC, manifest.format, 0, len(text), 0)[:-4]
    return covered + crc32(text, crc32(covered)).to_bytes(4, "little") + text


class _Copier:
    """Writes the body of a backup from `base` on, and syncs it in steps. `progress` gets the bytes written so far."""

    def __init__(self, disk: Disk, handle: int, base: int, progress: Callable[[int], None]) -> None:
        self.offset = self._synced = self._base = base
        self._disk = disk
        self._handle = handle
        self._progress = progress

    def append(self, pieces: Iterable[bytes]) -> None:
        for data in _gently(pieces):
            self._disk.pwritev(self._handle, [data], self.offset)
            self.offset += len(data)
            if self.offset - self._synced >= SYNC_EVERY_BYTES:
                self._disk.fdatasync(self._handle)
                self._synced = self.offset
            self._progress(self.offset - self._base)


def file_reader(disk: Disk, path: Path, base: int) -> ReadAt:
    """Return a function that reads the content of a file which begins at `base` in a backup. It checks nothing."""

    def read_at(offset: int, size: int) -> bytes:
        try:
            handle = disk.open(path, read_only=True)
            try:
                return disk.pread(handle, size, base + offset)
            finally:
                disk.close(handle)
        except OSError as error:
            raise storage_error("read", path, error) from error

    return read_at


def _checksum(pieces: Iterable[bytes]) -> int:
    checksum = 0
    for data in pieces:
        checksum = crc32(data, checksum)
    return checksum


def _digest(pieces: Iterable[tuple[int, bytes]]) -> str:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for _, data in pieces:
        digest.update(data)
    return digest.hexdigest()


def _pieces(reader: CheckpointReader) -> Iterator[tuple[int, bytes]]:
    """Yield a checkpoint's raw bytes in pieces, each as (bytes read so far, piece)."""
    offset = 0
    while data := reader.read(offset, PIECE_BYTES):
        offset += len(data)
        yield offset, data


def _gently[T](pieces: Iterable[T]) -> Iterator[T]:
    """Yield the same pieces, and sleep after the work on each, so that the cluster's processes get the CPU."""
    began = time.monotonic()
    for piece in pieces:
        yield piece
        time.sleep(REST * (time.monotonic() - began))
        began = time.monotonic()


class Backup:
    """An open backup file, which `open_backup` has verified. `chunks` checks the checkpoint again as it reads."""

    def __init__(self, disk: Disk, manifest: Manifest, checkpoint: CheckpointReader, base: int) -> None:
        self.manifest = manifest
        self._disk = disk
        self._checkpoint = checkpoint
        starts = accumulate((file.size_bytes for file in checkpoint.files), initial=base + checkpoint.size)
        self._starts = dict(zip(checkpoint.files, starts, strict=False))

    def read_file(self, file: OwnedFile) -> ReadAt:
        """Return a function that reads one of the backup's files, even after the backup is closed (see `ReadFile`).

        That function verifies nothing. `FileDirectory.write` checks the content again when it stores the file.
        """
        return file_reader(self._disk, self._checkpoint.path, self._starts[file])

    def check_files(self, progress: Progress) -> None:
        """Read the files that follow the checkpoint, and verify their checksums.

        Raises:
            DamagedBackup: One of them does not match its checksum.
        """
        path, done = self._checkpoint.path, self.manifest.size_bytes
        for file, start in self._starts.items():
            if _checksum(steps(file, self.read_file(file))) != file.checksum:
                raise _damaged(path, start, f"its copy of {file_name(file)} does not match its checksum")
            done += file.size_bytes
            progress(done, self.manifest.body_bytes)

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks of the backup's checkpoint.

        Raises:
            DamagedBackup: The file has changed since it was opened.
        """
        try:
            yield from self._checkpoint.chunks()
        except Corrupt as damage:
            raise _damaged(damage.path, damage.offset, damage.what) from None


@contextmanager
def open_backup(disk: Disk, path: Path, progress: Progress = lambda done, size: None) -> Iterator[Backup]:
    """Check the whole file, then yield it.

    Raises:
        DamagedBackup: The backup is truncated, modified, or not a backup.
        FormatTooNew: A newer zcluster wrote the backup.
        InvalidInput: There is no such file.
        StorageError: The disk fails while the file is read.
    """
    try:
        handle = disk.open(path, read_only=True)
        try:
            manifest, base = read_manifest(path, lambda size, offset: disk.pread(handle, size, offset))
            size_bytes = disk.size(handle) - base
        finally:
            disk.close(handle)
    except (FileNotFoundError, NotADirectoryError, PermissionError, IsADirectoryError) as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None
    except OSError as error:
        raise storage_error("read", path, error) from error
    if size_bytes < manifest.body_bytes:
        raise _damaged(
            path, base + size_bytes, f"it is truncated: {size_bytes} of {manifest.body_bytes} bytes are present"
        )
    if size_bytes > manifest.body_bytes:
        raise _damaged(path, base + manifest.body_bytes, "extra bytes after its end")
    try:
        with CheckpointReader(disk, path, base, manifest.size_bytes) as checkpoint:
            if _digest(_pieces(checkpoint)) != manifest.blake2b:
                raise _damaged(path, base, "its content does not match the digest in its manifest")
            described = checkpoint.meta.index, checkpoint.cluster_id, sum(one.size_bytes for one in checkpoint.files)
            if described != (manifest.index, manifest.cluster_id, manifest.files_bytes):
                raise _damaged(path, base, "its manifest describes a different checkpoint")
            backup = Backup(disk, manifest, checkpoint, base)
            backup.check_files(progress)
            yield backup
    except Corrupt as damage:
        raise _damaged(damage.path, damage.offset, damage.what) from None


def copy_backup(stream: IO[bytes], copy: IO[bytes], name: Path, progress: Progress = lambda done, size: None) -> None:
    """Copy a backup from a pipe. Check the manifest first, and read at most one byte more than it announces.

    Args:
        name: the stream's name, for error messages.

    Raises:
        DamagedBackup: The header or the manifest is invalid. Other damage is found when `open_backup` checks the copy.
        FormatTooNew: A newer version of zcluster wrote the backup.
        OSError: Reading the stream or writing the copy failed.
    """

    def take(size: int, offset: int = 0) -> bytes:
        data = b""
        while len(data) < size and (piece := stream.read(size - len(data))):
            data += piece
        copy.write(data)
        return data

    manifest, _ = read_manifest(name, take)
    left = manifest.body_bytes + 1  # the extra byte reveals any data after the end of the backup
    while left > 0 and (piece := take(min(left, PIECE_BYTES))):
        left -= len(piece)
        progress(min(manifest.body_bytes + 1 - left, manifest.body_bytes), manifest.body_bytes)


def read_manifest(path: Path, read: Callable[[int, int], bytes]) -> tuple[Manifest, int]:
    """Return the manifest, and the offset at which the checkpoint begins.

    `read` takes a size and an offset. It is called for consecutive ranges, so it may read from a pipe.
    """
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
