"""The simulator's disk, with the probes that storage tests need: a log of calls, an observer, and precise damage."""

from __future__ import annotations

import copy
import errno
from collections.abc import Callable
from pathlib import Path
from random import Random

from zcluster.sim.world.disk import Inode, SimulatedDisk


class FaultyDisk(SimulatedDisk):
    """A `SimulatedDisk` on which an interrupted write may end at any byte, not only at a page boundary.

    Attributes:
        log: one "operation file" entry for each call that changes the disk.
        observer: gets a copy of the disk in the middle of each such call, on which it may cut the power.
    """

    def __init__(self, seed: int = 0) -> None:
        super().__init__(Random(seed))
        self.log: list[str] = []
        self.observer: Callable[[FaultyDisk], None] | None = None

    @property
    def operations(self) -> int:
        return len(self.log)

    @property
    def handles(self) -> list[int]:
        return list(self._handles)

    def fail(self, operation: str, code: int = errno.EIO) -> None:
        super().fail(operation, code)

    def refuse(self, method: str, code: int = errno.EIO) -> None:
        """Make every further call of a method fail. Unlike `fail`, this also serves calls that change nothing."""

        def refused(*arguments, **options):
            raise OSError(code, "refused")

        setattr(self, method, refused)

    def kill(self) -> None:
        super().kill()
        self._faults.clear()

    def power_cut(self, keep: str = "nothing") -> None:
        self.lose_cache(keep)

    def flip(self, path: Path | str, offset: int, bit: int = 0) -> None:
        super().flip(str(path), offset, bit)

    def overwrite(self, path: Path, offset: int, data: bytes) -> None:
        """Damage a file, in the page cache and on the platter."""
        inode = self.current[str(path)]
        for view in (inode.current, inode.durable):
            view[offset : offset + len(data)] = data

    def cut(self, path: Path, size: int) -> None:
        """Shorten a file, in the page cache and on the platter."""
        inode = self.current[str(path)]
        del inode.current[size:]
        del inode.durable[size:]
        inode.dirty.clear()

    def copy(self) -> FaultyDisk:
        """Return an independent disk with the same synced and unsynced contents, and no open files."""
        twin = FaultyDisk(self.random.randrange(1 << 30))
        twin.directories, twin.capacity = dict(self.directories), self.capacity
        originals = {*self.current.values(), *self.durable.values(), *(change.inode for change in self.pending)}
        inodes = {inode: inode and copy_inode(inode) for inode in originals}
        twin.current = {name: inodes[inode] for name, inode in self.current.items()}
        twin.durable = {name: inodes[inode] for name, inode in self.durable.items()}
        twin.pending = [copy.copy(change) for change in self.pending]
        for change in twin.pending:
            change.inode = inodes[change.inode]
        return twin

    def close(self, handle: int) -> None:
        assert handle in self._handles, "a file was closed twice"
        super().close(handle)

    def _change(self, operation, name, inode=None, data=b"", offset=0):
        self.log.append(f"{operation} {name.rpartition('/')[2]}")
        if self.observer is not None:
            twin = self.copy()
            if data and name in twin.current:
                twin.current[name].store(data[: self._cut(offset, len(data))], offset)
            self.observer(twin)
        super()._change(operation, name, inode, data, offset)

    def _cut(self, offset: int, size: int) -> int:
        return self.random.randint(0, size)


def copy_inode(inode: Inode) -> Inode:
    twin = Inode()
    twin.current, twin.durable, twin.dirty = inode.current.copy(), inode.durable.copy(), inode.dirty.copy()
    return twin
