"""The values of a frequent key keep a change, or refuse the reading that would lose it."""

import pickle
import threading
import tracemalloc
from collections import OrderedDict
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, islice

import numpy as np
import pytest

from zcluster.errors import NotSupported
from zcluster.mapreduce import files
from zcluster.mapreduce.changes import is_changed
from zcluster.mapreduce.codec import Codec
from zcluster.mapreduce.functions import FunctionJob
from zcluster.mapreduce.groups import StoredValues
from zcluster.mapreduce.job import Layout, Task

pytestmark = pytest.mark.medium


@pytest.fixture
def values(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "BLOCK_BYTES", 4_000)
    stored = StoredValues(tmp_path).move_in([pickle.dumps([number]) for number in range(500)])
    yield stored
    stored.remove_file()


def edit(values):
    for value in values:
        value.append(0)


@pytest.mark.parametrize(
    ("changed", "read"),
    [
        (iter, list),
        (iter, Codec().dumps),
        (iter, lambda values: values[-1]),
        (iter, lambda values: values[:3]),
        (reversed, list),
        (lambda values: islice(values, 1, 499, 2), list),
        (lambda values: islice(values, 200, 300), list),
        (lambda values: [max(values, key=lambda value: value == [333])], list),
        (lambda values: sorted(values)[250:251], list),
    ],
    ids=range(9),
)
def test_a_reading_that_would_lose_a_change_is_refused(values, changed, read):
    edit(changed(values))
    with pytest.raises(NotSupported, match=r"list\(values\)"):
        read(values)


@pytest.mark.parametrize("position", range(0, 500, 71))
def test_the_change_of_any_single_value_is_found(values, position):
    edit(value for value in values if value == [position])
    with pytest.raises(NotSupported):
        list(values)


def test_changes_to_parts_that_outlive_their_values_are_found(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "BLOCK_BYTES", 4_000)
    stored = StoredValues(tmp_path).move_in([pickle.dumps({"tags": []})] * 500)
    edit([value["tags"] for value in stored])
    with pytest.raises(NotSupported):
        list(stored)
    stored.remove_file()


def test_a_value_that_the_reducer_holds_keeps_its_changes(values):
    held = max(values, key=lambda value: value == [333])
    held.append(0)
    assert list(values) == [[number, 0] if number == 333 else [number] for number in range(500)]


def test_a_running_total_by_index_is_right_or_refused(values):
    with suppress(NotSupported):
        for position in range(1, len(values)):
            values[position][0] += values[position - 1][0]
        assert [value[0] for value in values] == list(accumulate(range(500)))


def test_a_method_of_lists_names_the_remedy(values):
    with pytest.raises(AttributeError, match=r"list\(values\)"):
        values.sort()


def test_changes_in_the_last_pass_are_allowed(values):
    assert len(list(values)) == 500
    assert sum(value.pop() for value in values) == sum(range(500))


@pytest.mark.parametrize("kind", ["plain", "cycle"])
def test_one_pass_releases_its_values(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(files, "BLOCK_BYTES", 20_000)
    value = [bytes(5_000)]
    if kind == "cycle":
        value.append(value)
    stored = StoredValues(tmp_path).move_in([pickle.dumps(value)] * 100)
    assert sum(1 for _ in stored) == 100
    assert sum(loaded.size for loaded in stored._loaded.values()) < 60_000
    stored.remove_file()


def test_one_pass_over_large_values_among_small_ones_keeps_few_of_them(tmp_path):
    stored = StoredValues(tmp_path)
    for _ in range(40):
        stored.move_in([pickle.dumps(bytes(1 << 20)), *["small"] * 4_000])
    tracemalloc.start()
    try:
        assert sum(map(len, stored)) > 40 << 20
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        stored.remove_file()
    assert peak < 16 << 20


def test_a_lost_change_fails_the_task_and_names_the_key(tmp_path):
    def largest(key, rows):
        for row in rows:
            row["amount"] = 1
        return max(row["amount"] for row in rows)

    job = FunctionJob(list, largest, None)
    records = [(b"shop", 3 << 20, "", [pickle.dumps({})])] * 2
    with pytest.raises(NotSupported) as caught:
        Task(job, Layout(1, tmp_path, tmp_path, None), 0).run(job.reduce, iter([records]), is_last=True)
    assert "'shop'" in caught.value.__notes__[-1]


class Account:
    """Equal to every other, as an entity is to an edited copy of itself."""

    def __init__(self):
        self.balance = 1
        self.owners = {LookupError(number) for number in range(20)}  # ordered by their addresses
        self.format = lambda: "short"

    def __eq__(self, other):
        return True

    __hash__ = None

    @cached_property
    def doubled(self):
        return 2 * self.balance


@pytest.mark.parametrize(
    ("value", "use", "expected"),
    [
        ([float("nan"), np.arange(3)], repr, False),
        (Account(), lambda account: account.doubled, False),
        (["same text"] * 2, lambda texts: texts.append(texts.pop().lower()), False),
        (Account(), lambda account: setattr(account, "balance", account.doubled), True),
        (Account(), lambda account: account.owners.pop(), True),
        (np.arange(3), lambda array: array.fill(7), True),
        (OrderedDict(a=1, b=2), lambda row: row.move_to_end("a"), True),
        ({}, lambda row: row.update(lock=threading.Lock()), True),
    ],
    ids=range(8),
)
def test_only_the_content_of_a_value_counts(value, use, expected):
    data = Codec().dumps(value)
    loaded = pickle.loads(data)
    use(loaded)
    assert is_changed(loaded, pickle.loads(data)) is expected
