"""The job of `client.map_reduce`, whose steps call Python functions.

A record of its shuffle is (encoded key, size in memory, key, packed values). It is a plain tuple, which pickles several
times faster than a named one. A key with many values has several records.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter, length_hint
from types import GeneratorType
from typing import Any, BinaryIO, Final, NamedTuple

from zcluster.errors import WrongType
from zcluster.mapreduce import files, job
from zcluster.mapreduce.batches import Batch, short_repr
from zcluster.mapreduce.files import Extent
from zcluster.mapreduce.groups import SMALL_INT, SMALL_TYPES, VALUE_BYTES, StoredValues, cut, pack, unpack
from zcluster.mapreduce.job import Job, Task
from zcluster.mapreduce.keys import encode_key
from zcluster.mapreduce.shuffle import Records, partition_of
from zcluster.mapreduce.text import format_line

KEY_BYTES: Final = 320
"""The memory of a key with its record and its list, without what grows with the key's length."""
STRING_KEY_WEIGHT: Final = 2
COMPOSITE_KEY_WEIGHT: Final = 8
"""Bytes of memory for each byte of an encoded key. The parts of a tuple are objects of their own."""
REFERENCE_BYTES: Final = 9
"""The memory of a list's entry, with the list's spare room."""
GROUP_BYTES_MAX: Final = 16 << 20
"""A key whose values take more memory than this gets them as `StoredValues`."""

Mapper = Callable[[Any], Iterable[tuple[Any, Any]]]
Reducer = Callable[[Any, Any], Any]


class Mapped(NamedTuple):
    """The value of a map task."""

    size: int
    seconds: float


class Reduced(NamedTuple):
    """The value of a reduce task. Each block of its `results` is a list of keys and a list of packed values."""

    partition: int
    keys: int
    results: Extent


class FunctionJob(Job):
    sort_key = itemgetter(0)
    record_size = itemgetter(1)  # type: ignore[assignment]

    def __init__(self, mapper: Mapper, reducer: Reducer, combine: Reducer | None) -> None:
        self.mapper = mapper
        self.reducer = reducer
        self.combine = combine

    def map(self, split: Any, task: Task) -> Mapped:
        began = time.monotonic()
        buffer = _MapBuffer(self, task)
        if isinstance(split, Batch):
            buffer.map_items(split.items, split.locate)
        else:
            for block in split.blocks():
                task.check()
                buffer.map_items(block.lines, block.locate)
        buffer.combine()
        buffer.spill()
        return Mapped(split.size, time.monotonic() - began)

    def reduce(self, batches: Iterator[Records], task: Task) -> Reduced:
        path, file = task.create(task.layout.results, "result")
        results = _ResultWriter(task, file)
        reducer = self.reducer
        for encoded, key, values in _groups(batches, task):
            try:
                results.add(key, len(encoded), reducer(key, values))
            except Exception as error:
                error.add_note(f"while reducing the key {short_repr(key)}")
                raise
        results.flush()
        return Reduced(task.number, results.keys_written, Extent(str(path), 0, file.tell()))


