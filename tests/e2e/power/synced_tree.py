"""What a real directory tree would hold after a power cut, by the least that POSIX promises.

A sync of a file keeps its bytes, and not its name. A sync of a directory keeps its entries, and not their contents.
Both keep what was there when the sync began. Modes and times are not modelled.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(eq=False)
class Inode:
    """The synced state of a file or a directory. The descriptor stays open, so that its number is not used again."""

    descriptor: int
    is_directory: bool
    content: bytes = b""
    entries: dict[str, Inode] = field(default_factory=dict)

    def read(self) -> bytes:
        return os.pread(self.descriptor, os.fstat(self.descriptor).st_size, 0)


class SyncedTree:
    """The tree below `root`, which begins empty. One thread at a time may use it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._inodes: dict[int, Inode] = {}

    def note_sync(self, path: Path) -> bool:
        """Make a file or a directory durable. Return whether it had unsynced changes."""
        inode = self._inode(path)
        before = inode.content, inode.entries
        if inode.is_directory:
            inode.entries = self._list(inode)
        else:
            inode.content = inode.read()
        return before != (inode.content, inode.entries)

    def write_back(self, *, contents: bool) -> None:
        """Make all names durable, and perhaps all contents, as a kernel may do at any time."""
        for directory, _, files in os.walk(self.root):
            for name in [".", *files] if contents else ["."]:
                with suppress(FileNotFoundError):
                    self.note_sync(Path(directory, name))

    def unsynced(self, is_exempt: Callable[[Path], bool]) -> list[str]:
        """Describe each change that a power cut would undo now."""
        return list(self._differences(self._inode(self.root), Path(), is_exempt))

    def drop_unsynced(self) -> None:
        """Undo those changes. A file keeps its inode if its name was synced, and is written only if it differs."""
        self._restore(self._inode(self.root), self.root)
        self.close()
        self.write_back(contents=True)

    def close(self) -> None:
        while self._inodes:
            os.close(self._inodes.popitem()[1].descriptor)

    def _inode(self, path: Path | str, directory: int | None = None) -> Inode:
        descriptor = os.open(path, os.O_RDONLY, dir_fd=directory)
        status = os.fstat(descriptor)
        inode = self._inodes.setdefault(status.st_ino, Inode(descriptor, stat.S_ISDIR(status.st_mode)))
        if inode.descriptor != descriptor:
            os.close(descriptor)
        return inode

    def _list(self, directory: Inode) -> dict[str, Inode]:
        while True:
            with suppress(FileNotFoundError):  # a file was renamed meanwhile
                return {name: self._inode(name, directory.descriptor) for name in os.listdir(directory.descriptor)}

    def _differences(self, directory: Inode, place: Path, is_exempt: Callable[[Path], bool]) -> Iterator[str]:
        present = self._list(directory)
        for name in sorted(present | directory.entries):
            path, inode = place / name, present.get(name)
            if is_exempt(path):
                continue
            if inode is None:
                yield f"the removal of {path}"
            elif inode is not directory.entries.get(name):
                yield f"the name of {path}"
            elif inode.is_directory:
                yield from self._differences(inode, path, is_exempt)
            elif inode.content != inode.read():
                yield f"the content of {path}"

    def _restore(self, inode: Inode, path: Path) -> None:
        mode = stat.S_IMODE(os.fstat(inode.descriptor).st_mode)
        if not inode.is_directory:
            if not path.exists():
                path.touch(mode)
            if path.read_bytes() != inode.content:
                path.write_bytes(inode.content)
            return
        path.mkdir(mode, exist_ok=True)
        for name, present in self._list(self._inode(path)).items():
            if present is not inode.entries.get(name):
                remove = shutil.rmtree if present.is_directory else os.unlink
                remove(path / name)
        for name, entry in inode.entries.items():
            self._restore(entry, path / name)
