"""Chunks of generated records give what the standard pickler gives with one pickle for each argument and result."""

import copyreg
import pickle
import random
from collections import Counter, namedtuple
from dataclasses import dataclass
from functools import cache
from typing import Generic, NamedTuple, TypeVar

import pytest

from tests.depth import deep
from zcluster.tasks.protocol import CHUNK, DIVISIBLE, RETURNED
from zcluster.tasks.shipping import calls, payload
from zcluster.tasks.shipping import records as recognizing
from zcluster.tasks.shipping.pickling.plain import Evaluated
from zcluster.tasks.shipping.together import copy_result, join_arguments, join_results

T = TypeVar("T")
Pair = namedtuple("Pair", "x y")
Renamed = namedtuple("Renamed", "x def", rename=True)
hook_calls = Counter()


class Typed(NamedTuple, Generic[T]):
    x: T
    y: object = "default"


@dataclass(slots=True)
class Slotted:
    x: object
    y: object

    def __post_init__(self):
        hook_calls["__post_init__"] += 1


@dataclass(slots=True, frozen=True)
class Frozen:
    y: object
    x: object


@dataclass
class Ordinary:
    x: object
    y: object


class Single:
    __slots__ = ("__weakref__", "x")


def derive(name, base, slots=(), **body):
    """Make a subclass that pickles by its name."""
    name += base.__name__
    globals()[name] = type(name, (base,), body if slots is None else {"__slots__": slots, **body})
    return globals()[name]


def with_hook(base, name):
    def hook(*arguments):
        hook_calls[name] += 1
        return getattr(base, name)(*arguments)

    return derive(name, base, **{name: hook})


PLAIN = [Pair, Renamed, Typed, Slotted, Frozen, Single, derive("Longer", Single, ["y"])]
PLAIN += [derive("Heir", base) for base in (Pair, Slotted, Frozen)]
PLAIN += [derive("Longer", Frozen, ("z",))]
ODD = [
    *(derive("Open", base, None) for base in (Pair, Slotted)),
    *(with_hook(base, name) for base in (Pair, Slotted, Frozen) for name in ("__new__", "__reduce_ex__")),
    *(with_hook(base, "__getstate__") for base in (Pair, Slotted, Frozen)),
    *(with_hook(Pair, name) for name in ("__getnewargs__", "__iter__")),
    with_hook(Slotted, "__setattr__"),
    with_hook(Frozen, "__setstate__"),
    derive("Doubling", Slotted, x=property(Slotted.x.__get__, lambda self, x: Slotted.x.__set__(self, [x, x]))),
    derive("Private", Single, ("__y",)),
    derive("Lettered", Single, "xx"),
    derive("Fielded", list, ("x",)),
    derive("Bare", tuple, _fields=("x", "y")),
    derive("Empty", object),
]


def slots_of(kind):
    return [slot for base in kind.__mro__ for slot in vars(base).values() if type(slot) is type(Single.x)]


def generate_part(rng, made):
    if rng.random() < 0.7:
        return rng.choice([1, True, -0.0, None, "text", "\udc80", b"bytes", 2**70])
    if made and rng.random() < 0.3:
        return rng.choice(made)
    part = generate_part(rng, made)
    made.append(rng.choice([[part], [part], {"a": part}, (part,), Pair(part, 0)]))
    return made[-1]


def generate_record(rng, made, kind):
    """Return a record that may lack a field, share its parts with those `made` before, or contain itself."""
    if issubclass(kind, tuple):
        record = tuple.__new__(kind, [generate_part(rng, made) for _ in range(1 if rng.random() < 0.03 else 2)])
    else:
        record = kind.__new__(kind)
        for slot in slots_of(kind):
            if rng.random() < 0.97 or issubclass(kind, Frozen):
                slot.__set__(record, generate_part(rng, made))
    if hasattr(record, "__dict__"):
        record.note = 1
    if isinstance(record, list):
        record.append(1)
    if made and type(made[-1]) is list and rng.random() < 0.1:
        made[-1].append(record)
    return record


