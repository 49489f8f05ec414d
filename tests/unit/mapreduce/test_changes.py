"""The values of a frequent key notice a change that a later reading loses, and nothing else."""

import pickle
import threading
import tracemalloc
from collections import OrderedDict
from functools import cached_property
from itertools import islice

import numpy as np
import pytest

from zcluster.mapreduce import files, groups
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
        (iter, pickle.dumps),
        (iter, lambda values: values[-1]),
        (iter, lambda values: values[:3]),
        (lambda values: [values[0]], list),
        (reversed, list),
        (lambda values: islice(values, 1, 499, 2), list),
        (lambda values: islice(values, 200, 300), list),
    ],
    ids=range(8),
)
def test_a_lost_change_is_noticed(values, changed, read):
    edit(changed(values))
    assert not values.has_lost_change
    read(values)
    assert values.has_lost_change


def test_a_running_total_by_index_is_noticed(values, monkeypatch):
    monkeypatch.setattr(groups, "SAMPLE_VALUES_MAX", 0)
    for position in range(1, len(values)):
        values[position][0] += values[position - 1][0]
    assert values.has_lost_change


@pytest.mark.parametrize("start", range(100, 400, 50))
def test_a_running_total_that_begins_in_a_later_block_is_noticed(values, start):
    for position in range(start, start + 100):
        values[position][0] += values[position - 1][0]
    assert values.has_lost_change


def test_a_change_that_no_reading_misses_is_not_noticed(values):
    edit(islice(values, 1, None))
    assert next(iter(values)) == [0]
    edit([values[0]])
    assert values[0] == [0, 0]
    assert not values.has_lost_change


def test_one_pass_compares_nothing(values, monkeypatch):
    compared = []
    monkeypatch.setattr(groups, "is_changed", lambda *pair: compared.append(pair))
    edit(values)
    assert compared == []
    list(values)
    assert 2 < len(compared) < 100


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


def test_an_error_after_a_lost_change_names_the_remedy(tmp_path):
    def largest(key, rows):
        for row in rows:
            row["amount"] = 1
        return max(row["amount"] for row in rows)

    job = FunctionJob(list, largest, None)
    records = [(b"shop", 3 << 20, "", [pickle.dumps({})])] * 2
    with pytest.raises(KeyError) as caught:
        Task(job, Layout(1, tmp_path, tmp_path, None), 0).run(job.reduce, iter([records]), is_last=True)
    assert "'shop'" in caught.value.__notes__[-1] and "list(values)" in caught.value.__notes__[-1]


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
