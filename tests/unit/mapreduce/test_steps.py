"""The map and reduce tasks of Python jobs, called directly and with tiny buffers."""

from __future__ import annotations

import enum
import errno
import gc
import io
import itertools
import json
import math
import operator
import os
import pickle
import random
import tracemalloc
from collections import Counter, defaultdict, namedtuple
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from functools import reduce
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from tests.depth import SEED, deep
from tests.skips import needs_full_device
from zcluster.errors import InvalidInput, StorageError, Unpicklable, WrongType
from zcluster.mapreduce import batches, codec, files, functions, job, shuffle
from zcluster.mapreduce.batches import Batch, Batches
from zcluster.mapreduce.functions import FunctionJob
from zcluster.mapreduce.groups import StoredValues
from zcluster.mapreduce.job import Layout, map_task, reduce_task
from zcluster.mapreduce.result import MapReduceResult
from zcluster.mapreduce.text import format_line

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def tiny_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job, "BUFFER_BYTES", 20_000)
    monkeypatch.setattr(files, "BLOCK_BYTES", 2_000)
    monkeypatch.setattr(functions, "GROUP_BYTES_MAX", 8_000)
    monkeypatch.setattr(functions, "PICKLES_BYTES_MAX", 2_000)
    monkeypatch.setattr(shuffle, "MERGE_BYTES", 40_000)
    monkeypatch.setattr(shuffle, "SEGMENTS_MAX", 3)


@pytest.fixture
def run(tmp_path: Path):
    """Run a job with a map task for each list of items, and return the pairs of its result."""

    def run(mapper, reducer, *splits, combine=None, fold=None, partitions=2):
        functions, layout = FunctionJob(mapper, reducer, combine, fold), Layout(partitions, tmp_path, tmp_path, None)
        mapped = [map_task(functions, layout, number, Batch(0, list(items))) for number, items in enumerate(splits)]
        spills = [name for outcome in mapped for name in outcome.spills]
        classes = {token: kind for outcome in mapped for token, kind in outcome.classes.items()}
        codec._classes.clear()  # as in another process
        codec._tokens.clear()
        reduced = [reduce_task(functions, layout, number, spills, classes) for number in range(partitions)]
        blocks = [block for outcome in reduced for block in outcome.value.results.blocks()]
        classes = {token: kind for outcome in reduced for token, kind in outcome.classes.items()}
        return list(MapReduceResult(0, classes, blocks))

    return run


def one_pair(pair):
    yield pair


def as_list(key, values):
    return list(values)


def total(key, values):
    return sum(values)


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(3)))
def test_each_key_is_reduced_once_with_its_values_in_input_order(run, seed: int, tmp_path: Path) -> None:
    choose = random.Random(seed)
    keys = ["hot"] * 60 + [None, 1, 1.0, b"x", (1, "a"), *range(40), *"abcdefgh"]
    kinds = [lambda n: n, str, lambda n: b"%d" % n * 50, lambda n: [n], lambda n: 2**200 + n, lambda n: None]
    pairs = [(choose.choice(keys), choose.choice(kinds)(number)) for number in range(1_500)]
    expected = defaultdict(list)
    for key, value in pairs:
        expected[key].append(value)

    result = run(one_pair, as_list, pairs[:400], [], pairs[400:410], pairs[410:])

    assert len(result) == len(expected)
    assert dict(result) == expected
    assert len(list(tmp_path.glob("spill-*"))) > 3**2, "too few for a merge in several passes"
    assert {path.name.partition("-")[0] for path in tmp_path.iterdir()} == {"spill", "result"}


def test_equal_keys_of_different_tasks_meet_under_the_first_of_them(run) -> None:
    splits = [[(1.0, 1), (float("nan"), 1), (float("nan"), 1)], [(True, 1), (float("nan"), 1)], [(Decimal(1), 1)]]
    assert sorted(map(repr, run(one_pair, total, *splits, partitions=5))) == ["(1.0, 3)", "(nan, 3)"]


def test_a_combiner_sees_neighbouring_values_and_keeps_the_shuffle_small(run, tmp_path: Path) -> None:
    def join(key, values):
        return "".join(values)[-100:]

    pairs = [(number % 3, str(number)) for number in range(3_000)]
    expected = {key: join(key, [value for _, value in pairs[key::3]]) for key in range(3)}
    assert dict(run(one_pair, join, pairs[:2_990], pairs[2_990:], combine=join)) == expected
    assert len(list(tmp_path.glob("spill-*"))) == 2


