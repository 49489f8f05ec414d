"""The files that tasks write: sequences of blocks, each with its length in front."""

import io
import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple

from zcluster.errors import StorageError

BLOCK_BYTES: Final = 256 << 10
"""The memory that the contents of one block should take."""
READ_AHEAD_BYTES: Final = 4096
"""The buffer of a file that is opened for one read. Since Python 3.14 the default is 128 KiB."""
_READ_BYTES_MAX: Final = 1 << 30  # one read of Linux returns less than 2 GiB
_LENGTH: Final = Struct("<Q")


@contextmanager
def reporting(action: str, path: Path | str) -> Iterator[None]:
    """Turn an OSError into a StorageError that says what to do."""
    try:
        yield
    except OSError as error:
        from zcluster.storage.disk import is_full

        advice = "; free some space there, or choose a scratch or output directory on another disk"
        reason = f"{error.strerror or error}{advice if is_full(error) else ''}"
        raise StorageError(f"could not {action} {path}: {reason}") from error


class _NewFile(io.FileIO):
    """Raises StorageError, so that its failures differ from those of the user's own files."""

    def write(self, data: Any) -> int:
        with reporting("write", str(self.name)):
            return super().write(data)


def create(path: Path) -> io.BufferedWriter:
    """Create a file for writing.

    Raises:
        StorageError: The file cannot be created. A failed write raises the same error.
    """
    with reporting("create", path):
        return io.BufferedWriter(_NewFile(path, "x+"), 1 << 16)


def unique_name(kind: str) -> str:
    return f"{kind}-{os.urandom(8).hex()}"


def cut_into_blocks(items: list[Any], sizes: Iterable[int]) -> Iterator[tuple[int, list[Any]]]:
    """Yield (size, items) for each block. A block exceeds BLOCK_BYTES only if it has a single item."""
    offsets = list(accumulate(sizes, initial=0))
    start = 0
    while start < len(items):
        end = max(start + 1, bisect_right(offsets, offsets[start] + BLOCK_BYTES) - 1)
        yield offsets[end] - offsets[start], items[start:end]
        start = end


def write_block(file: BinaryIO, data: bytes) -> None:
    file.write(_LENGTH.pack(len(data)))
    file.write(data)


def read_back(file: io.BufferedWriter, start: int, end: int) -> bytes:
    """Return the block between two offsets of a file from `create`, which has been flushed."""
    offsets = range(start + _LENGTH.size, end, _READ_BYTES_MAX)
    with reporting("read", file.name):
        return b"".join([os.pread(file.fileno(), min(end - offset, _READ_BYTES_MAX), offset) for offset in offsets])


def read_exactly(file: BinaryIO, size: int) -> bytes:
    """Read `size` bytes.

    Raises:
        OSError: The file ends early.
    """
    data = file.read(size)
    if len(data) < size:
        raise OSError("the file is shorter than when it was written")
    return data


class Extent(NamedTuple):
    """Consecutive blocks of a file."""

    path: str
    start: int
    end: int

    def blocks(self) -> Iterator[bytes]:
        """Yield the blocks. The file is open only during a read, so any number of readers need one descriptor."""
        offset = self.start
        while offset < self.end:
            with reporting("read", self.path), open(self.path, "rb", READ_AHEAD_BYTES) as file:
                file.seek(offset)
                (size,) = _LENGTH.unpack(read_exactly(file, _LENGTH.size))
                block = [read_exactly(file, size)]
            offset += _LENGTH.size + size
            yield block.pop()  # a waiting reader must not keep the data alive
