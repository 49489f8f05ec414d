"""Record a workload, then enumerate every disk state that a crash during it can leave behind.

    workload ──> RecordingDisk ──> trace of operations ──> crash_states ──> Image ──> RecordingDisk(image) ──> recovery

A disk promises two things: `Sync` makes a file's bytes durable, `SyncDirectory` a directory's names. Everything after
the last such promise is *pending* and may have reached the platter or not, in any combination:

    bytes    of a pending write none, all, or some blocks of 512 B or 4 KiB (a block is never torn); the file may have
             grown without the bytes, then there are zeros
    names    a pending creation, rename or removal happened as a whole or not at all, independently of all others,
             even of an earlier one in the same directory: weaker than what journaling file systems do
    order    is not kept: a later write may be there without an earlier one

For each prefix of the trace `crash_states` gives every subset of the pending operations up to a bound, beyond it a
choice (all but one, only one, prefixes, seeded samples), and pending writes torn at every block.

Nothing here knows what the files mean; what must hold after recovery is the caller's to say. The method is that of
Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014), with one difference: the states come from a model
of the disk that is weaker than any file system, not from a model of each.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from tests.crash.recording_disk import (
    DIRECTORY,
    Change,
    Image,
    Operation,
    RecordingDisk,
    Sync,
    SyncDirectory,
    Truncate,
    Write,
    apply_name,
    image_of,
    resize,
    store,
)

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """How much of the space of states is walked through at each prefix.

    subset_max: of up to so many pending operations, or blocks of one write, all subsets. samples: seeded random
    mixtures of dropped, whole and torn operations. blocks_max: of a larger write, so many blocks are tried one by one
    (evenly spread). block_bytes: the sizes of an untearable block. seed: of the samples.
    """

    subset_max: int = 5
    samples: int = 4
    blocks_max: int = 8
    block_bytes: tuple[int, ...] = (SECTOR_BYTES, PAGE_BYTES)
    seed: int = 0


class Survivor(msgspec.Struct, frozen=True):
    """A pending operation that happened, in whole or in part. parts: of a write, the (begin, end) in its data that
    reached the disk; None: all. The file has its new size in any case."""

    change: Change
    parts: tuple[tuple[int, int], ...] | None = None


def crash_states(
    trace: Sequence[Operation], image: Image, bounds: Bounds, every: int = 1
) -> Iterator[tuple[int, Image]]:
    """(n, disk) for each state that a crash after the first n operations may leave, for n from 0 to all.

    Args:
        image: what the trace began with, all of it durable.
        every: only the first of so many states, evenly spread.
    The same image may come several times, for one n or for several: what must hold of it depends on n.
    """
    yield 0, image
    for count, platter, survivors in itertools.islice(_crashes(trace, image, bounds), 0, None, every):
        yield count, platter.with_survivors(survivors)


def count_crash_states(trace: Sequence[Operation], image: Image, bounds: Bounds) -> int:
    """How many `crash_states` there are, without making them."""
    return 1 + sum(1 for _ in _crashes(trace, image, bounds))


def _crashes(
    trace: Sequence[Operation], image: Image, bounds: Bounds
) -> Iterator[tuple[int, _Platter, Sequence[Survivor]]]:
    platter = _Platter(image)
    rng = random.Random(bounds.seed)
    for count, operation in enumerate(trace, 1):
        platter.take(operation)
        for survivors in _choices(platter.pending, bounds, rng):
            yield count, platter, survivors


def durable(disk: RecordingDisk) -> Image:
    """The disk after a power cut that nothing pending survives."""
    platter = _Platter(disk.image)
    for operation in disk.trace:
        platter.take(operation)
    return platter.with_survivors(())


class _Platter:
    """What is durable after a prefix of the trace, and what is pending, in order."""

    def __init__(self, image: Image) -> None:
        self._bytes: dict[int, bytes] = {}
        self._names: dict[Path, int] = dict.fromkeys(image.directories, DIRECTORY)
        self._image = image
        """The durable state. Most crash states differ from it in only one or two files."""
        self.pending: list[Change] = []
        for inode, (path, data) in enumerate(sorted(image.files.items()), 1):  # as RecordingDisk counts
            self._bytes[inode] = data
            self._names[path] = inode

    def take(self, operation: Operation) -> None:
        if isinstance(operation, Sync):
            self._settle(lambda change: isinstance(change, Write | Truncate) and change.inode == operation.inode)
        elif isinstance(operation, SyncDirectory):
            self._settle(lambda c: not isinstance(c, Write | Truncate) and c.path.parent == operation.path)
        else:
            self.pending.append(operation)

    def _settle(self, durable: Callable[[Change], bool]) -> None:
        done = [change for change in self.pending if durable(change)]
        self.pending = [change for change in self.pending if not durable(change)]
        for change in done:
            if not isinstance(change, Write | Truncate):
                apply_name(self._names, change)
        self._bytes |= self._written(map(Survivor, done))
        self._image = image_of(self._names, self._bytes)

    def with_survivors(self, survivors: Sequence[Survivor]) -> Image:
        written = self._written(survivors)
        renamed = [s.change for s in survivors if not isinstance(s.change, Write | Truncate)]
        if renamed:
            names = dict(self._names)
            for change in renamed:
                apply_name(names, change)
            return image_of(names, self._bytes | written)
        files = dict(self._image.files)
        for path, inode in self._names.items():
            if inode in written and path in files:
                files[path] = written[inode]
        return Image(files, self._image.directories)

    def _written(self, survivors: Iterable[Survivor]) -> dict[int, bytes]:
        """The new bytes of the files that are written to."""
        touched: dict[int, bytearray] = {}
        for survivor in survivors:
            change = survivor.change
            if isinstance(change, Write | Truncate):
                data = touched.get(change.inode)
                if data is None:
                    data = touched[change.inode] = bytearray(self._bytes.get(change.inode, b""))
                if isinstance(change, Truncate):
                    resize(data, change.size)
                else:
                    store(data, change, survivor.parts)
        return {inode: bytes(data) for inode, data in touched.items()}


def _choices(pending: Sequence[Change], bounds: Bounds, rng: random.Random) -> Iterator[list[Survivor]]:
    whole = [Survivor(change) for change in pending]
    if len(pending) <= bounds.subset_max:
        for mask in itertools.product((False, True), repeat=len(pending)):
            yield list(itertools.compress(whole, mask))
    else:
        for at in range(len(pending)):
            yield whole[:at]
            yield whole[:at] + whole[at + 1 :]
            yield [whole[at]]
        yield whole
    for at, change in enumerate(pending):
        if isinstance(change, Write):
            for parts in _tears(change, bounds):
                yield [*whole[:at], Survivor(change, parts), *whole[at + 1 :]]
                yield [*(s for s in whole if not isinstance(s.change, Write)), Survivor(change, parts)]
    if len(pending) > 1:
        for _ in range(bounds.samples):
            yield [survivor for change in pending for survivor in _at_random(change, bounds, rng)]


def _at_random(change: Change, bounds: Bounds, rng: random.Random) -> list[Survivor]:
    fate = rng.randrange(3)
    if fate == 0:
        return []
    if fate == 1 or not isinstance(change, Write):
        return [Survivor(change)]
    blocks = _blocks(change, rng.choice(bounds.block_bytes))
    return [Survivor(change, tuple(block for block in blocks if rng.random() < 0.5))]


def _tears(write: Write, bounds: Bounds) -> Iterator[tuple[tuple[int, int], ...]]:
    """Parts of a torn write: every subset of few blocks; of many, none (but the size), those up to one or from one on,
    all but one, one alone."""
    for size in bounds.block_bytes:
        blocks = _blocks(write, size)
        if len(blocks) <= bounds.subset_max:
            for mask in itertools.product((False, True), repeat=len(blocks)):
                yield tuple(itertools.compress(blocks, mask))
            continue
        yield ()
        for at in range(0, len(blocks), -(-len(blocks) // bounds.blocks_max)):
            yield tuple(blocks[:at])
            yield tuple(blocks[at:])
            yield (*blocks[:at], *blocks[at + 1 :])
            yield (blocks[at],)


def _blocks(write: Write, size: int) -> list[tuple[int, int]]:
    """The write cut where the disk's blocks of `size` bytes begin, as (begin, end) in its data."""
    end = len(write.data)
    cuts = [0, *range(size - write.offset % size, end, size), end]
    return list(itertools.pairwise(cuts))
