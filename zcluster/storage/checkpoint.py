"""Checkpoint files: the state machine's state at one log index. A file appears atomically, once it is complete.

    0            8        10         12              16    20
    | "zcckpt\\r\\n" | format | reserved | header length | crc | msgpack head | block … | footer |

    head    [cluster id, meta]                              format 2 adds the files that the state names (`files`)
    block   | "C" | length u32 | crc u32 | bytes |          one chunk, as it was handed to `CheckpointWriter.write`
    footer  | "F" | chunks u32 | bytes u64 | crc u32 |      nothing may follow

All checksums are values of one running crc32, so each covers the content before it. A missing, repeated or foreign
block is therefore detected as reliably as a flipped bit. Integers are little endian. No length field is trusted until
it has been compared with the size of the file. The fixed part of the header and its checksum have the same layout in
every format. So a flipped bit in the format number can be distinguished from a file that a newer version wrote.

A file is written as `<name>.tmp`, synced, renamed to `<index>-<epoch>.ckpt`, and the directory is synced. So a file
with the final name is complete. A checkpoint received from a peer takes the same steps, after all of it has been
verified. Recovery uses a received checkpoint only if the log agrees with it or has an INSTALLED record for it (see
`recover`). Damaged files are set aside as `*.damaged`.

A second checkpoint at the same index is named `<index>-<epoch>.again.ckpt`. A node keeps two checkpoints, so this
second file displaces the older checkpoint even though no entry was applied. An idle node can then delete the files that
only the older checkpoint named.

Not here: what the chunks mean, when to take a checkpoint.
Threads: one thread at a time may use an object. Only `BackgroundCheckpoint` has a thread of its own.
"""

import contextlib
import errno
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from queue import SimpleQueue
from struct import Struct
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.checksum import crc32
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import Index, SnapshotMeta, Term
from zcluster.errors import Corrupt, FormatTooNew, StorageError, WrongCluster
from zcluster.storage.disk import Buffer, Disk, storage_error

CHECKPOINT_FORMAT: Final = 2
"""A checkpoint that names no files is written in format 1, which every release can read."""
CHUNK_BYTES_MAX: Final = 128 << 20
HEADER_BYTES_MAX: Final = 128 << 20
SYNC_EVERY_BYTES: Final = 256 << 10
"""A file is synced in steps this small because log syncs wait for them: each 4 MB step stalled all writes for 12 ms."""
TEMPORARY: Final = ".tmp"
MAGIC: Final = b"zcckpt\r\n"
HEADER: Final = Struct("<8sHHII")
BLOCK: Final = Struct("<cII")
FOOTER: Final = Struct("<cIQI")
FOOTER_COVERED: Final = Struct("<cIQ")
DAMAGED: Final = ".damaged"
QUEUE_CHUNKS: Final = 32
"""The capacity, in chunks, of the queue between the event loop and the thread of a `BackgroundCheckpoint`."""

