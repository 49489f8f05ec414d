"""Each private name of cloudpickle that we use still does what we rely on."""

from __future__ import annotations

import abc
import enum
import sys
import types

import cloudpickle
import pytest

from zcluster.tasks.shipping.pickling import cloudpickle_internals as internals


def test_its_reducers() -> None:
    make, args = internals.reducers()[types.MappingProxyType](types.MappingProxyType({"a": 1}))
    assert make(*args) == {"a": 1}


def test_modules_that_are_registered_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    package, module = types.ModuleType("sample"), types.ModuleType("sample.part")
    monkeypatch.setitem(sys.modules, "sample", package)
    assert not internals.is_registered(module)
    cloudpickle.register_pickle_by_value(package)
    try:
        assert internals.is_registered(module)
        assert "sample" in internals.registered_names()
    finally:
        cloudpickle.unregister_pickle_by_value(package)


def test_class_numbers() -> None:
    first, second = type("First", (), {}), type("Second", (), {})
    number = internals.class_number(first)
    assert internals.class_number(first) == number != internals.class_number(second)
    assert internals.numbered_classes()[number] is first
    assert internals.give_number(second, number) is first
    internals.forget_numbers()
    assert number not in internals.numbered_classes()
    assert internals.class_number(first) != number


def test_making_a_class_and_an_enumeration() -> None:
    cls = internals.class_maker()(abc.ABCMeta, "Shape", (dict,), {"sides": 3}, "number of Shape", "unused")
    assert (type(cls), cls.__bases__, vars(cls)["sides"]) == (abc.ABCMeta, (dict,), 3)
    assert internals.class_number(cls) == "number of Shape"
    color = internals.enum_maker()(
        (enum.Enum,), "Color", "Outer.Color", {"RED": 1}, "paint", "number of Color", "unused"
    )
    assert (color(1).name, color.__qualname__, color.__module__) == ("RED", "Outer.Color", "paint")
    assert internals.class_number(color) == "number of Color"


def test_the_attributes_of_a_class() -> None:
    cls = abc.ABCMeta("Shape", (), {"sides": 3})
    cls.register(int)
    attributes = internals.class_attributes(cls)
    assert (attributes["sides"], attributes["_abc_impl"]) == (3, [int])
    assert attributes.keys().isdisjoint(("__dict__", "__weakref__"))


@pytest.mark.parametrize("kind", [type(None), types.FunctionType])
def test_types_of_the_interpreter(kind: type) -> None:
    make, args = internals.builtin_type_reduction(kind)
    assert make(*args) is kind
