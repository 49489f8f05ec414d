"""Values on their way through the shuffle, and the groups that a reducer receives.

A *packed* value is a small number, None or a string as it is, and anything else as its pickle. Packing takes a snapshot
of a mutable value, and gives every value a known size. Since `bytes` values are pickled too, all `bytes` are pickles.
"""

from __future__ import annotations

import pickle
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, pairwise
from operator import eq, index, length_hint
from pathlib import Path
from random import Random
from typing import Any, Final, Self

from zcluster.mapreduce import files
from zcluster.mapreduce.changes import is_changed
from zcluster.mapreduce.codec import Codec
from zcluster.mapreduce.files import Extent

VALUE_BYTES: Final = 64
"""The memory of a packed value in a list, without its `len`."""
SMALL_BITS: Final = 128
SMALL_TYPES: Final = frozenset((float, bool, type(None)))
SAMPLE_VALUES_MAX: Final = 128
"""This many stored values are watched for changes, or a quarter of a block if fewer, and as many ends of blocks."""
SAMPLE_BYTES_MAX: Final = 8 << 20
"""Bounds the watched values together. A large value has a block of its own, and so is the end of a block."""


def pack(value: Any, codec: Codec) -> Any:
    """Return a small number or a string as it is, and any other value pickled.

    Raises:
        Unpicklable: The value cannot be pickled.
    """
    kind = type(value)
    if (kind is int and value.bit_length() <= SMALL_BITS) or kind is str or kind in SMALL_TYPES:
        return value
    return codec.dumps(value)


def unpack(values: list[Any]) -> list[Any]:
    """Return the original values. That is the same list if it has no pickles."""
    for value in values:
        if type(value) is bytes:
            return [pickle.loads(value) if type(value) is bytes else value for value in values]
    return values


def cut(values: list[Any]) -> Iterator[tuple[int, list[Any]]]:
    """Cut packed values into lists of about one block, and yield each with its size."""
    count_max = files.BLOCK_BYTES // VALUE_BYTES  # the sizes of all values at once could take more memory than they do
    for start in range(0, len(values), count_max):
        some = values[start : start + count_max]
        yield from files.cut_into_blocks(some, [VALUE_BYTES + length for length in map(length_hint, some)])


class StoredValues(Sequence[Any]):
    """The values of a key that has too many for memory: a read-only sequence in a file, which pickles as a list.

    Each reading loads new copies. To notice a change that is lost in this way, the sequence keeps a sample of the
    values that it has given out, and compares each with the next copy for its position. One pass compares nothing.

    Attributes:
        has_lost_change: a value was changed, and a later reading has given it as it was stored.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / files.unique_name("values")
        self._file = files.create(self._path)
        self._counts = [0]  # of the values before each block, and then of all
        self._offsets = [0]
        self._cached: tuple[int, list[Any]] = (0, [])  # the position of a block's first value, and the block
        self._given: dict[int, Any] = {}  # by position
        self.has_lost_change = False

    def move_in(self, packed: list[Any]) -> Self:
        """Append packed values, and empty their list."""
        for _, values in cut(packed):
            files.write_block(self._file, pickle.dumps(values, 5))
            self._counts.append(self._counts[-1] + len(values))
            self._offsets.append(self._file.tell())
        self._file.flush()
        packed.clear()
        return self

    def remove_file(self) -> None:
        self._path.unlink(missing_ok=True)
        self._file.raw.close()

    def _block(self, number: int) -> list[Any]:
        (data,) = Extent(str(self._path), self._offsets[number], self._offsets[number + 1]).blocks()
        return unpack(pickle.loads(data))

    @cached_property
    def _sample(self) -> set[int]:
        """The positions to watch: both ends, and random ones, which no period of the data can evade.

        A reducer that goes by index loses its changes only between blocks, so the last values of blocks are added.
        """
        count = min(SAMPLE_VALUES_MAX, len(self), len(self) * files.BLOCK_BYTES // (4 * self._offsets[-1]))
        chooser = Random(0)
        block_ends = [end - 1 for end in self._counts[1:]]
        chosen = {
            0,
            block_ends[0],
            block_ends[-1],
            *chooser.sample(range(len(self)), count),
            *chooser.sample(block_ends, min(count, len(block_ends))),
        }
        return set(self._fitting(sorted(chosen)))

    def _fitting(self, positions: Iterable[int]) -> Iterator[int]:
        """Yield the positions whose values fit into SAMPLE_BYTES_MAX, judging by the mean size in their blocks."""
        room = SAMPLE_BYTES_MAX
        for position in positions:
            end = bisect_right(self._counts, position)
            size = (self._offsets[end] - self._offsets[end - 1]) // (self._counts[end] - self._counts[end - 1])
            if size <= room:
                room -= size
                yield position

    def _watch(self, position: int, value: Any) -> None:
        """Note that a value of the sample is being given out."""
        earlier = self._given.get(position, value)
        self._given[position] = value
        if earlier is not value and not self.has_lost_change:
            self.has_lost_change = is_changed(earlier, value)

    def _pieces(self) -> Iterator[list[Any]]:
        """Yield all values in lists. Each value of the sample begins a list, so it is watched only when it is read."""
        sample = sorted(self._sample)
        for number, (first, end) in enumerate(pairwise(self._counts)):
            block = self._block(number)
            start = 0
            for position in sample[bisect_left(sample, first) : bisect_left(sample, end)]:
                yield block[start : position - first]
                start = position - first
                self._watch(position, block[start])
            del block[:start]
            yield block
            del block  # before the next one is loaded

    def __len__(self) -> int:
        return self._counts[-1]

    def __iter__(self) -> Iterator[Any]:
        # With a generator in it, the iterator cannot be pickled as a result, which would outlive the file.
        return chain.from_iterable(self._pieces())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | StoredValues) and len(self) == len(other) and all(map(eq, self, other))

    __hash__ = None  # type: ignore[assignment]

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [self[each] for each in range(len(self))[position]]
        position = index(position)
        if position < 0:
            position = range(len(self))[position]
        first, block = self._cached
        if not first <= position < first + len(block):
            number = bisect_right(self._counts, range(len(self))[position]) - 1
            first, block = self._cached = self._counts[number], self._block(number)
        value = block[position - first]
        if position in self._sample:
            self._watch(position, value)
        return value

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (), None, iter(self)

    def __repr__(self) -> str:
        return f"<{len(self):,} values on disk>"
