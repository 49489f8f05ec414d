"""Generated chunks give what the standard pickler gives with one pickle for each argument and each result."""

import copyreg
import pickle
import random
from collections import OrderedDict
from dataclasses import dataclass, field

import pytest

from tests.depth import deep
from zcluster.tasks.protocol import CHUNK, RETURNED
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.calls import run_call
from zcluster.tasks.shipping.together import copy_result, count_fitting, join_arguments


@dataclass
class Record:
    part: object


@dataclass
class Unloadable:
    part: object

    def __setstate__(self, state):
        if state["part"] == 1:
            raise ValueError
        vars(self).update(state)


class Heir(Unloadable):
    pass


@dataclass
class Slotted:
    __slots__ = ("__dict__", "__weakref__", "part")
    part: object


@dataclass(frozen=True)
class Key:
    part: object = field(hash=False)


class Text(str):
    def __repr__(self):
        return f"Text({self.part!r})"


def text_with(part):
    text = Text("a")
    text.part = part
    return text


KINDS = [Record, Unloadable, Heir, Slotted, text_with, lambda part: {"a": text_with(part)}]
KINDS += [lambda part: {Key(part): 1}, lambda part: OrderedDict(a=part), lambda part: bytearray(1)]
KINDS += [lambda part: [part], lambda part: {"a": part}, lambda part: (part, 1), lambda part: [part, part]] * 3


def generate(rng, made, kind=None):
    """Return a value, which is now and then one of those that were `made` before."""
    if made and rng.random() < 0.15:
        return rng.choice(made)
    if kind is None and rng.random() < 0.6:
        return rng.choice([1, 2.5, None, "text", b"bytes"])
    made.append((kind or rng.choice(KINDS))(generate(rng, made)))
    return made[-1]


def change(value):
    """Change every part that can change, and return a description."""
    if isinstance(value, dict):
        for part in [*value, *value.values()]:
            change(part)
        value[len(value)] = 0
    elif isinstance(value, list | tuple):
        for part in value:
            change(part)
    elif hasattr(value, "part"):
        change(value.part)
        if isinstance(value.part, str | float):
            object.__setattr__(value, "part", value.part * 2)
    if isinstance(value, list | bytearray):
        value.append(0)
    return repr(value)


def alone(function, value):
    try:
        return function(pickle.loads(pickle.dumps(value)))
    except ValueError:
        return None


def run(function, calls):
    status, data, buffers = run_call(function, *payload.dump((calls,)), CHUNK)
    assert status == RETURNED
    return payload.load(data, buffers)[1]


@pytest.mark.medium
def test_joined_arguments_share_neither_a_part_nor_an_error():
    joined = 0
    for seed in range(deep(1500)):
        rng, made = random.Random(seed), []
        kind = rng.choice(KINDS)
        items = [generate(rng, made, kind) for _ in range(3)]
        calls = join_arguments(payload.Singles(items), items, 10_000)
        if calls is not None:
            joined += 1
            assert run(change, calls) == [alone(change, item) for item in items], seed
    assert joined > 150


@pytest.mark.medium
def test_a_copied_result_stays_as_it_was_returned():
    copied = 0
    copiers = {}
    for seed in range(deep(1500)):
        value = generate(random.Random(seed), [])
        expected, copy = alone(repr, value), copy_result(value, copiers)
        if copy is not None:
            copied += 1
            changed = alone(change, value)
            change(value)
            assert repr(copy) == expected, seed
            assert change(copy) == changed, seed  # a part that occurred twice still does
    assert copied > 100


def test_cycles_large_chunks_and_registered_classes_stay_separate(monkeypatch):
    cycle = []
    cycle.append(cycle)
    monkeypatch.setitem(copyreg.dispatch_table, Record, lambda record: (int, ()))
    for items in ([cycle, []], [["x" * 200], []], [Record(1), Record(2)]):
        assert join_arguments(items, items, 200) is None


def test_a_result_whose_class_goes_by_value_is_pickled_at_once():
    assert copy_result(type("Record", (), {"numbers": []})(), {}) is None  # a later call could change `numbers`


def test_items_with_many_parts_are_not_searched():
    items = [[[0] * 100], [[1] * 100]]
    assert join_arguments(items, items, 10_000) is None


def test_long_texts_end_a_chunk_unless_they_repeat():
    texts = [f"{number:10000}" for number in range(5)]
    assert count_fitting(texts, 35_000) == 3
    assert count_fitting(texts, 1) == 1
    assert count_fitting(texts[:1] * 5, 1) == 5
    assert count_fitting([1, 2, "three"], 1) == 3
