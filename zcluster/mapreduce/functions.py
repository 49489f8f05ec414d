"""The job of `client.map_reduce`, whose steps call Python functions.

A record of its shuffle is (encoded key, size in memory, key, packed values). It is a plain tuple, which pickles several
times faster than a named one. A key with many values has several records. Jobs with many keys spend their time on
records, so these have two short forms: a single value stands without a list, and a key that is a `str` stands as "",
because the encoded key holds its text.

A map task with a `fold` folds each value into its key's running value at once, while all are small numbers or None.
From the first other value on, it collects packed values in lists, and the fold serves as their combiner. Such values
must be copied anyway, and as live objects they would have no known size.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import add, itemgetter, length_hint
from types import GeneratorType
from typing import Any, Final, NamedTuple

from zcluster.errors import WrongType
from zcluster.host.platform.clock import monotonic
from zcluster.mapreduce import files, job
from zcluster.mapreduce.batches import Batch, short_repr
from zcluster.mapreduce.codec import Codec
from zcluster.mapreduce.copies import Observed, Probes, Watch
from zcluster.mapreduce.files import Extent
from zcluster.mapreduce.folding import Fold, check_associative, fold_values
from zcluster.mapreduce.groups import SMALL_BITS, SMALL_TYPES, VALUE_BYTES, StoredValues, cut, pack, unpack
from zcluster.mapreduce.job import Job, Task
from zcluster.mapreduce.keys import encode_key
from zcluster.mapreduce.shuffle import Records, partition_of
from zcluster.mapreduce.text import format_line

KEY_BYTES: Final = 320
"""The memory of a key with its record and its list, without what grows with the key's length."""
KEY_WEIGHT: Final = 4
"""Bytes of memory for each byte of an encoded key, or each character of a string."""
REFERENCE_BYTES: Final = 9
"""The memory of a list's entry, with the list's spare room."""
GROUP_BYTES_MAX: Final = 16 << 20
"""A key whose values take more memory than this gets them as `StoredValues`."""
PICKLES_BYTES_MAX: Final = 4 << 20
"""At most this much of a key's pickled values is loaded at once. As objects they can take 30 times the memory."""

_ABSENT: Final = object()

Mapper = Callable[[Any], Iterable[tuple[Any, Any]]]
Reducer = Callable[[Any, Any], Any]


class Mapped(NamedTuple):
    """The result of a map task: the size of its input, and its duration."""

    size: int
    seconds: float


class Reduced(NamedTuple):
    """The result of a reduce task. Each block of its `results` is a list of keys and a list of packed values."""

    partition: int
    keys: int
    results: Extent