_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # a lack of resources is no sign of a damaged file
_NAME: Final = re.compile(r"(\d{20})-(\d{20})(?:\.again)?\.ckpt")


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The msgpack part of the header."""

    cluster_id: str
    meta: SnapshotMeta
    files: tuple[OwnedFile, ...] = ()


def checkpoint_name(index: Index, epoch: Term) -> str:
    return f"{index:020d}-{epoch:020d}.ckpt"


class TemporaryFile:
    """A file that is written under a temporary name, then published under its final one."""

    def __init__(self, disk: Disk, final: Path, suffix: str = "", sync_every_bytes: int = SYNC_EVERY_BYTES) -> None:
        self._disk = disk
        self._final = final
        self.path = self._final.with_name(self._final.name + suffix + TEMPORARY)
        self.offset = 0
        self._sync_every_bytes = sync_every_bytes
        self._synced = 0
        self._handle = -1
        try:
            self._handle = disk.open(self.path, create=True)
            disk.truncate(self._handle, 0)
        except OSError as error:
            self.discard()
            raise storage_error("create", self.path, error) from error

    def append(self, buffers: list[Buffer]) -> None:
        try:
            self._disk.pwritev(self._handle, buffers, self.offset)
            self.offset += sum(map(len, buffers))
            if self.offset - self._synced >= self._sync_every_bytes:
                self._disk.fdatasync(self._handle)
                self._synced = self.offset
        except OSError as error:
            raise storage_error("write", self.path, error) from error

    def publish(self) -> Path:
        """Sync and close the file, give it its final name durably, and return that path."""
        try:
            self._disk.fdatasync(self._handle)
            self._close()
            self._disk.rename(self.path, self._final)
            self._disk.fsync_directory(self._final.parent)
        except OSError as error:
            raise storage_error("complete", self.path, error) from error
        return self._final

    def discard(self) -> None:
        with contextlib.suppress(OSError):
            self._close()
        with contextlib.suppress(OSError):
            self._disk.unlink(self.path)

    def _close(self) -> None:
        if self._handle >= 0:
            handle, self._handle = self._handle, -1
            self._disk.close(handle)


def replace_file(disk: Disk, path: Path, content: list[Buffer]) -> None:
    """Give a file this content, atomically and durably."""
    file = TemporaryFile(disk, path)
    try:
        file.append(content)
        file.publish()
    except StorageError:
        file.discard()
        raise


class CheckpointReader:
    """An open checkpoint file whose header was read and checked.

    Args:
        base, size: The offset and the length of the checkpoint within the file. By default it is the whole file.
    """

    def __init__(self, disk: Disk, path: Path, base: int = 0, size: int | None = None) -> None:
        self.path = path
        self._disk = disk
        self._base = base
        try:
            self._handle = disk.open(path, read_only=True)
        except OSError as error:
            raise storage_error("open", path, error) from error
        try:
            self.size = max(0, disk.size(self._handle) - base) if size is None else size
            head = self._read_header()
            self.cluster_id, self.meta, self.files = head.cluster_id, head.meta, head.files
        except OSError as error:
            self.close()
            raise storage_error("read", path, error) from error
        except StorageError:
            self.close()
            raise

    def __enter__(self) -> CheckpointReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._handle >= 0:
            handle, self._handle = self._handle, -1
            self._disk.close(handle)

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` raw, unchecked bytes, from `offset` counted from the checkpoint's beginning."""
        try:
            return self._disk.pread(self._handle, max(min(size, self.size - offset), 0), self._base + offset)
        except OSError as error:
            raise storage_error("read", self.path, error) from error

    def chunks(self) -> Iterator[bytes]:
        """Yield all chunks. Raise Corrupt at a damaged block, or if the checkpoint does not end with a valid footer."""
        offset, crc, count, total = self._body, self._crc, 0, 0
        while (tag := self.read(offset, 1)) == b"C":
            block = self._exactly(offset, BLOCK.size)
            _, length, expected = BLOCK.unpack(block)
            if length > CHUNK_BYTES_MAX or offset + BLOCK.size + length > self.size:
                raise self._corrupt(offset, f"a block of {length} bytes extends past the end of the file")
            chunk = self._exactly(offset + BLOCK.size, length)
            crc = crc32(chunk, crc32(length.to_bytes(4, "little"), crc))
            if crc != expected:
                raise self._corrupt(offset, "the checksum of a block does not match")
            yield chunk
            offset += BLOCK.size + length
            count += 1
            total += length
        if tag != b"F":
            raise self._corrupt(offset, "neither a block nor the footer")
        footer = self._exactly(offset, FOOTER.size)
        if footer != FOOTER.pack(b"F", count, total, crc32(FOOTER_COVERED.pack(b"F", count, total), crc)):
            raise self._corrupt(offset, "the footer does not match the blocks")
        if offset + FOOTER.size != self.size:
            raise self._corrupt(offset + FOOTER.size, "extra bytes after the footer")

    def _read_header(self) -> Head:
        fixed = self._exactly(0, HEADER.size)
        magic, format_, _, length, expected = HEADER.unpack(fixed)
        if magic != MAGIC:
            raise self._corrupt(0, "not a checkpoint")
        if length > HEADER_BYTES_MAX:
            raise self._corrupt(0, f"a header of {length} bytes")
        head = self._exactly(HEADER.size, length)
        self._body = HEADER.size + length
        self._crc = crc32(head, crc32(fixed[:-4]))
        if self._crc != expected:
            raise self._corrupt(0, "the checksum of the header does not match")
        if format_ > CHECKPOINT_FORMAT:
            raise FormatTooNew(
                f"{self.path}: checkpoint format {format_}, but this zcluster supports only up to "
                f"{CHECKPOINT_FORMAT}; start it with the version that wrote it"
            )
        try:
            return msgspec.msgpack.decode(head, type=Head)
        except wire.DecodeError as error:
            raise self._corrupt(HEADER.size, f"unreadable header: {error}") from error

    def _exactly(self, offset: int, size: int) -> bytes:
        data = self.read(offset, size)
        if len(data) != size:
            raise self._corrupt(offset, f"the file ends after {self.size} bytes")
        return data

    def _corrupt(self, offset: int, what: str) -> Corrupt:
        return Corrupt(self.path, self._base + offset, what)