def test_a_combiner_may_return_another_kind_of_value_than_the_mapper(run) -> None:
    def add(key, values):
        return sum(values, Decimal())

    assert run(one_pair, add, [("k", 1)] * 1_000, combine=add) == [("k", 1_000)]


def as_items(value):
    return value if isinstance(value, list) else [value]


def join_digits(first, second):
    return int(f"{first}{second}")


@pytest.mark.parametrize(
    ("fold", "value"),
    [
        (operator.add, lambda n: 1),
        (operator.add, lambda n: [1, 0.5, True, 2**200 * (n == 700)][n % 4]),
        (operator.add, str),
        (operator.add, lambda n: b"%d" % n),
        (operator.iadd, lambda n: [n]),
        (operator.ior, lambda n: {n % 90}),
        (operator.add, lambda n: Fraction(n) if n % 300 == 99 else n),
        (lambda first, second: as_items(first) + as_items(second), lambda n: [n] if n % 300 == 99 else n),
        (join_digits, lambda n: n % 9 + 1),
        (lambda first, second: first, lambda n: [None, n, [n]][n % 3]),
        (lambda first, second: second, lambda n: [None, n, [n]][n % 3]),
        (lambda first, second: first if first == second else None, lambda n: date(2026, 1, 1 + n // 800)),
    ],
    ids=[
        "ones",
        "numbers",
        "strings",
        "bytes",
        "lists",
        "sets",
        "late-object",
        "numbers-to-lists",
        "digits",
        "first",
        "last",
        "None",
    ],
)
def test_a_fold_gives_what_functools_reduce_gives(run, fold, value, tmp_path: Path) -> None:
    keys = random.Random(SEED).choices(["hot"] * 200 + [None, 1, 1.0, True, (1, "a"), *range(100)], k=900)
    groups = defaultdict(list)
    for number, key in enumerate(keys):
        groups[key].append(value(number))

    result = run(lambda n: [(keys[n], value(n))], None, range(600), [], range(600, 610), range(610, 900), fold=fold)

    assert dict(result) == {key: reduce(fold, values) for key, values in groups.items()}
    assert sorted(repr(key) for key, _ in result) == sorted(map(repr, groups))
    assert len(list(tmp_path.glob("spill-*"))) > 3, "no task has spilled twice"


def test_a_list_that_the_fold_has_made_stays_one_value(run) -> None:
    def add_with_count(first, second):
        pairs = [value if isinstance(value, list) else [value, 1] for value in (first, second)]
        return [sum(column) for column in zip(*pairs, strict=True)]

    assert run(one_pair, None, [("k", 5), ("k", 7), ("k", [30, 2])], fold=add_with_count) == [("k", [42, 4])]


def test_a_number_is_folded_before_the_mapper_goes_on(run, tmp_path: Path) -> None:
    sums = []

    def add(first, second):
        sums.append(first + second)
        return sums[-1]

    def mapper(count):
        for number in range(count):
            yield "k", 1
            assert len(sums) == number

    assert run(mapper, None, [5_000], fold=add) == [("k", 5_000)]
    assert len(list(tmp_path.glob("spill-*"))) == 1


def test_a_reducer_gets_the_folded_value_in_a_list(run) -> None:
    splits = [("many", 1), ("many", 2), ("one", 5)], [("many", 4)]
    assert dict(run(one_pair, lambda key, values: values, *splits, fold=operator.add)) == {"many": [7], "one": [5]}


def test_a_fold_may_change_an_object_that_the_mapper_yields_again(run) -> None:
    shared = [[0]]

    def mapper(number):
        shared[0][0] = number
        yield from [("a", shared), ("b", shared)]

    expected = [[number] for number in range(50)]
    assert dict(run(mapper, None, range(40), range(40, 50), fold=operator.iadd)) == {"a": expected, "b": expected}
    assert shared == [[49]]


@pytest.mark.parametrize("splits", [[[1, 2]], [[1], [2]]], ids=["in the map task", "in the reduce task"])
def test_a_fold_that_returns_nothing_is_refused(run, splits) -> None:
    with pytest.raises(WrongType, match=r"returned None for a set.*operator\.ior") as raised:
        run(lambda number: [("k", {number})], None, *splits, fold=set.update)
    assert raised.value.__notes__ == ["while folding the key 'k'"]


@pytest.mark.parametrize("error", [KeyError, StopIteration])
@pytest.mark.parametrize("splits", [[[1, 2]], [["a"] * 40], [[1], [2]]], ids=["numbers", "strings", "two tasks"])
def test_a_failure_of_the_fold_names_the_key(run, splits, error: type[Exception]) -> None:
    def fail(first, second):
        raise error

    with pytest.raises(error) as raised:
        run(lambda value: [("k", value)], None, *splits, fold=fail)
    assert raised.value.__notes__[0] == "while folding the key 'k'"


@pytest.mark.parametrize("value", [3, 0.5])
@pytest.mark.parametrize("fold", [lambda count, _: count + 1, lambda total, x: total + x * x, operator.sub])
def test_a_fold_that_is_visibly_not_associative_is_refused(run, fold, value) -> None:
    with pytest.raises(InvalidInput, match="must be associative"):
        run(one_pair, None, [("zero", 0), ("k", value)], fold=fold)


@pytest.mark.parametrize(
    ("mapper", "fold"),
    [
        (lambda x: [("k", x)], lambda first, second: (first + second) / 2),
        (lambda x: [("k", (x, 1))], lambda first, second: (first[0] + second[0], first[1] + 1)),
    ],
    ids=["mean of two", "count of calls"],
)
def test_a_wrong_way_to_average_is_refused(run, mapper, fold) -> None:
    with pytest.raises(InvalidInput, match="must be associative"):
        run(mapper, None, list(range(100)), fold=fold)


def test_a_fold_may_choose_either_value(run) -> None:
    for turns in itertools.product((0, 1), repeat=5):
        choices = iter(turns)
        [(_, chosen)] = run(
            one_pair, None, [("k", 5), ("k", 7)], fold=lambda *both, choices=choices: both[next(choices)]
        )
        assert chosen == (5, 7)[turns[0]]


def test_a_fold_may_round_and_may_refuse_equal_values(run) -> None:
    def add_logarithms(first, second):
        return first + math.log1p(math.exp(second - first))

    def add_distinct(first, second):
        assert first != second
        return first + second

    values = [number / 7 for number in range(-20, 20)] + [math.nan, math.inf, -math.log(3)]
    assert len(run(one_pair, None, *[[pair] for pair in enumerate(values)], fold=add_logarithms)) == len(values)
    assert run(one_pair, None, [("k", 1), ("k", 2)], fold=add_distinct) == [("k", 3)]


def test_a_fold_joins_many_values_without_copying_all_for_each(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job, "BUFFER_BYTES", 1 << 20)
    copied = []

    def join(first, second):
        copied.append(len(first) + len(second))
        return first + second

    assert run(one_pair, None, [("k", "x")] * 1_001, fold=join) == [("k", "x" * 1_001)]
    assert len(copied) == 1_000
    assert sum(copied) < 30 * 1_000


@pytest.mark.parametrize(
    ("fold", "value"),
    [(operator.mul, 2**127), (operator.add, "x" * 16), (operator.iadd, [bytes(16)])],
    ids=["int", "str", "list"],
)
def test_growing_running_values_are_spilled(run, fold, value, tmp_path: Path) -> None:
    result = run(lambda number: [(number % 10, value * 1)], None, range(3_000), fold=fold)
    assert dict(result) == dict.fromkeys(range(10), value**300 if fold is operator.mul else value * 300)
    sizes = [path.stat().st_size for path in tmp_path.glob("spill-*")]
    assert len(sizes) > 1
    assert max(sizes) < 1.5 * job.BUFFER_BYTES


def test_running_values_that_grow_from_one_repeated_number_are_spilled(tmp_path: Path) -> None:
    growing = FunctionJob(lambda number: [(number % 10, 2**127)], None, None, operator.mul)
    split = SimpleNamespace(size=1, blocks=lambda: [Batch(0, list(range(100)))] * 30)
    assert len(map_task(growing, Layout(1, tmp_path, tmp_path, None), 0, split).spills) > 1


def test_the_values_of_a_hot_key_are_a_sequence_on_disk(run) -> None:
    def inspect(key, values):
        assert isinstance(values, StoredValues)
        with pytest.raises(IndexError):
            values[1_000]
        assert values == list(range(1_000))
        assert values != list(range(999))
        with pytest.raises(TypeError, match="cannot pickle"):
            pickle.dumps(map(str, values))
        return len(values), sum(values), sum(values), values[0], values[-1], values[498:501], values

    ((_, seen),) = run(lambda number: [("k", number)], inspect, range(500), range(500, 1_000))
    assert seen == (1_000, 499_500, 499_500, 0, 999, [498, 499, 500], list(range(1_000)))


@pytest.mark.parametrize(
    ("count", "pair"),
    [
        (6_000, lambda n: ("hot", n + 0.5)),
        (1_000, lambda n: (n, n)),
        (40, lambda n: (n % 2, f"{n:20000}")),
        (40, lambda n: (n % 2, [bytes(20_000)])),
        (40, lambda n: (n % 2, n << 160_000)),
        (20, lambda n: (f"{n:20000}", 1)),
    ],
    ids=["hot key", "many keys", "long strings", "large objects", "large numbers", "long keys"],
)
def test_memory_is_bounded_in_bytes(count: int, pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shuffle, "SEGMENTS_MAX", 64)
    monkeypatch.setattr(job, "BUFFER_BYTES", 50_000)
    counting = FunctionJob(lambda _: map(pair, range(count)), lambda key, values: sum(1 for _ in values), None)
    layout = Layout(1, tmp_path, tmp_path, None)
    tracemalloc.start()
    try:
        reduce_task(counting, layout, 0, map_task(counting, layout, 0, Batch(0, [None])).spills, {})
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 400_000


def test_only_a_few_pickled_values_are_loaded_at_once(run) -> None:
    def join(key, values):
        assert len(values) == 2 or len(values) <= 15
        return bytes(200), [number for _, numbers in values for number in numbers]

    def reducer(key, values):
        return type(values), [number for _, numbers in values for number in numbers]

    pairs = [("k", (bytes(200), [number])) for number in range(200)]
    assert dict(run(one_pair, reducer, pairs, combine=join)) == {"k": (list, list(range(200)))}
    assert dict(run(one_pair, reducer, pairs[:20])) == {"k": (StoredValues, list(range(20)))}


def test_a_combiner_that_shrinks_nothing_loses_nothing(run) -> None:
    def join(key, values):
        return b"".join(values)

    values = [b"%100d" % number for number in range(300)]
    assert run(lambda value: [("k", value)], join, values, combine=join) == [("k", b"".join(values))]


def test_a_merge_keeps_no_spill_file_open(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shuffle, "SEGMENTS_MAX", 64)
    before = len(os.listdir("/dev/fd"))
    result = run(one_pair, lambda *_: len(os.listdir("/dev/fd")), *[[(1, 1), (2, 1)]] * 30, partitions=1)
    assert max(descriptors for _, descriptors in result) < before + 10


def test_an_object_that_is_yielded_or_returned_again_is_copied(run) -> None:
    shared: list[int] = []

    def mapper(number):
        shared[:] = [number]
        yield number % 2, shared

    def reducer(key, values):
        shared[:] = values
        return shared

    assert dict(run(mapper, reducer, range(4), partitions=1)) == {0: [[0], [2]], 1: [[1], [3]]}


def test_classes_and_functions_without_an_importable_name_travel(run) -> None:
    @dataclass(frozen=True)
    class Key:
        colour: object

    colours, pair = enum.Enum("Colour", "RED"), namedtuple("Pair", "a b")
    item = Key(colours.RED), pair(1, defaultdict(lambda: 7))
    ((key, values),) = run(one_pair, as_list, [item], [item])
    assert key == item[0]
    assert [(type(value), value.b["new"]) for value in values] == [(pair, 7)] * 2


@pytest.mark.parametrize(
    ("mapper", "error", "text"),
    [
        (lambda item: ["ab", 1], WrongType, "gave 'ab', which is not a .key, value. pair"),
        (lambda item: (("x", "y"), (5, 1)), WrongType, "returned the tuple .*write `yield key, value`"),
        (lambda item: [(1, 2, 3)], WrongType, r"gave \(1, 2, 3\)"),
        (lambda item: [{1, 2}], WrongType, "not a .key, value. pair"),
        (lambda item: None, WrongType, "returned None; it must yield"),
        (lambda item: Counter([(1, 2)]), WrongType, "return its .items"),
        (lambda item: [([1], 1)], WrongType, "a list cannot be a key"),
        (lambda item: [(object(), 1)], WrongType, "cannot be a key"),
        (lambda item: [(1, (n for n in ()))], Unpicklable, "generator"),
        (lambda item: 1 / 0, ZeroDivisionError, "zero"),
    ],
)
def test_a_failure_of_the_mapper_names_the_item(run, mapper, error: type[Exception], text: str, tmp_path: Path) -> None:
    with pytest.raises(error, match=text) as raised:
        run(lambda item: mapper(item) if item == "bad" else [(item, 1)], total, [*range(200), "bad", 0])
    assert raised.value.__notes__ == ["while mapping item 200 of the inputs, 'bad'"]
    assert list(tmp_path.iterdir()) == [], "a failed attempt keeps no disk space"


@pytest.mark.parametrize("error", [KeyError, StopIteration])
def test_a_failure_of_the_reducer_or_combiner_names_the_key(run, error: type[Exception]) -> None:
    def fail(key, values):
        raise error

    for verb, functions_given in (("reducing", {}), ("combining", {"combine": fail})):
        with pytest.raises(error) as raised:
            run(one_pair, fail, [("k", 1), ("k", 2)], **functions_given)
        assert raised.value.__notes__ == [f"while {verb} the key 'k'"]


@needs_full_device
def test_a_full_disk_says_what_to_do(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files._NewFile, "__init__", lambda self, path, mode: io.FileIO.__init__(self, "/dev/full", "w"))
    with pytest.raises(StorageError, match="No space left on device; free some space") as raised:
        run(one_pair, total, [(1, 1)])
    assert raised.value.__cause__.errno == errno.ENOSPC
    del raised
    gc.collect()  # an unclosed file would warn


def test_a_shortened_spill_file_is_an_error(tmp_path: Path) -> None:
    summing, layout = FunctionJob(one_pair, total, None), Layout(1, tmp_path, tmp_path, None)
    (name,) = map_task(summing, layout, 0, Batch(0, [(1, 1)])).spills
    os.truncate(tmp_path / name, 24)
    with pytest.raises(StorageError, match="shorter than when it was written"):
        reduce_task(summing, layout, 0, [name], {})


@pytest.mark.parametrize("kind", ["scratch", "output"])
def test_a_worker_that_cannot_see_a_directory_says_which(kind: str, tmp_path: Path) -> None:
    missing = tmp_path / "elsewhere"
    layout = Layout(1, missing, missing, None) if kind == "scratch" else Layout(1, tmp_path, tmp_path, missing)
    with pytest.raises(StorageError, match=f"cannot use {missing}: .*{kind}="):
        map_task(FunctionJob(one_pair, total, None), layout, 0, Batch(0, []))
    assert not missing.exists()


def test_a_line_of_output_is_two_json_texts() -> None:
    value = {"day": date(2026, 1, 2), "set": {2, 1}, "price": Decimal("1.10"), "array": np.arange(2), "ok": True}
    line = format_line(("a\tb\n", "é\udcff"), value)
    assert line.count(b"\t") == line.count(b"\n") == 1
    assert [json.loads(part) for part in line.decode().split("\t")] == [
        ["a\tb\n", "é\udcff"],
        {"day": "2026-01-02", "set": [1, 2], "price": "1.10", "array": [0, 1], "ok": True},
    ]
    with pytest.raises(WrongType, match="JSON has no bytes"):
        format_line("k", b"")


def sizes(source: Batches, seconds_per_item: float) -> list[int]:
    """Return the sizes of the batches, if each task finishes before the next is submitted."""
    counts = []
    for batch in source:
        assert batch.first == sum(counts)
        counts.append(batch.size)
        source.record(batch.size, batch.size * seconds_per_item)
    return counts


def test_batches_follow_the_time_and_the_size_of_items(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "READ_S", 1e9)
    assert sizes(Batches(iter(range(8)), 4), 10) == [1] * 8
    assert sizes(Batches(iter(range(5_000)), 4), 1e-6) == [1, 16, 256, 4_096, 631]
    assert max(sizes(Batches(range(5_000), 4), 1e-6)) == 1_250
    monkeypatch.setattr(batches, "BATCH_BYTES_MAX", 10_000)
    for item in ("x" * 4_000, {"nested": [bytes(4_000)]}):
        assert max(sizes(Batches(iter([item] * 50), 4), 1e-6)) == 3


def test_an_iterable_may_refill_one_object() -> None:
    def rows():
        row = []
        for number in [0, 1, 1, 2, 3, 3]:
            row.append(number)
            yield row if number < 2 else ("inside", row)
            row.clear()

    source = Batches(rows(), 1)
    source.record(1, 0)
    sent = [item for batch in source for item in pickle.loads(pickle.dumps(batch.items))]
    assert sent == [[0], [1], [1], ("inside", [2]), ("inside", [3]), ("inside", [3])]