def generate_chunk(seed):
    rng, made = random.Random(seed), []
    kinds = rng.choices(rng.choice([PLAIN, ODD]), k=rng.choice([1, 1, 1, 2]))
    records = [generate_record(rng, made, rng.choice(kinds)) for _ in range(3)]
    return rng.choices(records, k=3)


def describe(value, seen):
    """Describe the types, the contents and the identities in a value, without its hooks. `seen` collects its parts."""
    if type(value) in payload.ATOMS:
        return repr(value)
    if id(value) in seen:
        return list(seen).index(id(value))
    seen[id(value)] = value
    parts = list(value.values() if type(value) is dict else getattr(value, "__dict__", {}).values())
    if isinstance(value, tuple | list):
        parts += value[:]
    for slot in slots_of(type(value)):
        try:
            parts.append(slot.__get__(value))
        except AttributeError:
            parts.append("no value")
    return type(value), [describe(part, seen) for part in parts]


def change(record):
    parts = {}
    describe(record, parts)
    for part in parts.values():
        if type(part) is list:
            part.append(0)
    for slot in slots_of(type(record))[:1]:
        slot.__set__(record, "changed")


def observe(transfer, seed):
    """Return what arrives of a chunk, and the calls of hooks on the way."""
    records = generate_chunk(seed)
    hook_calls.clear()
    try:
        return describe(transfer(records), {}), dict(hook_calls)
    except TypeError:  # a named tuple lacks a field
        return None


def run(function, chunk):
    status, data, buffers = calls.run_call(function, *payload.dump((chunk,)), CHUNK)
    assert status == RETURNED
    _, results, failures = payload.load(data, buffers)
    if failures:
        raise payload.load_exception(failures[min(failures)])
    return results


def copy_singly(records):
    return [pickle.loads(pickle.dumps(record, 5)) for record in records]


@pytest.mark.parametrize("form", [payload.Singles, lambda records: list(zip(records))])
def test_each_call_gets_the_record_that_its_own_pickle_gives(form):
    joined = []

    def send(records):
        chunk = join_arguments(form(records), records, 10_000)
        if chunk is None:
            return copy_singly(records)
        joined.append(type(records[0]))
        received = []
        run(received.append, chunk)
        return received

    for seed in range(deep(800)):
        assert observe(send, seed) == observe(copy_singly, seed), seed
    assert set(joined) == set(PLAIN)


def test_each_result_is_the_record_that_its_own_pickle_gives():
    def changing(records):
        for record in records:
            yield record
            change(record)

    def return_in_chunk(records):
        results = changing(records)
        return run(lambda _: next(results), payload.Singles(range(len(records))))

    for seed in range(deep(800)):
        assert observe(return_in_chunk, seed) == observe(lambda records: copy_singly(changing(records)), seed), seed


@pytest.mark.parametrize("kind", [Pair, Typed, Slotted, Frozen, Ordinary])
def test_results_travel_as_rows_that_need_no_code_of_zcluster(kind):
    records = [kind(number, [number]) for number in range(100)]
    joined = join_results([copy_result(record, {}) for record in records])
    assert type(joined) is Evaluated
    assert b"zcluster" not in pickle.dumps(joined)
    assert pickle.loads(pickle.dumps(joined)) == records


@pytest.mark.parametrize("kind", [Pair, Slotted, Frozen, Ordinary])
def test_records_travel_on_a_python_that_takes_only_real_buffers(kind, monkeypatch):
    real_loads = pickle.loads

    def loads(data, /, *, buffers=None):
        return real_loads(data, buffers=[memoryview(buffer) for buffer in buffers or ()])

    loads.__module__, loads.__qualname__ = "pickle", "loads"
    monkeypatch.setattr(pickle, "loads", loads)
    monkeypatch.setattr(payload, "_loads", loads)
    monkeypatch.setattr(recognizing, "_buffers_may_be_objects", cache(recognizing._buffers_may_be_objects.__wrapped__))
    sent = [kind(number, [number]) for number in range(3)]
    assert join_arguments(payload.Singles(sent), sent, 10_000) is None
    assert run(sent.__getitem__, payload.Singles(range(3))) == sent