class CheckpointInfo(msgspec.Struct, frozen=True):
    """The path, index, epoch and size of one complete checkpoint file."""

    path: Path
    index: Index
    epoch: Term
    size: int


def list_checkpoints(disk: Disk, directory: Path) -> list[CheckpointInfo]:
    """Return the complete checkpoints, newest first (by index, then epoch). Their content is not verified."""
    found: list[CheckpointInfo] = []
    for name in disk.listdir(directory):
        if match := _NAME.fullmatch(name):
            path = directory / name
            try:
                size = _size(disk, path)
            except FileNotFoundError:  # pruned at this moment, by another thread
                continue
            except OSError:  # list the file anyway, so that only the callers that read it fail
                size = 0
            found.append(CheckpointInfo(path, int(match[1]), int(match[2]), size))
    found.sort(key=lambda info: (info.index, info.epoch), reverse=True)
    return found


def prune(disk: Disk, directory: Path, keep: int = 2, *, up_to: Index | None = None) -> Index:
    """Remove all but the `keep` newest checkpoints, and return the index of the oldest one that remains.

    The log is still needed above that index. The result is 0 if there are fewer than `keep` checkpoints. A received
    checkpoint must not count among the newest until its installation is durable.

    `up_to` is the index of the replica's newest checkpoint. Checkpoints above it were received but not installed, so
    recovery may reject them. They are neither counted nor removed.
    """
    assert keep >= 1
    found = [info for info in list_checkpoints(disk, directory) if up_to is None or info.index <= up_to]
    for info in found[keep:]:
        _attempt_unlink(disk, info.path)
    if len(found) > keep:
        _fsync_directory(disk, directory)
    return found[keep - 1].index if len(found) >= keep else 0


def remove_leftovers(disk: Disk, directory: Path) -> int:
    """Delete an earlier process's temporary files, and return their number. No checkpoint may be in progress."""
    names = [name for name in disk.listdir(directory) if name.endswith(TEMPORARY)]
    for name in names:
        _attempt_unlink(disk, directory / name)
    return len(names)


def set_aside(disk: Disk, path: Path) -> Path:
    """Rename a damaged file so that it is no longer used; it is kept for a post-mortem."""
    target = path.with_name(path.name + DAMAGED)
    disk.rename(path, target)
    disk.fsync_directory(path.parent)
    return target


def read_checkpoint(disk: Disk, path: Path) -> Iterator[bytes]:
    """Yield the chunks of a checkpoint file, as they were written.

    Raises:
        Corrupt: The file is damaged. Some chunks may have been yielded before the error.
        FormatTooNew: A newer zcluster wrote the checkpoint.
        StorageError: The file cannot be opened or read.
    """
    with CheckpointReader(disk, path) as reader:
        yield from reader.chunks()


