"""An in-memory disk that loses, tears, reorders and damages writes as real disks do.

Two views of everything: `current` is what the process sees (the page cache), `durable` is what the platter holds.

* Bytes: a write lands in `current`; its sectors become durable at `fdatasync`, or, in any order and any number, by a
  crash before it. A sector (512 bytes or 4 KiB, by the world) is never torn, a write of several may be.
* Names: creations, renames and removals become durable, in order, at `fsync_directory`; a crash keeps a prefix.
* A failed `fdatasync` leaves its sectors neither durable nor dirty: syncing again reports success and saves nothing.
* `crash_after` ends the process in the middle of the n-th changing call from now (`Crashed`), a write
  half done: whole pages of it are there.
* `fail` makes calls fail; `capacity` makes the disk full. `flip` damages a byte for good; `misread` makes one read
  return bytes of another place; with `remember` set, `regress` puts older bytes of a sector back (a lost write).

Which damage is fair, so that a quorum keeps a good copy, is decided in `faults`, not here.
"""

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Final

from zcluster.errors import Conflict
from zcluster.storage.disk import Buffer

UNIT: Final = 512
PAGE: Final = 4096


class Crashed(BaseException):
    """Ends the simulated process. It is not an `Exception`, so that the process's code cannot catch it."""


class Inode:
    """One file. Dirty sectors are counted in units of 512 bytes; dicts, because the order must be that of writing."""

    __slots__ = ("current", "dirty", "durable", "is_harmed", "number", "older")

    def __init__(self) -> None:
        self.current = bytearray()
        self.durable = bytearray()
        self.dirty: dict[int, None] = {}
        self.older: dict[int, bytes] = {}
        self.is_harmed = False
        self.number = 1  # only a user's copy of the file has another one

    def copy(self) -> Inode:
        twin = Inode()
        twin.current, twin.durable, twin.dirty = self.current.copy(), self.durable.copy(), self.dirty.copy()
        twin.number = self.number
        return twin

    def store(self, data: bytes, offset: int) -> None:
        """Write into the page cache, and mark the touched units as dirty. A gap before `offset` gets zeros."""
        if not data:
            return
        current = self.current
        length = len(current)
        if length < offset:
            for number in range(length // UNIT, offset // UNIT + 1):
                self.dirty[number] = None
            current += bytes(offset - length)
        end = offset + len(data)
        current[offset:end] = data
        dirty = self.dirty
        for number in range(offset // UNIT, (end + UNIT - 1) // UNIT):
            dirty[number] = None

    def persist(self, number: int, remember: bool) -> None:
        """Make one unit durable, and the size that it needs."""
        begin = number * UNIT
        data = self.current[begin : begin + UNIT]
        durable = self.durable
        if begin + len(data) > len(durable):
            durable += bytes(begin + len(data) - len(durable))
        if remember and durable[begin : begin + UNIT] != data:
            self.older[number] = bytes(durable[begin : begin + UNIT])
        durable[begin : begin + len(data)] = data

    def sync(self, remember: bool) -> None:
        length = len(self.current)
        if len(self.durable) > length:
            del self.durable[length:]
        elif len(self.durable) < length:
            self.durable += bytes(length - len(self.durable))
        for number in self.dirty:
            self.persist(number, remember)
        self.dirty.clear()


class _Change:
    """A directory change that is not durable yet: a creation (no source), a removal (no target) or a rename."""

    __slots__ = ("directory", "inode", "source", "target")

    def __init__(self, source: str | None, target: str | None, directory: str, inode: Inode | None = None) -> None:
        self.source = source
        self.target = target
        self.directory = directory
        self.inode = inode

    def apply(self, names: dict[str, Inode]) -> None:
        inode = self.inode if self.source is None else names.pop(self.source, None)
        if inode is not None and self.target is not None:
            names[self.target] = inode


class SimulatedDisk:
    """Fulfils `storage.disk.Disk` for one node. `sector`: 512 or 4096."""

    def __init__(self, draw: Random, sector: int = UNIT) -> None:
        self.random = draw
        self.sector = sector
        self.remember = False
        self.was_put_back = False  # since the last start
        self.capacity: int | None = None
        self.crash_after: int | None = None
        self.on_change: Callable[[str, str], None] | None = None  # told of each changing call and its path, before it
        self.errors = 0  # raised so far
        self.current: dict[str, Inode] = {}
        self.durable: dict[str, Inode] = {}
        self.directories: dict[str, None] = {"/": None}
        self.pending: list[_Change] = []
        self._faults: list[tuple[str, int]] = []
        self._misreads: dict[str, int] = {}
        self._handles: dict[int, tuple[Inode, str]] = {}
        self._locks: dict[int, str] = {}
        self._next_handle = 3

    def paths(self, suffix: str) -> list[str]:
        return sorted(path for path in self.current if path.endswith(suffix))

    def copy(self, draw: Random) -> SimulatedDisk:
        """Return a disk with the same synced and unsynced content, and without a process or arranged faults."""
        twin = SimulatedDisk(draw, self.sector)
        created = [change.inode for change in self.pending if change.inode is not None]
        originals = dict.fromkeys((*self.current.values(), *self.durable.values(), *created))
        inodes = {inode: inode.copy() for inode in originals}
        twin.current = {path: inodes[inode] for path, inode in self.current.items()}
        twin.durable = {path: inodes[inode] for path, inode in self.durable.items()}
        twin.directories = dict(self.directories)
        for change in self.pending:
            inode = None if change.inode is None else inodes[change.inode]
            twin.pending.append(_Change(change.source, change.target, change.directory, inode))
        return twin

    def flush(self, suffix: str) -> None:
        """Write the content of these files back, as the kernel does by itself after a while."""
        for path in self.paths(suffix):
            self.current[path].sync(False)

    @property
    def has_latent_harm(self) -> bool:
        """Whether a start may yet find damage that an earlier one had no need to read."""
        return bool(self._misreads) or any(self.current[path].is_harmed for path in self.paths(".ckpt"))

    # -- faults -------------------------------------------------------------------------------------------------------

    def fail(self, operation: str, code: int) -> None:
        """Make the next call of `operation` fail once, with the errno `code`."""
        self._faults.append((operation, code))

    def misread(self, path: str, offset: int) -> None:
        """Make the next read at `offset` return bytes from another place in the file."""
        self._misreads[path] = offset // UNIT * UNIT

    def recover_from_faults(self) -> None:
        """Cancel all faults that were arranged for the future."""
        self._faults.clear()
        self._misreads.clear()
        self.capacity = None
        self.crash_after = None

    def kill(self) -> None:
        """End the process that uses the disk: close its handles and locks, but keep the page cache."""
        self._handles.clear()
        self._locks.clear()
        self.crash_after = None

    def lose_cache(self, keep: str) -> None:
        """Lose unsynced changes. `keep`: "nothing", "all", or a "random" part of the sectors and names."""
        draw = self.random
        names = {"nothing": 0, "all": len(self.pending), "random": draw.randint(0, len(self.pending))}[keep]
        for change in self.pending[:names]:
            change.apply(self.durable)
        self.pending.clear()
        seen: list[Inode] = []
        for path in sorted(self.durable):
            seen.append(self.durable[path])
        units = self.sector // UNIT
        for inode in seen:
            if inode.dirty:
                kept: dict[int, bool] = {}
                share = draw.choice((0.0, 0.5, 0.5, 0.8, 1.0, 1.0))  # files are written back independently
                for number in sorted(inode.dirty):
                    group = number // units
                    if group not in kept:
                        kept[group] = keep == "all" or (keep == "random" and draw.random() < share)
                    if kept[group]:
                        inode.persist(number, False)
                inode.dirty.clear()
            inode.current = bytearray(inode.durable)
        self.current = dict(self.durable)
        self.kill()

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.kill()
        self.current, self.durable = {}, {}
        self.pending.clear()
        self.directories = {"/": None}

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Flip a bit permanently, both in the page cache and on the disk."""
        inode = self.current[path]
        inode.is_harmed = True
        for data in (inode.current, inode.durable):
            if offset < len(data):
                data[offset] ^= 1 << bit

    def cut(self, path: str, size: int) -> None:
        """Lose the end of a file, both from the page cache and from the disk."""
        inode = self.current[path]
        inode.is_harmed = True
        del inode.current[size:], inode.durable[size:]
        inode.dirty = {number: None for number in inode.dirty if number * UNIT < size}

    def put_back(self, copy: SimulatedDisk, directory: Path) -> None:
        """Replace a directory by the one in `copy`. Everything is synced, but for the copy's unsynced log."""
        prefix, self.was_put_back = f"{directory}/", True
        self.current = {path: inode for path, inode in self.current.items() if not path.startswith(prefix)}
        self.current |= {path: inode.copy() for path, inode in copy.current.items() if path.startswith(prefix)}
        self.durable, self.pending = dict(self.current), []
        for path, inode in self.current.items():
            if not path.endswith(".wal"):
                inode.durable, inode.dirty = inode.current.copy(), {}

    def unpack(self, copy: SimulatedDisk, part: str) -> None:
        """Put the files of `copy` whose paths contain `part` over those that are here, as `tar x` does."""
        for path in copy.paths(""):
            if part in path:
                self._persist_names(path.rsplit("/", 1)[0])
                inode = self.current[path] = self.durable[path] = copy.current[path].copy()
                inode.durable, inode.dirty, inode.number = inode.current.copy(), {}, inode.number + 1

    def lose(self, path: str) -> None:
        """Remove a file, both from the page cache and from the disk."""
        self._persist_names(path.rsplit("/", 1)[0])
        del self.current[path]
        self.durable.pop(path, None)

    def regress(self, path: str, number: int) -> bool:
        """Undo a write that was reported as durable, so that unit `number` of the file has its earlier content."""
        inode = self.current[path]
        older = inode.older.pop(number, None)
        if older is None or number in inode.dirty:
            return False
        begin = number * UNIT
        for data in (inode.current, inode.durable):
            data[begin : begin + len(older)] = older
        return True

    # -- the Disk protocol --------------------------------------------------------------------------------------------

    def open(self, path: Path, *, create: bool = False, read_only: bool = False) -> int:
        name = str(path)
        inode = self.current.get(name)
        if inode is None:
            directory = str(path.parent)
            if not create or directory not in self.directories:
                raise FileNotFoundError(errno.ENOENT, "no such file or directory", name)
            self._change("create", name)
            inode = self.current[name] = Inode()
            self.pending.append(_Change(None, name, directory, inode))
        self._next_handle += 1
        self._handles[self._next_handle] = (inode, name)
        return self._next_handle

    def close(self, handle: int) -> None:
        self._locks.pop(handle, None)
        self._handles.pop(handle, None)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        inode, name = self._handles[handle]
        if self._faults:
            self._maybe_fail("pread", name)
        if self._misreads and offset <= self._misreads.get(name, -1) <= offset + size - UNIT:
            return self._elsewhere(inode, size, offset, self._misreads.pop(name) - offset)
        return bytes(inode.current[offset : offset + size])

    def _elsewhere(self, inode: Inode, size: int, offset: int, place: int) -> bytes:
        """Return the bytes of a read, with the unit at `place` taken from a random place in the file."""
        data = inode.current[offset : offset + size]
        other = self.random.randrange(len(inode.current) // UNIT) * UNIT
        data[place : place + UNIT] = inode.current[other : other + UNIT]
        return bytes(data)

    def pwritev(self, handle: int, buffers: Sequence[Buffer], offset: int) -> None:
        inode, name = self._handles[handle]
        data = b"".join(buffers)
        self._change("pwritev", name, inode, data, offset)
        if self.capacity is not None:
            used = sum(len(self.current[path].current) for path in self.current)
            room = max(self.capacity - used + max(len(inode.current) - offset, 0), 0)
            if len(data) > room:
                inode.store(data[:room], offset)
                self.errors += 1
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), name)
        inode.store(data, offset)

    def fdatasync(self, handle: int) -> None:
        inode, name = self._handles[handle]
        try:
            self._change("fdatasync", name)
        except OSError:
            inode.dirty.clear()
            raise
        inode.sync(self.remember)

    def size(self, handle: int) -> int:
        return len(self._handles[handle][0].current)

    def truncate(self, handle: int, size: int) -> None:
        inode, name = self._handles[handle]
        self._change("truncate", name)
        length = len(inode.current)
        if size > length:
            inode.current += bytes(size - length)
        else:
            del inode.current[size:]
        for number in range(min(size, length) // UNIT, max(size, length) // UNIT + 1):
            inode.dirty[number] = None

    def read(self, path: Path) -> bytes:
        name = str(path)
        inode = self.current.get(name)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        if self._faults:
            self._maybe_fail("pread", name)
        return bytes(inode.current)

    def exists(self, path: Path) -> bool:
        name = str(path)
        return name in self.current or name in self.directories

    def inode(self, path: Path) -> int:
        return self.current[str(path)].number

    def listdir(self, directory: Path) -> list[str]:
        name = str(directory)
        if name not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", name)
        prefix = name.rstrip("/") + "/"
        names = [path[len(prefix) :] for path in (*self.current, *self.directories) if path.startswith(prefix)]
        return sorted(entry for entry in names if entry and "/" not in entry)

    def make_directory(self, directory: Path) -> None:
        """Create a directory, durable at once. Losing an empty one would equal a wiped disk, a separate fault."""
        for path in (directory, *directory.parents):
            self.directories[str(path)] = None

    def rename(self, source: Path, target: Path) -> None:
        self._change("rename", str(source))
        if str(source) not in self.current:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(source))
        self._later(_Change(str(source), str(target), str(target.parent)))

    def link(self, source: Path, target: Path) -> None:
        self._change("link", str(source))
        if str(target) in self.current:
            raise FileExistsError(errno.EEXIST, "file exists", str(target))
        self._later(_Change(None, str(target), str(target.parent), self.current[str(source)]))

    def unlink(self, path: Path) -> None:
        self._change("unlink", str(path))
        if str(path) not in self.current:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(path))
        self._later(_Change(str(path), None, str(path.parent)))

    def fsync_directory(self, directory: Path) -> None:
        name = str(directory)
        self._change("fsync_directory", name)
        self._persist_names(name)

    def _persist_names(self, name: str) -> None:
        for change in self.pending:
            if change.directory == name:
                change.apply(self.durable)
        self.pending = [change for change in self.pending if change.directory != name]

    def free_bytes(self, directory: Path) -> int:
        return 1 << 40

    def lock(self, path: Path) -> int:
        name = str(path)
        if name in self._locks.values():
            raise Conflict(f"{path.parent}: another process is using this data directory; stop it first")
        handle = self.open(path, create=True)
        self._locks[handle] = name
        return handle

    # -- inside -------------------------------------------------------------------------------------------------------

    def _later(self, change: _Change) -> None:
        """Apply a directory change to the page cache now; it becomes durable later, at `fsync_directory`."""
        change.apply(self.current)
        self.pending.append(change)

    def _change(
        self, operation: str, name: str, inode: Inode | None = None, data: bytes = b"", offset: int = 0
    ) -> None:
        """Apply the arranged crash or failure to a call that changes the disk."""
        if self.on_change is not None:
            self.on_change(operation, name)
        if self.crash_after is not None:
            self.crash_after -= 1
            if self.crash_after <= 0:
                self.crash_after = None
                if inode is not None and data:
                    inode.store(data[: self._cut(offset, len(data))], offset)
                raise Crashed(f"in {operation} {name}")
        if self._faults:
            self._maybe_fail(operation, name)

    def _cut(self, offset: int, size: int) -> int:
        """Draw how many bytes of a write reach the page cache if the process is killed in it: whole pages."""
        pages = (offset + size) // PAGE - offset // PAGE + 1
        page = offset // PAGE + self.random.randrange(pages + 1)
        return min(max(page * PAGE - offset, 0), size)

    def _maybe_fail(self, operation: str, name: str) -> None:
        for position, (wanted, code) in enumerate(self._faults):
            if wanted == operation:
                del self._faults[position]
                self.errors += 1
                raise OSError(code, os.strerror(code), name)
