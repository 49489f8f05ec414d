"""A simulated disk that records every change.

`crash_points` derives from that record the disks that a crash could have left.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from zcluster.sim.world.disk import Inode, SimulatedDisk
from zcluster.storage.disk import Buffer

DIRECTORY: Final = -1
"""What stands for the inode where a name is a directory's."""


class Write(msgspec.Struct, frozen=True):
    inode: int
    offset: int
    data: bytes


class Truncate(msgspec.Struct, frozen=True):
    inode: int
    size: int


class Create(msgspec.Struct, frozen=True):
    """A file or, with inode DIRECTORY, a directory appears."""

    path: Path
    inode: int


class Rename(msgspec.Struct, frozen=True):
    path: Path
    target: Path
    inode: int


class Remove(msgspec.Struct, frozen=True):
    path: Path


class Sync(msgspec.Struct, frozen=True):
    inode: int


class SyncDirectory(msgspec.Struct, frozen=True):
    path: Path


Change = Write | Truncate | Create | Rename | Remove
"""What may be pending."""
Operation = Change | Sync | SyncDirectory


class Image(msgspec.Struct, frozen=True):
    """A disk at rest: files with their bytes, and the directories there are."""

    files: dict[Path, bytes] = {}
    directories: frozenset[Path] = frozenset({Path("/")})

    def fingerprint(self) -> int:
        """Equal for equal images; within one process."""
        return hash((frozenset(self.files.items()), self.directories))


class RecordingDisk(SimulatedDisk):
    """The simulator's disk, which starts from `image` and lists every later change in `trace`."""

    def __init__(self, image: Image | None = None) -> None:
        super().__init__(Random(0))
        self.image = image = image or Image()
        self.trace: list[Operation] = []
        self._numbers: dict[Inode, int] = {}
        self.directories = dict.fromkeys(map(str, image.directories))
        for path, data in sorted(image.files.items()):
            inode = self.current[str(path)] = self.durable[str(path)] = Inode()
            inode.current, inode.durable = bytearray(data), bytearray(data)
            self._number(inode)

    def now(self) -> Image:
        """Return the disk as processes see it."""
        files = {Path(name): bytes(inode.current) for name, inode in self.current.items()}
        return Image(files, frozenset(map(Path, self.directories)))

    def _number(self, inode: Inode) -> int:
        return self._numbers.setdefault(inode, len(self._numbers) + 1)

    def _opened(self, handle: int) -> int:
        return self._number(self._handles[handle][0])

    # -- the calls that change the disk -------------------------------------------------------------------------------

    def open(self, path: Path, *, create: bool = False, read_only: bool = False) -> int:
        is_new = str(path) not in self.current
        handle = super().open(path, create=create, read_only=read_only)
        if is_new:
            self.trace.append(Create(path, self._opened(handle)))
        return handle

    def close(self, handle: int) -> None:
        assert handle in self._handles, "closed twice"
        super().close(handle)

    def pwritev(self, handle: int, buffers: Sequence[Buffer], offset: int) -> None:
        super().pwritev(handle, buffers, offset)
        self.trace.append(Write(self._opened(handle), offset, b"".join(buffers)))

    def fdatasync(self, handle: int) -> None:
        super().fdatasync(handle)
        self.trace.append(Sync(self._opened(handle)))

    def truncate(self, handle: int, size: int) -> None:
        super().truncate(handle, size)
        self.trace.append(Truncate(self._opened(handle), size))

    def make_directory(self, directory: Path) -> None:
        paths = (*reversed(directory.parents), directory)
        self.trace += [Create(path, DIRECTORY) for path in paths if not self.exists(path)]
        super().make_directory(directory)

    def rename(self, source: Path, target: Path) -> None:
        assert source.parent == target.parent, "no rename between directories is needed or modelled"
        super().rename(source, target)
        self.trace.append(Rename(source, target, self._number(self.current[str(target)])))

    def link(self, source: Path, target: Path) -> None:
        raise AssertionError("the log needs no second names, so they are not modelled")

    def unlink(self, path: Path) -> None:
        super().unlink(path)
        self.trace.append(Remove(path))

    def fsync_directory(self, directory: Path) -> None:
        super().fsync_directory(directory)
        self.trace.append(SyncDirectory(directory))


# -- bytes and names ---------------------------------------------------------------------------------------------------


def store(data: bytearray, write: Write, parts: Iterable[tuple[int, int]] | None = None) -> None:
    end = write.offset + len(write.data)
    if len(data) < end:
        data += bytes(end - len(data))
    if parts is None:
        data[write.offset : end] = write.data
    else:
        for begin, stop in parts:
            data[write.offset + begin : write.offset + stop] = write.data[begin:stop]


def resize(data: bytearray, size: int) -> None:
    data += bytes(max(size - len(data), 0))
    del data[size:]


def apply_name(names: dict[Path, int], change: Create | Rename | Remove) -> None:
    if isinstance(change, Create):
        names[change.path] = change.inode
        return
    names.pop(change.path, None)
    if isinstance(change, Rename):
        names[change.target] = change.inode


def image_of(names: dict[Path, int], contents: dict[int, bytes]) -> Image:
    """A name below a directory that is not there is not there either."""
    directories = frozenset(path for path, inode in names.items() if inode == DIRECTORY)
    rooted = frozenset(path for path in directories if directories.issuperset(path.parents))
    files = {
        path: contents.get(inode, b"") for path, inode in names.items() if inode != DIRECTORY and path.parent in rooted
    }
    return Image(files, rooted)