def verify(disk: Disk, path: Path, cluster_id: str | None = None) -> SnapshotMeta:
    """Read and check a whole checkpoint file, and return its metadata.

    Raises:
        Corrupt: The file is truncated, or does not match its checksums.
        FormatTooNew: A newer zcluster wrote the checkpoint.
        StorageError: The file cannot be opened or read.
        WrongCluster: `cluster_id` is given, and the file belongs to another cluster.
    """
    with CheckpointReader(disk, path) as reader:
        if cluster_id is not None and reader.cluster_id != cluster_id:
            raise WrongCluster(f"{path}: a checkpoint of cluster {reader.cluster_id}, expected {cluster_id}")
        for _ in reader.chunks():
            pass
        return reader.meta


def copies_of(disk: Disk, directory: Path, meta: SnapshotMeta) -> list[Path]:
    """Return the files that are named after this checkpoint: one, or two if it was written again.

    Raises:
        StorageError: There is no such file, or the directory cannot be listed.
    """
    try:
        found = list_checkpoints(disk, directory)
    except OSError as error:
        raise storage_error("list", directory, error) from error
    paths = [info.path for info in found if (info.index, info.epoch) == (meta.index, meta.epoch)]
    if not paths:
        raise StorageError(f"{directory / checkpoint_name(meta.index, meta.epoch)}: the file is missing")
    return paths


def verify_or_set_aside(disk: Disk, directory: Path, meta: SnapshotMeta, cluster_id: str) -> None:
    """Read each copy of a checkpoint, and set the damaged or unreadable copies aside.

    Raises:
        StorageError: The checkpoint is missing, or a copy could not be verified.
    """
    failure = None
    for path in copies_of(disk, directory, meta):
        # A file is set aside only if it fails twice, because a device error may be transient.
        if _fault_of(disk, path, meta, cluster_id) and (fault := _fault_of(disk, path, meta, cluster_id)):
            failure = fault
            if getattr(fault.__cause__, "errno", None) not in _SHORTAGES:
                with contextlib.suppress(OSError):  # even if the rename fails, a new checkpoint is needed
                    set_aside(disk, path)
    if failure is not None:
        raise failure


def _fault_of(disk: Disk, path: Path, meta: SnapshotMeta, cluster_id: str) -> StorageError | None:
    try:
        found = verify(disk, path, cluster_id)
    except StorageError as error:
        return error
    if (found.index, found.epoch) != (meta.index, meta.epoch):
        return Corrupt(path, 0, f"holds the checkpoint {found.index} of epoch {found.epoch}")
    return None


class CheckpointWriter:
    """Writes one checkpoint. End with `finish` or `abort`; after a StorageError, only `abort` may be called."""

    def __init__(
        self, disk: Disk, directory: Path, meta: SnapshotMeta, cluster_id: str, files: Sequence[OwnedFile] = ()
    ) -> None:
        final = directory / checkpoint_name(meta.index, meta.epoch)
        self._file = TemporaryFile(disk, final.with_suffix(".again.ckpt") if disk.exists(final) else final)
        self._chunks = 0
        self._bytes = 0
        head = msgspec.msgpack.encode((cluster_id, meta, files) if files else (cluster_id, meta))
        covered = HEADER.pack(MAGIC, CHECKPOINT_FORMAT if files else 1, 0, len(head), 0)[:-4]
        self._crc = crc32(head, crc32(covered))
        try:
            self._file.append([covered, self._crc.to_bytes(4, "little"), head])
        except StorageError:
            self.abort()
            raise

    def write(self, chunk: bytes) -> None:
        """Append one chunk of up to 128 MiB. A reader gets it back as one chunk.

        Raises:
            StorageError: The file cannot be written.
        """
        assert len(chunk) <= CHUNK_BYTES_MAX
        self._crc = crc32(chunk, crc32(len(chunk).to_bytes(4, "little"), self._crc))
        self._file.append([BLOCK.pack(b"C", len(chunk), self._crc), chunk])
        self._chunks += 1
        self._bytes += len(chunk)

    def finish(self) -> Path:
        """Write the footer, sync the file, give it its final name durably, and return that path.

        Raises:
            StorageError: The file cannot be written, synced or renamed.
        """
        crc = crc32(FOOTER_COVERED.pack(b"F", self._chunks, self._bytes), self._crc)
        self._file.append([FOOTER.pack(b"F", self._chunks, self._bytes, crc)])
        return self._file.publish()

    def abort(self) -> None:
        """Remove what was written. Never raises."""
        self._file.discard()


