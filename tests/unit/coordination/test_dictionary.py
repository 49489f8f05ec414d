"""A shared dictionary behaves like a `dict`, except that other clients may change it concurrently."""

from __future__ import annotations

import pickle
import sys
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

from tests.unit.coordination.memory import Client, Store
from zcluster.coordination import Dict
from zcluster.errors import Unpicklable, WrongType


@pytest.fixture
def shared() -> Dict[object, object]:
    return Dict(Client(Store()), "d")


def test_does_as_a_dict_does(shared: Dict[object, object]) -> None:
    plain: dict[object, object] = {}
    for each in (plain, shared):
        each["a"] = [1, {"x": (2,)}]
        each[("t", 1, None)] = None
        each.update({"b": 2}, c=3)
        each.update([("e", b"\xff")])
        assert each.setdefault("b", 5) == 2
        assert each.setdefault("f") is None
        assert each.pop("c") == 3
        assert each.pop("c", 7) == 7
        del each["e"]
        with pytest.raises(KeyError):
            each.pop("c")
        with pytest.raises(KeyError):
            del each["c"]
        with pytest.raises(KeyError):
            each["c"]
        assert each.get("c") is None
        assert "a" in each and "c" not in each
        assert len(each) == 4
    assert shared == plain
    assert shared.copy() == plain == dict(shared)
    assert set(shared) == set(plain) == set(shared.keys())
    assert dict(shared.items()) == plain
    assert len(shared.values()) == 4


def test_types_of_keys_differ_as_in_a_dict(shared: Dict[object, object]) -> None:
    keys = [1, "1", 1.5, "1.5", None, "null", ("a", 1), '["a",1]', "", "a/b", "a\nb", "ö", -(10**30), ()]
    plain = {key: number for number, key in enumerate(keys)}
    for key, number in plain.items():
        shared[key] = number
    assert shared.copy() == plain
    for equal in (True, 1.0):
        assert shared[equal] == plain[equal]
    for wrong in ([1], b"1", float("nan"), ("a", {})):
        with pytest.raises(WrongType):
            shared[wrong] = 1
        with pytest.raises(WrongType):
            _ = wrong in shared


def test_names_do_not_mix() -> None:
    client = Client(Store())
    names = ["a", "a/b", "a%2Fb", 'a/"b"', ""]
    for name in names:
        Dict[str, str](client, name)["b"] = name
    for name in names:
        assert Dict[str, str](client, name).copy() == {"b": name}
    Dict[str, str](client, "a").clear()
    assert [len(Dict[str, str](client, name)) for name in names] == [0, 1, 1, 1, 1]


def test_others_see_changes_at_once() -> None:
    store = Store()
    mine, theirs = (Dict[str, int](Client(store), "d") for _ in range(2))
    mine["a"] = 1
    assert theirs.pop("a") == 1
    assert "a" not in mine


@pytest.mark.medium
def test_popitem_and_clear(shared: Dict[object, object]) -> None:
    shared.update(a=1, b=2)
    assert {shared.popitem(), shared.popitem()} == {("a", 1), ("b", 2)}
    with pytest.raises(KeyError):
        shared.popitem()
    shared.update({number: number for number in range(2_500)})
    shared.clear()
    assert not shared


def test_what_cannot_be_pickled_changes_nothing(shared: Dict[object, object]) -> None:
    with pytest.raises(Unpicklable, match="generator"):
        shared.update({"a": 1, "b": (number for number in ())})
    assert len(shared) == 0
    shared["function"] = lambda: 5
    assert shared["function"]() == 5  # type: ignore[operator]


def test_keys_come_in_their_order(shared: Dict[object, object]) -> None:
    keys = [None, -10, -2, 1.5, 2, 10, "", "a", "a\n", "a b", 'a"', (), (2, "b"), (10,), ("a", None)]
    shared.update(dict.fromkeys(reversed(keys)))
    assert list(shared) == list(shared.copy()) == keys
    assert shared.popitem() == (keys[-1], None)


SCRIPT = """
import dataclasses, enum, typing
class State(enum.Enum):
    DONE = 1
class Pair(typing.NamedTuple):
    state: State
@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    def version(self):
        return VERSION
    @dataclasses.dataclass
    class Label:
        text: str
def make_local():
    class Point:
        pass
    return Point()
"""


def run_script(monkeypatch: pytest.MonkeyPatch, source: str) -> Any:
    """Run `source` as the main script of a program that has pickled nothing yet."""
    script = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()
    exec(compile(source, "script.py", "exec", dont_inherit=True), vars(script))
    return script


def test_values_of_a_scripts_classes_equal_those_of_its_next_run(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Client(Store())
    shared: Dict[str, Any] = Dict(client, "d")
    first = run_script(monkeypatch, f"{SCRIPT}VERSION = 1")
    shared["own"] = [first.Point(1), first.Point.Label("a"), first.Pair(first.State.DONE)]
    shared["local"] = first.make_local()
    client.kv.put('zcluster/dict/d/"from an earlier release"', cloudpickle.dumps({first.Point(2): first.State.DONE}))

    second = run_script(monkeypatch, f"{SCRIPT}VERSION = 2")
    assert shared["own"] == [second.Point(1), second.Point.Label("a"), second.Pair(second.State.DONE)]
    assert shared["own"][0].version() == second.Point(0).version() == 2
    assert not isinstance(shared["local"], second.Point)
    assert shared["from an earlier release"] == {second.Point(2): second.State.DONE}

    run_script(monkeypatch, "from pathlib import Path as Point")
    assert (shared["own"][0].x, shared["own"][0].version()) == (1, 1)
    assert pickle.loads(client.kv.get('zcluster/dict/d/"own"'))[0].x == 1  # a plain pickle


def test_value_whose_class_cannot_be_copied_is_stored_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    script = run_script(monkeypatch, "import threading\nclass Job:\n    mutex = threading.Lock()")
    shared: Dict[str, object] = Dict(Client(Store()), "d")
    shared["job"] = script.Job()
    assert isinstance(shared["job"], script.Job)
