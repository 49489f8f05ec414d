"""Recognize records: objects whose pickle is just their class and their fields, and runs no code of the program.

Named tuples and objects with slots are slow to pickle one by one. So a chunk sends only their fields, as rows. Such a
pickle needs only the standard library, and so a process of any release can load it.
"""

from __future__ import annotations

import operator
import sys
from collections import namedtuple
from collections.abc import Sequence
from functools import cache, lru_cache
from types import MemberDescriptorType
from typing import Any, Final, Generic

from zcluster.shipping.pickling import reducers
from zcluster.shipping.pickling.plain import Evaluated

_HOOKS: Final = frozenset(
    ("__new__", "__del__", "__slots__", "__getattr__", "__getattribute__", "__reduce__", "__reduce_ex__")
) | {"__getstate__", "__setstate__", "__getnewargs__", "__getnewargs_ex__"}
_ROW_HOOKS: Final = (_HOOKS - {"__slots__"}) | {"__class__", "__setattr__"}
_TUPLE_HOOKS: Final = {"__new__", "__getnewargs__"}
_FROZEN_HOOKS: Final = {"__getstate__", "__setstate__"}


def to_rows(records: list[Any], names: Sequence[str]) -> list[tuple[Any, ...]]:
    """Return the fields of records of one class, or an empty list if a record has other fields than its class."""
    if isinstance(records[0], tuple):
        return list(map(tuple, records)) if set(map(len, records)) == {len(names)} else []
    try:
        return list(zip(*(map(operator.attrgetter(name), records) for name in names), strict=True))
    except AttributeError:
        return []


def from_rows(kind: type, names: Sequence[str], rows: list[tuple[Any, ...]]) -> Evaluated:
    """Return an object that unpickles as a list of records, through the same methods as their own pickles."""
    new, kinds = Evaluated(getattr, kind, "__new__"), [kind] * len(rows)
    columns = (list(map(operator.itemgetter(index), rows)) for index in range(len(names)))
    if issubclass(kind, tuple):
        return _mapped(new, kinds, *columns)
    records = _mapped(new, kinds)
    if hasattr(kind, "__setstate__"):
        assignments = [_mapped(Evaluated(getattr, kind, "__setstate__"), records, rows)]
    else:
        assignments = [_mapped(setattr, records, [name] * len(rows), next(columns)) for name in names]
    return Evaluated(operator.getitem, (records, assignments), 0)


def _mapped(function: Any, *iterables: Any) -> Evaluated:
    return Evaluated(list, Evaluated(map, function, *iterables))


def has_plain_dictionary(kind: type) -> bool:
    """Return whether the pickle of an instance is just the name of its class and its `__dict__`."""
    if type(kind) is not type or kind.__bases__ != (object,) or "__weakref__" not in vars(kind):
        return False
    return _HOOKS.isdisjoint(vars(kind)) and _goes_by_name(kind)


def row_fields(kind: type) -> Sequence[str]:
    """Return the fields of a named tuple or of a class with slots. Empty for others, and for one with its own hooks."""
    if type(kind) is not type or kind.__dictoffset__ or not _goes_by_name(kind):
        return ()
    bodies = [vars(base).copy() for base in reversed(kind.__mro__) if base not in (object, tuple, Generic)]
    if not all(type(body.get("__slots__")) in (tuple, list, dict) for body in bodies):
        return ()
    attributes = {name: value for body in bodies for name, value in body.items()}
    slots = [name for body in bodies for name in body["__slots__"] if name != "__weakref__"]
    return _tuple_fields(kind, attributes) if issubclass(kind, tuple) else _slot_fields(kind, attributes, slots)


def _goes_by_name(kind: type) -> bool:
    namespace = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    return namespace.get(kind.__qualname__) is kind and not reducers.is_registered(kind)


def _tuple_fields(kind: type, attributes: dict[str, Any]) -> Sequence[str]:
    """Return the names of the fields, if the class has only the hooks that `namedtuple` writes."""
    names = attributes.get("_fields")
    if type(names) is not tuple or attributes.keys() & {*_ROW_HOOKS, "__iter__", "__len__"} != _TUPLE_HOOKS:
        return ()
    return names if _has_code_of(kind, _sample_tuple(*map(str, names)), _TUPLE_HOOKS) else ()


def _slot_fields(kind: type, attributes: dict[str, Any], slots: list[str]) -> Sequence[str]:
    """Return the slots, if nothing hides one, and the class has no hooks or only those of a frozen dataclass."""
    if any(type(attributes.get(name)) is not MemberDescriptorType for name in slots):
        return ()
    hooks = attributes.keys() & _ROW_HOOKS
    if not hooks:
        return slots
    if hooks - {"__setattr__"} != _FROZEN_HOOKS or "__dataclass_fields__" not in attributes:
        return ()
    from dataclasses import fields  # slow to import

    names = [field.name for field in fields(kind)]
    return names if set(names) <= set(slots) and _has_code_of(kind, _sample_frozen(), _FROZEN_HOOKS) else ()


def _has_code_of(kind: type, sample: type, methods: set[str]) -> bool:
    return all(getattr(getattr(kind, name), "__code__", None) == getattr(sample, name).__code__ for name in methods)


@lru_cache
def _sample_tuple(*names: str) -> type:
    return namedtuple("Sample", names, rename=True)


@cache
def _sample_frozen() -> type:
    from dataclasses import make_dataclass  # slow to import

    return make_dataclass("Sample", [], frozen=True, slots=True)