class CheckpointFile:
    """A complete checkpoint as raw bytes, for sending to a peer. While open, it stays readable even if it is pruned.

    Raises:
        StorageError: The file cannot be opened.
        Corrupt: Its header is damaged. Nothing else is checked on opening.
        FormatTooNew: A newer version of zcluster wrote it.
    """

    def __init__(self, disk: Disk, path: Path) -> None:
        self._reader = CheckpointReader(disk, path)
        self.path = path
        self.meta = self._reader.meta
        self.size = self._reader.size
        self.files = self._reader.files

    def read_at(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset`, or fewer at the end of the file.

        Raises:
            StorageError: The file cannot be read.
        """
        return self._reader.read(offset, size)

    def close(self) -> None:
        self._reader.close()

    def __enter__(self) -> CheckpointFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class CheckpointReceiver:
    """Receives a peer's checkpoint as consecutive raw pieces. The result is the peer's file, byte for byte.

    `meta` and `size` are what the sender announced. Both are checked against the bytes that arrive.
    """

    def __init__(self, disk: Disk, directory: Path, meta: SnapshotMeta, size: int, cluster_id: str) -> None:
        self.meta = meta
        self.size = size
        self._cluster_id = cluster_id
        self._disk = disk
        # The sender waits for the write of each piece, so only `finish` syncs.
        final = directory / checkpoint_name(meta.index, meta.epoch)
        self._file = TemporaryFile(disk, final, suffix=".received", sync_every_bytes=1 << 62)

    @property
    def received(self) -> int:
        """The number of bytes received so far, which is the offset of the next piece."""
        return self._file.offset

    def write(self, offset: int, data: bytes) -> bool:
        """Append the next piece, and return whether all `size` bytes have arrived.

        Raises:
            Corrupt: The piece does not follow the previous one, or extends past `size`.
            StorageError: The file cannot be written.
        """
        if offset != self._file.offset or offset + len(data) > self.size:
            raise Corrupt(self._file.path, offset, f"a piece of {len(data)} bytes came at {self._file.offset}")
        self._file.append([data])
        return self._file.offset == self.size

    def files(self) -> Sequence[OwnedFile]:
        """Return the files that the checkpoint names, once its header has arrived.

        Raises:
            StorageError: The header is damaged or cannot be read.
        """
        with CheckpointReader(self._disk, self._file.path) as reader:
            return reader.files

    def finish(self) -> Path:
        """Verify the whole file, sync it, and give it its final name. On an error the temporary file is deleted.

        Raises:
            Corrupt: The file is incomplete, damaged, or not the one that was announced.
            FormatTooNew: A newer version of zcluster wrote it.
            WrongCluster: It belongs to another cluster.
            StorageError: The file cannot be read, synced or renamed.
        """
        try:
            if self._file.offset != self.size:
                raise Corrupt(self._file.path, self._file.offset, f"the transfer ended early, {self.size} expected")
            found = verify(self._disk, self._file.path, self._cluster_id)
            # An announcement without a history matches a file with any.
            if self.meta not in (found, msgspec.structs.replace(found, history=None)):
                raise Corrupt(self._file.path, 0, f"announced as {self.meta}, but it is {found}")
            return self._file.publish()
        except StorageError:
            self.abort()
            raise

    def abort(self) -> None:
        """Remove what was received. Never raises."""
        self._file.discard()


class BackgroundCheckpoint:
    """Writes one checkpoint in the background: the event loop hands over the chunks, and a thread writes them.

    The queue between the loop and the thread is bounded (`QUEUE_CHUNKS`), which gives backpressure. The event loop
    produces chunks only while `room` reports free capacity, and continues when `notify` wakes it. The thread exits when
    the checkpoint is complete, has failed or was aborted.

    Args:
        notify: Called in the writing thread when the event loop may be waiting for free capacity, and when the thread
            ends. It must only wake the event loop.
    """

    def __init__(
        self,
        disk: Disk,
        directory: Path,
        meta: SnapshotMeta,
        cluster_id: str,
        notify: Callable[[], None],
        files: Sequence[OwnedFile] = (),
    ) -> None:
        self.meta = meta
        self._notify = notify
        self._queue: SimpleQueue[bytes | None] = SimpleQueue()
        self._put = 0
        self._taken = 0
        self._ended = False
        self._aborted = False
        self._path: Path | None = None
        self._error: StorageError | None = None
        self._writer_arguments = (disk, directory, meta, cluster_id, files)
        self._thread = threading.Thread(target=self._run, name="zcluster-checkpoint", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # tasks may have used up the system's threads
            self._fail(error)

    def room(self) -> int:
        """Return the free capacity of the queue: the number of chunks that `put` accepts now.

        The capacity grows as the thread writes chunks. After a failure it is practically unlimited: `put` discards the
        chunks, and `result` raises the error.
        """
        return max(QUEUE_CHUNKS - (self._put - self._taken), 0)

    def put(self, chunk: bytes) -> None:
        """Queue one chunk without blocking. Call this only while `room()` is positive."""
        assert not self._ended, "no chunk after the last"
        assert self.room() > 0, "ask room() first"
        self._put += 1
        if self._error is None:
            self._queue.put(chunk)

    def finish(self) -> None:
        """Signal that no more chunks follow. The thread completes the file, and `result` then returns its path."""
        assert not self._ended
        self._ended = True
        self._queue.put(None)

    def abort(self) -> None:
        """Cancel the checkpoint, and wait until the thread has removed the temporary file and exited.

        If the thread is already completing the file, the checkpoint is not cancelled. Otherwise `result` raises from
        then on.
        """
        self._aborted = True
        if not self._ended:
            self._ended = True
            self._queue.put(None)
        if self._thread.ident is not None:
            self._thread.join()

    def result(self) -> Path | None:
        """Return the path of the completed checkpoint, or None while it is being written.

        Raises:
            StorageError: The checkpoint has failed or was aborted.
        """
        if self._error is not None:
            raise self._error
        return self._path

    def _run(self) -> None:
        writer: CheckpointWriter | None = None
        try:
            writer = CheckpointWriter(*self._writer_arguments)
            while (chunk := self._queue.get()) is not None and not self._aborted:
                writer.write(chunk)
                self._taken += 1
                if self.room() <= QUEUE_CHUNKS // 2:
                    self._notify()
            if self._aborted:
                raise StorageError(f"checkpoint {self.meta.index}: aborted")
            self._path = writer.finish()
        except Exception as error:
            if writer is not None:
                writer.abort()
            self._fail(error)
        self._notify()

    def _fail(self, error: Exception) -> None:
        """Keep the error for `result`, and lift the limit of `room`, so that the event loop does not wait."""
        if not isinstance(error, StorageError):
            wrapped = StorageError(f"checkpoint {self.meta.index}: {error!r}")
            wrapped.__cause__ = error
            error = wrapped
        self._error = error
        self._taken = 1 << 62


def _size(disk: Disk, path: Path) -> int:
    handle = disk.open(path)
    try:
        return disk.size(handle)
    finally:
        disk.close(handle)


def _attempt_unlink(disk: Disk, path: Path) -> None:
    try:
        disk.unlink(path)
    except FileNotFoundError:  # set aside at this moment, by another thread
        pass
    except OSError as error:
        raise storage_error("remove", path, error) from error


def _fsync_directory(disk: Disk, directory: Path) -> None:
    try:
        disk.fsync_directory(directory)
    except OSError as error:
        raise storage_error("sync", directory, error) from error