class _MapBuffer:
    """The packed values of a map task by key, until they are spilled."""

    def __init__(self, functions: FunctionJob, task: Task) -> None:
        self._mapper = functions.mapper
        self._combine = functions.combine
        self._task = task
        self._groups: dict[Any, list[Any]] = {}
        self._encoded_keys: list[bytes] = []  # in the order of `_groups`
        self._room = job.BUFFER_BYTES
        self._has_sized_values = False
        self._key_weight = STRING_KEY_WEIGHT

    def map_items(self, items: list[Any], locate: Callable[[int], str]) -> None:
        """Call the mapper for each item. This is the hot loop, so `pack` is written out here."""
        mapper, groups, room, dumps = self._mapper, self._groups, self._room, self._task.codec.dumps
        find, add_encoded = groups.get, self._encoded_keys.append
        last_small = None
        position = 0
        try:
            for position, item in enumerate(items):  # noqa: B007
                pairs = mapper(item)
                if type(pairs) is not GeneratorType and type(pairs) is not list:
                    _check_pairs(pairs)
                for pair in pairs:
                    if type(pair) is not tuple or len(pair) != 2:
                        _check_pair(pair)
                    key, value = pair
                    if value is not last_small:  # often every value is the same 1
                        kind = type(value)
                        if (kind is int and -SMALL_INT < value < SMALL_INT) or kind in SMALL_TYPES:
                            last_small = value
                            room -= VALUE_BYTES
                        else:
                            if kind is not str:
                                value = dumps(value)
                            room -= VALUE_BYTES + len(value)
                            self._has_sized_values = True
                    try:
                        values = find(key)
                    except TypeError:  # not hashable
                        encode_key(key)
                        raise
                    if values is None:
                        encoded = encode_key(key)
                        add_encoded(encoded)
                        groups[key] = [value]
                        if type(key) is not str:
                            self._key_weight = COMPOSITE_KEY_WEIGHT
                        room -= KEY_BYTES + self._key_weight * len(encoded)
                    else:
                        values.append(value)
                    room -= REFERENCE_BYTES
                    if room < 0:
                        room = self._make_room()
        except Exception as error:
            error.add_note(f"while mapping {locate(position)}")
            raise
        self._room = room

    def _make_room(self) -> int:
        """Combine, and spill unless that has freed most of the buffer. Return the free bytes."""
        self._task.check()
        if self._combine is not None:
            self.combine()
            used = sum(self._record_sizes())
            if used < job.BUFFER_BYTES // 2:
                return job.BUFFER_BYTES - used
        self.spill()
        return job.BUFFER_BYTES

    def _record_sizes(self) -> list[int]:
        weight, groups = self._key_weight, self._groups.values()
        sizes = [
            KEY_BYTES + weight * len(encoded) + VALUE_BYTES * len(values)
            for encoded, values in zip(self._encoded_keys, groups, strict=True)
        ]
        if not self._has_sized_values:
            return sizes
        return [size + sum(map(length_hint, values)) for size, values in zip(sizes, groups, strict=True)]

    def combine(self) -> None:
        combine, codec = self._combine, self._task.codec
        if combine is None:
            return
        for key, values in self._groups.items():
            if len(values) > 1:
                try:
                    value = pack(combine(key, unpack(values) if self._has_sized_values else values), codec)
                except Exception as error:
                    error.add_note(f"while combining the key {short_repr(key)}")
                    raise
                self._groups[key] = [value]
                if type(value) is str or type(value) is bytes:
                    self._has_sized_values = True

    def spill(self) -> None:
        partitions = self._task.partitions
        by_partition: list[Records] = [[] for _ in range(partitions)]
        for record in zip(self._encoded_keys, self._record_sizes(), self._groups, self._groups.values(), strict=True):
            records = by_partition[partition_of(record[0], partitions)]
            if record[1] <= files.BLOCK_BYTES:
                records.append(record)
            else:
                encoded, _, key, values = record
                key_size = KEY_BYTES + self._key_weight * len(encoded)
                records += [(encoded, key_size + size, key, part) for size, part in cut(values)]
        self._groups.clear()
        self._encoded_keys.clear()
        self._task.spill(by_partition)


def _check_pairs(pairs: Any) -> None:
    if isinstance(pairs, Mapping):
        raise WrongType(f"the mapper returned a {type(pairs).__name__}, not (key, value) pairs; return its .items()")
    if isinstance(pairs, str | bytes) or not isinstance(pairs, Iterable):
        raise WrongType(f"the mapper returned {short_repr(pairs)}; it must yield (key, value) pairs, or return a list")


def _check_pair(pair: Any) -> None:
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise WrongType(
            f"the mapper gave {short_repr(pair)}, which is not a (key, value) pair; "
            "write `yield key, value`, or return a list of pairs"
        )


def _groups(batches: Iterator[Records], task: Task) -> Iterator[tuple[bytes, Any, Sequence[Any]]]:
    """Join sorted records, and yield (encoded key, key, values). Stored values last until the next group."""
    current, current_key, group_size = None, None, 0
    group: list[Any] = []
    stored: StoredValues | None = None
    try:
        for batch in batches:
            task.check()
            for encoded, size, key, values in batch:
                if encoded != current:
                    if current is not None:
                        yield current, current_key, stored or unpack(group)
                    if stored is not None:
                        stored.remove_file()
                    current, current_key, group_size, group, stored = encoded, key, size, values, None
                elif stored is not None:
                    stored.add_packed(values)
                else:
                    group += values
                    group_size += size
                    if group_size > GROUP_BYTES_MAX:
                        stored = StoredValues(task.directory)
                        for _, part in cut(group):
                            stored.add_packed(part)
                        group.clear()
                    values.clear()
        if current is not None:
            yield current, current_key, stored or unpack(group)
    finally:
        if stored is not None:
            stored.remove_file()


class _ResultWriter:
    """Writes a reduce task's results for the program, and to its part file if it has one."""

    def __init__(self, task: Task, file: BinaryIO) -> None:
        self.keys_written = 0
        self._codec = task.codec
        self._file = file
        self._output = task.output
        self._keys: list[Any] = []
        self._values: list[Any] = []
        self._room = files.BLOCK_BYTES

    def add(self, key: Any, key_length: int, value: Any) -> None:
        if self._output is not None:
            self._output.write(format_line(key, value))
        value = pack(value, self._codec)
        self._keys.append(key)
        self._values.append(value)
        self._room -= 2 * VALUE_BYTES + key_length + length_hint(value)
        if self._room < 0:
            self.flush()

    def flush(self) -> None:
        if self._keys:
            files.write_block(self._file, self._codec.dumps((self._keys, self._values)))
            self.keys_written += len(self._keys)
            self._keys, self._values, self._room = [], [], files.BLOCK_BYTES
