"""Recognize records: objects whose pickle is just their class and their fields, and runs no code of the program.

Records are slow to pickle one by one. So a chunk sends their class once, and a row with the fields of each.

The receiver's class may have hooks that the sender's lacks. So the receiver's unpickler builds each record, with the
same opcodes as in the record's own pickle. It gets the class and the row as out-of-band buffers, which it passes on
without examining them.

Python documents that only for objects with a buffer, but `persistent_load`, the documented way, takes 1.3 to 2.7 times
as long. So this way is tried at first use. Where it fails, nothing counts as a record, and each is pickled as usual.
"""

import operator
import pickle
import sys
from collections import namedtuple
from collections.abc import Sequence
from functools import cache, lru_cache, partial
from types import GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any, Final, Generic

from zcluster.tasks.shipping.payload import _load_separately
from zcluster.tasks.shipping.pickling import reducers
from zcluster.tasks.shipping.pickling.plain import Evaluated

_HOOKS: Final = frozenset(
    ("__new__", "__del__", "__slots__", "__getattr__", "__getattribute__", "__reduce__", "__reduce_ex__")
) | {"__getstate__", "__setstate__", "__getnewargs__", "__getnewargs_ex__", "__class__"}
_ROW_HOOKS: Final = (_HOOKS - {"__slots__"}) | {"__setattr__"}
_TUPLE_HOOKS: Final = {"__new__", "__getnewargs__"}
_FROZEN_HOOKS: Final = {"__getstate__", "__setstate__"}
_FROM_ARGUMENTS: Final = pickle.NEXT_BUFFER + pickle.NEXT_BUFFER + pickle.NEWOBJ
_FROM_STATE: Final = pickle.NEXT_BUFFER + pickle.EMPTY_TUPLE + pickle.NEWOBJ + pickle.NEXT_BUFFER + pickle.BUILD


def to_rows(records: list[Any]) -> list[Any]:
    """Return what the pickle of each record holds besides their one class. Empty if a record has no such row."""
    kind = type(records[0])
    row_of: Any = kind.__getstate__
    if issubclass(kind, tuple):
        row_of = tuple
    elif kind.__dictoffset__:
        row_of = vars
    try:
        rows = list(map(row_of, records))
    except AttributeError:  # a frozen dataclass has an empty slot
        return []
    return rows if all(rows) else []


def as_list(kind: type, rows: list[Any]) -> Evaluated:
    """Return an object that unpickles as a list of the records."""
    opcodes = pickle.MARK + _opcodes(kind) * len(rows) + pickle.LIST + pickle.STOP
    parts = [kind] * (2 * len(rows))
    parts[1::2] = rows
    return Evaluated(operator.call, partial(pickle.loads, opcodes, buffers=parts))


def as_calls(kind: type, rows: list[Any]) -> Evaluated:
    """Return an object that unpickles as `payload.Separate` does: building a record is a part of its own call."""
    opcodes = _opcodes(kind) + pickle.TUPLE1 + pickle.STOP
    parts = Evaluated(dict, Evaluated(enumerate, Evaluated(zip, [kind] * len(rows), rows)))
    return Evaluated(_load_separately, [opcodes] * len(rows), parts, ())


def _opcodes(kind: type) -> bytes:
    return _FROM_ARGUMENTS if issubclass(kind, tuple) else _FROM_STATE


@cache
def _buffers_may_be_objects() -> bool:
    """Return whether this Python's unpickler builds records from the classes and rows in its `buffers`."""
    opcodes = _FROM_ARGUMENTS + _FROM_STATE + pickle.TUPLE2 + pickle.STOP
    try:
        built = pickle.loads(opcodes, buffers=[complex, (1, 2), SimpleNamespace, {"x": 3}])
    except Exception:
        return False
    return bool(built == (1 + 2j, SimpleNamespace(x=3)))


def has_plain_dictionary(kind: type) -> bool:
    """Return whether the pickle of an instance is just the name of its class and its `__dict__`."""
    if type(kind) is not type or kind.__bases__ != (object,) or "__weakref__" not in vars(kind):
        return False
    shows_fields = type(vars(kind).get("__dict__")) is GetSetDescriptorType
    return shows_fields and _HOOKS.isdisjoint(vars(kind)) and _goes_by_name(kind) and _buffers_may_be_objects()


def row_fields(kind: type) -> Sequence[str]:
    """Return the fields of a named tuple or of a class with slots. Empty for others, and for one with its own hooks."""
    if type(kind) is not type or kind.__dictoffset__ or not _goes_by_name(kind) or not _buffers_may_be_objects():
        return ()
    bodies = [vars(base).copy() for base in reversed(kind.__mro__) if base not in (object, tuple, Generic)]
    if not all(type(body.get("__slots__")) in (tuple, list, dict) for body in bodies):
        return ()
    attributes = {name: value for body in bodies for name, value in body.items()}
    slots = [name for body in bodies for name in body["__slots__"] if name != "__weakref__"]
    if issubclass(kind, tuple):
        return _tuple_fields(kind, attributes)
    return _slot_fields(kind, attributes, slots)


def _goes_by_name(kind: type) -> bool:
    namespace = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    return namespace.get(kind.__qualname__) is kind and not reducers.is_registered(kind)


def _tuple_fields(kind: type, attributes: dict[str, Any]) -> Sequence[str]:
    """Return the names of the fields, if the class has only the hooks that `namedtuple` writes."""
    names = attributes.get("_fields")
    if type(names) is not tuple or attributes.keys() & {*_ROW_HOOKS, "__iter__", "__len__"} != _TUPLE_HOOKS:
        return ()
    if _has_code_of(kind, _sample_tuple(*map(str, names)), _TUPLE_HOOKS):
        return names
    return ()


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
    if set(names) <= set(slots) and _has_code_of(kind, _sample_frozen(), _FROZEN_HOOKS):
        return names
    return ()


def _has_code_of(kind: type, sample: type, methods: set[str]) -> bool:
    return all(getattr(getattr(kind, name), "__code__", None) == getattr(sample, name).__code__ for name in methods)


@lru_cache
def _sample_tuple(*names: str) -> type:
    return namedtuple("Sample", names, rename=True)


@cache
def _sample_frozen() -> type:
    from dataclasses import make_dataclass  # slow to import

    return make_dataclass("Sample", [], frozen=True, slots=True)