@pytest.mark.parametrize("kind", [Pair, Slotted, Frozen])
def test_large_records_end_a_chunk(kind, monkeypatch):
    monkeypatch.setattr(calls, "CHUNK_RESULT_BYTES", 25_000)
    chunk = calls.run_chunk(kind, [(0, bytes(10_000))] * 9, payload.dump_by_value, flags=DIVISIBLE)
    assert len(chunk.results) == 3


def test_registered_and_nameless_classes_stay_separate(monkeypatch):
    monkeypatch.setitem(copyreg.dispatch_table, Slotted, lambda record: (int, ()))
    for kind in (Slotted, namedtuple("Pair", "x y")):
        records = [kind(1, 2), kind(3, 4)]
        assert join_arguments(payload.Singles(records), records, 10_000) is None
        assert copy_result(records[0], {}) is None


def test_a_class_that_hides_its_dictionary_stays_separate():
    kind = derive("Hiding", object, None, __dict__=property(lambda _: {"shown": 1}))
    records = [kind(), kind()]
    assert join_arguments(payload.Singles(records), records, 10_000) is None
    assert copy_result(records[0], {}) is None


def test_rows_fit_the_class_that_the_receiver_has(monkeypatch):
    data = pickle.dumps(join_results([Pair(1, 2), Pair(3, 4)]))
    monkeypatch.setitem(globals(), "Pair", namedtuple("Pair", "x y z", defaults=[0]))  # as after a reload
    assert pickle.loads(data) == [(1, 2, 0), (3, 4, 0)]


@pytest.mark.parametrize("hook", ["__new__", "__setstate__", "__setattr__"])
@pytest.mark.parametrize("kind", [Pair, Slotted, Frozen, Ordinary])
def test_hooks_that_only_the_receiver_has_are_called_as_by_own_pickles(kind, hook, monkeypatch):
    records, seen = [kind(1, 2), kind(3, [4])], []
    own = pickle.dumps(records, 5)
    arguments = pickle.dumps(join_arguments(payload.Singles(records), records, 10_000))
    results = pickle.dumps(join_results(records))

    def note(first, *others):
        seen.append(others)
        return kind.__new__(first, *others) if hook == "__new__" else None

    def calls_of_hook(data):
        seen.clear()
        assert len(list(pickle.loads(data))) == 2
        return seen.copy()

    monkeypatch.setitem(globals(), kind.__name__, type(kind.__name__, (kind,), {hook: note}))
    assert calls_of_hook(arguments) == calls_of_hook(results) == calls_of_hook(own)


def test_a_hook_of_the_runner_runs_with_its_call_and_fails_only_that(monkeypatch):
    records, events = [Slotted(number, 0) for number in (1, 0, 2)], []
    chunk = join_arguments(payload.Singles(records), records, 10_000)
    monkeypatch.setattr(Slotted, "__setstate__", lambda _, state: events.append(2 // state[1]["x"]), raising=False)
    with pytest.raises(ZeroDivisionError):
        run(lambda _: events.append("call"), chunk)
    assert events == [2, "call", 1, "call"]


def test_an_object_without_fields_is_given_no_state(monkeypatch):
    records, states = [Ordinary(1, 2), object.__new__(Ordinary)], []
    joined = join_arguments(payload.Singles(records), records, 10_000), join_results(records)
    data = pickle.dumps(joined)
    monkeypatch.setattr(Ordinary, "__setstate__", states.append, raising=False)
    pickle.loads(data)
    assert states == [{"x": 1, "y": 2}] * 2
