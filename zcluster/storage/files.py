"""The files that services own (`zcluster.base.owned_files`), on a node's disk: write, read, and delete them.

    files/<label>-<size>-<checksum>.dat      | content | crc u32 | crc u32 | … |        one crc for each 32 KiB page

A page's crc is the running CRC-32 of the content up to the end of that page, so the last one is the checksum in the
file's name. Any range of pages can be verified without reading the other pages. Integers are little endian. A file is
written like a checkpoint: under a temporary name, then synced and renamed. A file is never modified. A damaged file is
replaced as a whole, and the damaged copy is kept as `*.damaged`.

    files/<token>.hold                       msgpack: the files that a backup is copying; valid only while locked

The directory is created when the first file is written. Not here: when to do any of this (`node.files`). Any thread may
call these functions, but only one thread may write and delete in a directory.
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.checksum import crc32
from zcluster.base.owned_files import LABEL, OwnedFile, ReadAt
from zcluster.errors import Conflict, Corrupt, StorageError
from zcluster.storage.checkpoint import (
    SYNC_EVERY_BYTES,
    TEMPORARY,
    CheckpointReader,
    TemporaryFile,
    list_checkpoints,
    set_aside,
)
from zcluster.storage.disk import Disk, storage_error

FILES: Final = "files"
PAGE_BYTES: Final = 32 << 10
STEP_BYTES: Final = SYNC_EVERY_BYTES
"""A whole file is written and checked in steps of this size, which is a multiple of a page."""
CRC: Final = Struct("<I")
HOLD: Final = ".hold"

_NAME: Final = re.compile(rf"({LABEL})-(\d+)-([0-9a-f]{{8}})\.dat")


def file_name(file: OwnedFile) -> str:
    return f"{file.label}-{file.size_bytes}-{file.checksum:08x}.dat"


def stored_bytes(file: OwnedFile) -> int:
    """Return the size of a file on disk: its content and the checksums of its pages."""
    return file.size_bytes + CRC.size * -(-file.size_bytes // PAGE_BYTES)


def steps(file: OwnedFile, read_at: ReadAt) -> Iterator[bytes]:
    """Yield the whole content, in pieces."""
    for offset in range(0, file.size_bytes, STEP_BYTES):
        yield read_at(offset, min(STEP_BYTES, file.size_bytes - offset))


def read_whole(file: OwnedFile, read_at: ReadAt) -> None:
    """Read the whole content, so that `read_at` checks it."""
    for _ in steps(file, read_at):
        pass


def reader_of(parts: Sequence[bytes]) -> ReadAt:
    """Return a function that reads ranges of a content that is still in memory.

    >>> reader_of([b"abc", b"", b"defg"])(2, 3)
    b'cde'
    """
    starts = [0, *accumulate(map(len, parts))]

    def read_at(offset: int, size: int) -> bytes:
        end = offset + size
        assert 0 <= offset <= end <= starts[-1], "a range outside the file"
        overlapping = range(bisect_right(starts, offset) - 1, bisect_right(starts, end - 1))
        return b"".join(memoryview(parts[i])[max(offset - starts[i], 0) : end - starts[i]] for i in overlapping)

    return read_at


class FileDirectory:
    """The owned files of one node. Every method raises StorageError if the disk fails."""

    def __init__(self, disk: Disk, data_directory: Path) -> None:
        self.path = data_directory / FILES
        self._disk = disk
        self._created = False

    @property
    def disk(self) -> Disk:
        return self._disk

    def exists(self) -> bool:
        return self._disk.exists(self.path)

    def path_of(self, file: OwnedFile) -> Path:
        return self.path / file_name(file)

    def free_bytes(self) -> int:
        with self._translating("measure"):
            return self._disk.free_bytes(self.path.parent)

    # -- one file -----------------------------------------------------------------------------------------------------
    def write(self, file: OwnedFile, read_at: ReadAt, *, keep_damaged: bool = False) -> None:
        """Write a file durably, replacing any file of that name. `keep_damaged` keeps the old file as `*.damaged`.

        Raises:
            Corrupt: The content does not have the file's checksum; nothing was stored.
        """
        self._create()
        path = self.path_of(file)
        temporary = TemporaryFile(self._disk, path)
        try:
            crc, table = 0, []
            for data in steps(file, read_at):
                for begin in range(0, len(data), PAGE_BYTES):
                    crc = crc32(memoryview(data)[begin : begin + PAGE_BYTES], crc)
                    table.append(CRC.pack(crc))
                temporary.append([data])
            if (temporary.offset, crc) != (file.size_bytes, file.checksum):
                raise Corrupt(path, 0, "the content to be written does not match its checksum")
            temporary.append([b"".join(table)])
            if keep_damaged and self._disk.exists(path):
                with suppress(OSError):  # only for a post-mortem
                    set_aside(self._disk, path)
            temporary.publish()
        except BaseException:
            temporary.discard()
            raise

    @contextmanager
    def open(self, file: OwnedFile) -> Iterator[ReadAt]:
        """Yield a function that reads the file. Opening and reading raise Corrupt if it is missing or damaged."""
        path = self.path_of(file)
        try:
            handle = self._disk.open(path)
        except FileNotFoundError:
            raise Corrupt(path, 0, "the file is missing") from None
        except OSError as error:
            raise storage_error("open", path, error) from error
        try:
            reader = _Reader(self._disk, handle, path, file)
            reader.check_identity()
            yield reader.read_at
        finally:
            self._disk.close(handle)

    # -- all files ----------------------------------------------------------------------------------------------------
    def lacking(self, files: Iterable[OwnedFile]) -> list[OwnedFile]:
        """Return the files that are missing or have the wrong size, without reading any. The others are durable."""
        if not self.exists():
            return list(files)
        self._create()  # a process that was killed may have left names that are not synced
        with self._translating("list"):
            self._disk.fsync_directory(self.path)
            return [file for file in files if self._size(self.path_of(file)) != stored_bytes(file)]

    def stored(self) -> list[OwnedFile]:
        """Return the files that have their final names."""
        with self._translating("list"):
            names = self._disk.listdir(self.path) if self.exists() else []
        return [OwnedFile(m[1], int(m[2]), int(m[3], 16)) for m in map(_NAME.fullmatch, names) if m]

    def sweep(self, in_use: Collection[OwnedFile], checkpoints: Path) -> Swept:
        """Delete temporary files, and the files that are not `in_use` and that no checkpoint and no backup names."""
        if not self.exists():
            return Swept(0, 0)
        with self._translating("clean up"):
            unused = {file for file in self.stored() if file not in in_use}
            # Read the checkpoints before the holds, because a backup first creates its hold, and then checks that its
            # checkpoint still exists.
            named = self._named_by_checkpoints(checkpoints, unused) if unused else set()
            unnamed = unused - named - self._held()
            if unnamed:  # a crash must not bring back a removed checkpoint whose files are deleted
                self._disk.fsync_directory(checkpoints)
            leftovers = [name for name in self._disk.listdir(self.path) if name.endswith(TEMPORARY)]
            for name in (*map(file_name, sorted(unnamed)), *leftovers):
                self._disk.unlink(self.path / name)
        return Swept(len(unused - unnamed), sum(file.size_bytes for file in named))

    @contextmanager
    def hold(self, files: Sequence[OwnedFile], token: str) -> Iterator[Callable[[], bool]]:
        """Keep the node, which may be another process, from deleting `files` until the block or this process ends.

        Yield a function that says whether the hold is in force. The hold protects a file only if a checkpoint still
        named that file at some moment while the hold was in force.

        Raises:
            Conflict: The node mistook the new hold for an abandoned one; try again.
        """
        self._create()
        path = self.path / (token + HOLD)
        with self._translating("hold the files in"):
            handle = self._disk.lock(path)
        try:
            with self._translating("hold the files in"):
                self._disk.pwritev(handle, [wire.encode(files)], 0)
            yield lambda: self._disk.exists(path)
        finally:
            with suppress(OSError):
                self._disk.unlink(path)
            self._disk.close(handle)

    def _named_by_checkpoints(self, checkpoints: Path, files: set[OwnedFile]) -> set[OwnedFile]:
        """Return the subset of `files` that checkpoints name, or all of `files` if a checkpoint cannot be read."""
        named: set[OwnedFile] = set()
        for info in list_checkpoints(self._disk, checkpoints):
            try:
                with CheckpointReader(self._disk, info.path) as checkpoint:
                    named.update(files.intersection(checkpoint.files))
            except StorageError:
                if self._disk.exists(info.path):
                    return files
        return named

    def _held(self) -> set[OwnedFile]:
        """Return the files that backups hold, and remove the holds of processes that have ended."""
        held: set[OwnedFile] = set()
        for name in self._disk.listdir(self.path):
            if not name.endswith(HOLD):
                continue
            try:
                handle = self._disk.lock(self.path / name)
            except Conflict:
                with suppress(FileNotFoundError, *wire.DecodeError):  # the hold has just ended, or is not written yet
                    held.update(msgspec.msgpack.decode(self._disk.read(self.path / name), type=list[OwnedFile]))
                continue
            try:
                self._disk.unlink(self.path / name)
            finally:
                self._disk.close(handle)
        return held

    def _create(self) -> None:
        """Create the directory and sync its name, on the first call and whenever it has disappeared since."""
        if not self._created:
            with self._translating("create"):
                self._disk.make_directory(self.path)
                self._disk.fsync_directory(self.path.parent)
            self._created = True
        elif not self.exists():  # removed by hand
            self._created = False
            self._create()

    def _size(self, path: Path) -> int | None:
        try:
            handle = self._disk.open(path)
        except FileNotFoundError:
            return None
        try:
            return self._disk.size(handle)
        finally:
            self._disk.close(handle)

    @contextmanager
    def _translating(self, action: str) -> Iterator[None]:
        """Turn an OSError in the block into a StorageError that names `action`."""
        try:
            yield
        except OSError as error:
            raise storage_error(action, self.path, error) from error


class Swept(NamedTuple):
    """The unused files that a sweep had to leave: their number, and the size of those that checkpoints name."""

    left: int
    checkpointed_bytes: int


class _Reader:
    """An open file."""

    def __init__(self, disk: Disk, handle: int, path: Path, file: OwnedFile) -> None:
        self._disk = disk
        self._handle = handle
        self._path = path
        self._file = file

    def check_identity(self) -> None:
        """Raise Corrupt if the file is truncated, has grown, or is a different file under this name."""
        last = stored_bytes(self._file) - CRC.size
        if self._pread(last, CRC.size + 1) != CRC.pack(self._file.checksum):
            raise Corrupt(self._path, last, "the file does not end with the checksum in its name")

    def read_at(self, offset: int, size: int) -> bytes:
        """Return a range of the content, after checking the pages that it touches against their checksums."""
        assert 0 <= offset <= offset + size <= self._file.size_bytes, "a range outside the file"
        if not size:
            return b""
        first, last = offset // PAGE_BYTES, (offset + size - 1) // PAGE_BYTES
        begin, end = first * PAGE_BYTES, min((last + 1) * PAGE_BYTES, self._file.size_bytes)
        pages = self._pread(begin, end - begin)
        if crc32(pages, self._crc_after(first - 1)) != self._crc_after(last):
            raise Corrupt(self._path, begin, f"the {end - begin} bytes from there do not match their checksum")
        return pages[offset - begin : offset - begin + size]

    def _crc_after(self, page: int) -> int:
        """Read the stored running checksum up to the end of a page; 0 before the first page."""
        if page < 0:
            return 0
        return int.from_bytes(self._pread(self._file.size_bytes + page * CRC.size, CRC.size), "little")

    def _pread(self, offset: int, size: int) -> bytes:
        try:
            return self._disk.pread(self._handle, size, offset)
        except OSError as error:
            raise storage_error("read", self._path, error) from error


def read_any_copy(directories: Sequence[FileDirectory], file: OwnedFile) -> ReadAt:
    """Return a function that reads each range of a file from the first directory that has the range intact.

    That function raises Corrupt if no directory has an intact copy of the range.
    """

    def read_at(offset: int, size: int) -> bytes:
        errors: list[StorageError] = []
        for directory in directories:
            try:
                with directory.open(file) as read_copy:
                    return read_copy(offset, size)
            except StorageError as error:
                errors.append(error)
        what = errors[0].what if isinstance(errors[0], Corrupt) else str(errors[0])
        raise Corrupt(directories[0].path_of(file), offset, f"{what}, and no other node has an intact copy")

    return read_at