class FunctionJob(Job):
    """A job whose steps are Python functions. It has a `reducer`, a `fold` or both; a `fold` excludes `combine`."""

    sort_key = itemgetter(0)
    record_size = itemgetter(1)  # type: ignore[assignment]

    def __init__(
        self,
        mapper: Mapper,
        reducer: Reducer | None,
        combine: Reducer | None,
        fold: Fold | None = None,
        probes: Probes | None = None,
    ) -> None:
        assert (reducer is not None) if fold is None else (combine is None)
        self.probes = probes  # comes first in the pickle, to time the loading of the functions
        self.mapper = mapper
        self.reducer = reducer
        self.combine = combine
        self.fold = fold

    def map(self, split: Any, task: Task) -> Mapped | Observed:
        """Run a map task: call the mapper for each item of the split, and spill the pairs to the shuffle."""
        watch = Watch(self.probes)
        began = monotonic()
        buffer = _MapBuffer(self, task)
        if isinstance(split, Batch):
            buffer.map_items(split.items, split.locate)
        else:
            for block in split.blocks():
                task.check()
                buffer.map_items(block.items, block.locate)
        buffer.combine()
        buffer.spill()
        return watch.finish(Mapped(split.size, monotonic() - began))

    def reduce(self, batches: Iterator[Records], task: Task) -> Reduced | Observed:
        """Run a reduce task: fold and reduce the values of each key, and write the results to a file in blocks."""
        watch = Watch(self.probes)
        path, file = task.create(task.layout.results, "result")
        fold = self.fold
        reducer = self.reducer
        output = task.output
        keys: list[Any] = []
        results: list[Any] = []
        count = 0  # the keys of the blocks that are written
        room = files.BLOCK_BYTES
        for key_length, key, values in _groups(batches, task):
            if fold is not None and len(values) > 1:
                try:
                    values = [fold_values(fold, values)]
                except Exception as error:
                    error.add_note(f"while folding the key {short_repr(key)}")
                    raise
            try:
                result = values[0] if reducer is None else reducer(key, values)
                if output is not None:
                    output.write(format_line(key, result))
                if type(result) is not int or result.bit_length() > SMALL_BITS:
                    result = pack(result, task.codec)
                    room -= length_hint(result)
            except Exception as error:
                error.add_note(f"while reducing the key {short_repr(key)}")
                raise
            keys.append(key)
            results.append(result)
            room -= 2 * VALUE_BYTES + key_length
            if room < 0:
                files.write_block(file, task.codec.dumps_block((keys, results)))
                count += len(keys)
                keys = []
                results = []
                room = files.BLOCK_BYTES
        files.write_block(file, task.codec.dumps_block((keys, results)))
        return watch.finish(Reduced(task.number, count + len(keys), Extent(str(path), 0, file.tell())))


