"""Values on their way through the shuffle, and the groups that a reducer receives.

A *packed* value is a small number, None or a string as it is, and anything else as its pickle. Packing takes a snapshot
of a mutable value, and gives every value a known size. Since `bytes` values are pickled too, all `bytes` are pickles.
"""

import pickle
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import eq, index, length_hint
from pathlib import Path
from typing import Any, Final, NoReturn, Self

from zcluster.errors import NotSupported
from zcluster.mapreduce import files
from zcluster.mapreduce.changes import LoadedValues
from zcluster.mapreduce.codec import Codec

VALUE_BYTES: Final = 64
"""The memory of a packed value in a list, without its `len`."""
SMALL_BITS: Final = 128
SMALL_TYPES: Final = frozenset((float, bool, type(None)))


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

    A value stays the same object while the reducer holds it. Any other is loaded again for each reading, which raises
    NotSupported if that would undo a change.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / files.unique_name("values")
        self._file = files.create(self._path)
        self._counts = [0]  # of the values before each block, and then of all
        self._offsets = [0]
        self._cached: tuple[int, list[Any]] = (0, [])  # the position of a block's first value, and the block
        self._loaded: dict[int, LoadedValues] = {}  # by block
        self._changed: set[int] = set()  # the blocks of which a changed value was released
        self._room = 0  # the bytes to load before the next release

    def __getattr__(self, name: str) -> NoReturn:
        advice = "; begin the reducer with `values = list(values)`" if hasattr(list, name) else ""
        raise AttributeError(f"the values of a key that is too large for memory have no attribute {name!r}{advice}")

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

    def _packed(self, number: int) -> list[Any]:
        data = files.read_back(self._file, self._offsets[number], self._offsets[number + 1])
        packed: list[Any] = pickle.loads(data)
        return packed

    def _block(self, number: int) -> list[Any]:
        """Return the values of a block, after releasing those that the reducer has let go."""
        if number in self._loaded:
            self._release(number)
        if number in self._changed:
            raise NotSupported(
                "the reducer has changed values, and then read them again or returned them. This key has so many "
                "values that each reading loads them from disk, so the changes would be lost. Reading can change a "
                "value too, as with a defaultdict. Begin the reducer with `values = list(values)`, or do all its work "
                "in one pass"
            )
        if self._room <= 0:
            # The first block stays until it is read again. It shows changes through parts that outlive their values.
            for each in list(self._loaded)[1:]:
                self._release(each)
            # The more the reducer holds, the rarer the releases, so that their time stays linear.
            self._room = sum(loaded.size for loaded in list(self._loaded.values())[1:])
        self._room -= self._offsets[number + 1] - self._offsets[number]
        packed = self._packed(number)
        if bytes not in set(map(type, packed)):
            return packed
        return self._loaded.setdefault(number, LoadedValues()).unpack(packed)

    def _release(self, number: int) -> None:
        loaded = self._loaded[number]
        if loaded.release(lambda: self._packed(number)):
            self._changed.add(number)
        if number in self._changed or not loaded.size:
            del self._loaded[number]

    def __len__(self) -> int:
        return self._counts[-1]

    def __iter__(self) -> Iterator[Any]:
        # With a generator in it, the iterator cannot be pickled as a result, which would outlive the file.
        return chain.from_iterable(self._block(number) for number in range(len(self._counts) - 1))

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
        return block[position - first]

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (), None, iter(self)

    def __repr__(self) -> str:
        return f"<{len(self):,} values on disk>"
