"""The by-value pickler finds registered reducers without running Python code for each object."""

from __future__ import annotations

import copyreg
import pickle
import sys
from collections import Counter
from types import SimpleNamespace

import pytest

from zcluster.tasks.shipping.pickling.pickler import VALUE, Pickler
from zcluster.tasks.shipping.pickling.placeholders import Unavailable


class Record:
    pass


def test_the_search_for_a_reducer_runs_no_python_code() -> None:
    pickler, records = Pickler(VALUE), [Record() for _ in range(100)]
    calls: Counter[str] = Counter()
    earlier = sys.getprofile()
    sys.setprofile(lambda frame, event, _: calls.update([frame.f_code.co_name] if event == "call" else []))
    try:
        pickler.dumps(records)
    finally:
        sys.setprofile(earlier)
    assert calls["reduce"] >= len(records)
    assert calls["__getitem__"] + calls["__missing__"] < len(records)


def test_a_reducer_that_is_registered_during_pickling_applies(monkeypatch: pytest.MonkeyPatch) -> None:
    def register(_: object) -> tuple[type, tuple[()]]:
        monkeypatch.setitem(copyreg.dispatch_table, Record, lambda _: (int, ()))
        return str, ()

    monkeypatch.setitem(copyreg.dispatch_table, SimpleNamespace, register)
    assert pickle.loads(Pickler(VALUE).dumps([SimpleNamespace(), Record()])) == ["", 0]


class Moody:
    def __init__(self, refuses):
        self.refuses = refuses

    def __reduce__(self):
        if self.refuses:
            raise TypeError("not now")
        return Moody, (False,)


def test_lenient_pickler_judges_each_instance_of_a_class():
    first, second = pickle.loads(Pickler(VALUE, lenient=True).dumps([Moody(False), Moody(True)]))
    assert (type(first), type(second)) == (Moody, Unavailable)