class _MapBuffer:
    """The packed values of a map task by key, until they are spilled."""

    def __init__(self, functions: FunctionJob, task: Task) -> None:
        self._mapper = functions.mapper
        self._fold = fold = functions.fold
        self._combine = functions.combine if fold is None else self._fold_list
        self._task = task
        self._groups: dict[Any, Any] = {}  # a list of packed values, or a single one
        self._encoded_keys: list[bytes] = []  # of the keys that are not strings, in the order of `_groups`
        self._room = job.BUFFER_BYTES
        self._has_sized_values = False
        self._is_folding = fold is not None  # `_groups` holds running values, which are not packed yet
        self._last_small: Any = None  # from the mapper, for a trial of the fold
        self._has_tried_list = False

    def map_items(self, items: list[Any], locate: Callable[[int], str]) -> None:
        """Call the mapper for each item. This is the hot loop, so `pack` is written out here."""
        mapper = self._mapper
        groups = self._groups
        room = self._room
        dumps = self._task.codec.dumps
        fold = self._fold
        find, add_encoded = groups.get, self._encoded_keys.append
        is_folding = self._is_folding
        last_small = None
        position = 0
        try:
            for position, item in enumerate(items):  # noqa: B007
                pairs = mapper(item)
                if type(pairs) is not GeneratorType and type(pairs) is not list:
                    _check_pairs(pairs)
                for pair in pairs:
                    if type(pair) is not tuple:
                        _check_pair(pair)
                    try:
                        key, value = pair
                    except ValueError:
                        _check_pair(pair)
                        raise
                    if value is not last_small:  # often every value is the same 1
                        kind = type(value)
                        if (kind is int and value.bit_length() <= SMALL_BITS) or kind in SMALL_TYPES:
                            last_small = value
                            room -= VALUE_BYTES
                        else:
                            if kind is not str:
                                value = dumps(value)
                            room -= VALUE_BYTES + len(value)
                            if is_folding:
                                self._pack_running_values()
                            self._has_sized_values = True
                            self._is_folding = is_folding = False
                    try:
                        values = find(key, _ABSENT)
                    except TypeError:  # not hashable
                        encode_key(key)
                        raise
                    if values is _ABSENT:
                        if type(key) is str:
                            room -= KEY_BYTES + KEY_WEIGHT * len(key)
                        else:
                            encoded = encode_key(key)
                            add_encoded(encoded)
                            room -= KEY_BYTES + KEY_WEIGHT * len(encoded)
                        groups[key] = value
                    elif is_folding:
                        try:
                            groups[key] = fold(values, value)  # type: ignore[misc]
                        except Exception as error:
                            error.add_note(f"while folding the key {short_repr(key)}")
                            raise
                    elif type(values) is list:
                        values.append(value)
                        room -= REFERENCE_BYTES
                    else:
                        groups[key] = [values, value]
                    if room < 0:
                        room, is_folding = self._make_room(), self._is_folding
        except Exception as error:
            error.add_note(f"while mapping {locate(position)}")
            raise
        self._last_small = last_small or self._last_small
        self._room = room - REFERENCE_BYTES * len(items)  # so running values that grow are measured now and then

    def _pack(self, value: Any) -> Any:
        """Pack a value. The first one that is not a small number ends the folding of running values."""
        packed = pack(value, self._task.codec)
        if type(packed) is str or type(packed) is bytes:
            self._has_sized_values = True
            self._is_folding = False
        return packed

    def _pack_running_values(self) -> None:
        """Pack the running values of the fold, and try whether the fold is associative.

        Small numbers stay as they are. After any other result of the fold, values are collected in lists.
        """
        assert self._fold is not None
        for key, value in self._groups.items():
            if type(value) is not int or value.bit_length() > SMALL_BITS:
                self._groups[key] = self._pack(value)
        running = next(filter(None, self._groups.values()), 0)
        check_associative(self._fold, running, self._last_small or running)

    def _fold_list(self, key: Any, values: Sequence[Any]) -> Any:
        """Combine a key's list of values with the fold. The first list also tests that the fold is associative."""
        assert self._fold is not None
        if not self._has_tried_list:
            self._has_tried_list = True
            check_associative(self._fold, values[0], values[-1])
        return fold_values(self._fold, values)

    def _make_room(self) -> int:
        """Combine, and spill unless that has freed most of the buffer. Return the free bytes."""
        self._task.check()
        if self._combine is not None:
            self.combine()
            if len(self._groups) * KEY_BYTES < job.BUFFER_BYTES // 2:
                used = sum(self._record_sizes(self._encode_keys()))
                if used < job.BUFFER_BYTES // 2:
                    return job.BUFFER_BYTES - used
        self.spill()
        return job.BUFFER_BYTES

    def _encode_keys(self) -> list[bytes]:
        """Return the encoded form of each key, in the order of `_groups`."""
        others = iter(self._encoded_keys)
        return [key.encode("utf-8", "surrogatepass") if type(key) is str else next(others) for key in self._groups]

    def _record_sizes(self, encoded_keys: list[bytes]) -> list[int]:
        """Estimate the memory of each key with its values, in the order of `_groups`."""
        groups = self._groups.values()
        sizes = [
            KEY_BYTES + KEY_WEIGHT * length + (VALUE_BYTES * len(values) if type(values) is list else 0)
            for length, values in zip(map(len, encoded_keys), groups, strict=True)
        ]
        if not self._has_sized_values:
            return sizes
        lengths = (sum(map(length_hint, values)) if type(values) is list else length_hint(values) for values in groups)
        return list(map(add, sizes, lengths))

    def combine(self) -> None:
        """Shrink each key's list of values with the combiner or the fold, if the job has one."""
        combine = self._combine
        codec = self._task.codec
        if self._is_folding:
            self._pack_running_values()
            return
        if combine is None:
            return
        for key, values in self._groups.items():
            if type(values) is list:
                try:
                    if self._has_sized_values:
                        value = _combine_in_parts(combine, key, values, codec)
                    else:
                        value = self._pack(combine(key, values))
                except Exception as error:
                    verb = "combining" if self._fold is None else "folding"
                    error.add_note(f"while {verb} the key {short_repr(key)}")
                    raise
                self._groups[key] = value

    def spill(self) -> None:
        """Hand the buffer's records to the shuffle by partition, and empty it. A long list becomes several records."""
        partitions = self._task.partitions
        by_partition: list[Records] = [[] for _ in range(partitions)]
        encoded_keys = self._encode_keys()
        keys = ["" if type(key) is str else key for key in self._groups]
        for record in zip(encoded_keys, self._record_sizes(encoded_keys), keys, self._groups.values(), strict=True):
            records = by_partition[partition_of(record[0], partitions)]
            if record[1] <= files.BLOCK_BYTES or type(record[3]) is not list:
                records.append(record)
            else:
                encoded, _, key, values = record
                key_size = KEY_BYTES + KEY_WEIGHT * len(encoded)
                records += [(encoded, key_size + size, key, part) for size, part in cut(values)]
        self._groups.clear()
        self._encoded_keys.clear()
        self._task.spill(by_partition)


