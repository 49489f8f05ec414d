"""Which arguments and results of a chunk may share one pickle. That is several times faster than a pickle for each.

Each call must still have its own copies, and its own error. So the values share no part that can change, and no code
of the program runs when they are pickled or loaded. All others are `payload.Separate` or `payload.PickledResult`.
"""

from __future__ import annotations

import pickle
import sys
from itertools import chain, compress
from typing import Any, Final

from zcluster.shipping.payload import ATOMS, finds_names
from zcluster.shipping.pickling import reducers
from zcluster.shipping.pickling.plain import BoundedFile, Evaluated

PARTS_MAX: Final = 32
"""For items with more parts, on average, the check costs more than a pickle for each."""
_CONTAINERS: Final = frozenset((tuple, list, dict, set, frozenset))
_HOOKS: Final = frozenset(
    ("__new__", "__del__", "__slots__", "__getattr__", "__getattribute__", "__reduce__", "__reduce_ex__")
) | {"__getstate__", "__setstate__", "__getnewargs__", "__getnewargs_ex__"}


def join_arguments(calls: object, items: list[Any], bytes_max: int) -> object | None:
    """Return an object that pickles as `calls`, which hold the `items`; or None if those must be separate."""
    kind = type(items[0])
    if kind not in _CONTAINERS and len(set(map(type, items))) == 1:
        if len(set(map(id, items))) == len(items) and all(map(_is_plain_array, items)):
            return calls if sum(item.nbytes for item in items) <= bytes_max else None
        if _is_record(kind):  # a runner that lacks the class fails each call alike
            items = list(map(vars, items))
    if not _are_independent(items):
        return None
    file = BoundedFile(bytes_max)
    try:
        pickle.dump(calls, file, 5)
    except Exception:  # they are too big, or their class has no name
        return None
    data = file.getvalue()
    return Evaluated(pickle.loads, data) if kind in _CONTAINERS or finds_names(data, True) else None


def copy_result(value: Any) -> Any | None:
    """Return a copy that later calls cannot change, or None if only pickling can make one."""
    kind = type(value)
    if kind is dict or kind is list:
        if len(value) > PARTS_MAX or not ATOMS.issuperset(map(type, value)):
            return None
        return value.copy() if kind is list or ATOMS.issuperset(map(type, value.values())) else None
    if _is_plain_array(value) and value.flags.forc:
        return value.copy(order="A")
    if _is_record(kind) and (fields := copy_result(vars(value))) is not None:
        copy = object.__new__(kind)
        vars(copy).update(fields)
        return copy
    return None


def _are_independent(values: list[Any]) -> bool:
    """Return whether the values consist only of atoms and built-in containers, and no container occurs twice."""
    seen: set[int] = set()
    room = PARTS_MAX * len(values)
    while True:  # level by level, so that no Python code runs for each value
        kinds = set(map(type, values))
        if kinds <= ATOMS or not kinds <= ATOMS | _CONTAINERS:
            return kinds <= ATOMS
        if not kinds <= _CONTAINERS:
            values = list(compress(values, map(_CONTAINERS.__contains__, map(type, values))))
        expected = len(seen) + len(values)
        seen.update(map(id, values))
        room -= sum(map(len, values))
        if len(seen) < expected or room < 0:
            return False
        dictionaries = values if kinds == {dict} else filter(dict.__instancecheck__, values)
        values = [*chain.from_iterable(values), *chain.from_iterable(map(dict.values, dictionaries))]


def _is_plain_array(value: Any) -> bool:
    return type(value) is getattr(sys.modules.get("numpy"), "ndarray", None) and value.dtype.kind in "biufc"


def _is_record(kind: type) -> bool:
    """Return whether the pickle of an instance is just the name of its class and its `__dict__`."""
    if type(kind) is not type or kind.__bases__ != (object,) or "__weakref__" not in vars(kind):
        return False
    if getattr(sys.modules.get(kind.__module__), "__dict__", {}).get(kind.__qualname__) is not kind:
        return False
    return _HOOKS.isdisjoint(vars(kind)) and kind not in reducers.tables().by_value["result"]