def _combine_in_parts(combine: Reducer, key: Any, values: list[Any], codec: Codec) -> Any:
    """Combine packed values, loading only some at a time. Return one packed value, or several if they do not shrink."""
    size = sum(map(length_hint, values))
    while size > PICKLES_BYTES_MAX and len(values) > 2:
        count = max(2, len(values) * PICKLES_BYTES_MAX // size)
        parts = (values[start : start + count] for start in range(0, len(values), count))
        values = [pack(combine(key, unpack(part)), codec) for part in parts]
        size_before = size
        size = sum(map(length_hint, values))
        if size > 0.75 * size_before:
            return values
    return pack(combine(key, unpack(values)), codec)


def _check_pairs(pairs: Any) -> None:
    """Raise WrongType unless what the mapper has returned can be an iterable of pairs. It is not consumed."""
    if isinstance(pairs, tuple) and len(pairs) == 2:  # ((x, y), (sum, count)) could be one pair or two
        raise WrongType(
            f"the mapper returned the tuple {short_repr(pairs)}; write `yield key, value`, or return a list of pairs"
        )
    if isinstance(pairs, Mapping):
        raise WrongType(f"the mapper returned a {type(pairs).__name__}, not (key, value) pairs; return its .items()")
    if isinstance(pairs, str | bytes) or not isinstance(pairs, Iterable):
        raise WrongType(f"the mapper returned {short_repr(pairs)}; it must yield (key, value) pairs, or return a list")


def _check_pair(pair: Any) -> None:
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise WrongType(
            f"the mapper gave {short_repr(pair)}, which is not a (key, value) pair; "
            "write `yield key, value`, or return a list of pairs"
        ) from None


def _groups(batches: Iterator[Records], task: Task) -> Iterator[tuple[int, Any, Sequence[Any]]]:
    """Join sorted records, and yield (length of the key, key, values). Stored values last until the next group."""
    current = None  # the encoded key of the group
    current_key = None
    group_size = 0
    group: list[Any] = []
    stored: StoredValues | None = None
    try:
        for batch in batches:
            task.check()
            for encoded, size, key, values in batch:
                if type(values) is not list:
                    values = [values]
                if encoded != current:
                    if current is not None:
                        yield len(current), current_key, unpack(group) if stored is None else stored.move_in(group)
                    if stored is not None:
                        stored.remove_file()
                    current_key = encoded.decode("utf-8", "surrogatepass") if type(key) is str else key
                    current = encoded
                    group_size = size
                    group = values
                    stored = None
                    continue
                group += values
                group_size += size
                if group_size > (PICKLES_BYTES_MAX if type(values[0]) is bytes else GROUP_BYTES_MAX):
                    if stored is None:
                        stored = StoredValues(task.directory)
                    stored.move_in(group)
                    group_size = 0
        if current is not None:
            yield len(current), current_key, unpack(group) if stored is None else stored.move_in(group)
    finally:
        if stored is not None:
            stored.remove_file()
