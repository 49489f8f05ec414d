"""Which arguments and results of a chunk may share one pickle. That is several times faster than a pickle for each.

Each call must still have its own copies, and its own error. So the values share no part that can change, and no code
of the program runs when they are pickled or loaded. All others are `payload.Separate` or `payload.PickledResult`.
"""

import pickle
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, compress
from typing import Any, Final

import msgspec

from zcluster.tasks.protocol import INLINE_BYTES_MAX
from zcluster.tasks.shipping.payload import ATOMS, BY_NAME, SHORT_MAX, Singles, finds_names
from zcluster.tasks.shipping.pickling.plain import BoundedFile, Evaluated
from zcluster.tasks.shipping.records import as_calls, as_list, has_plain_dictionary, row_fields, to_rows

PARTS_MAX: Final = 32
"""For items with more parts, on average, the check costs more than a pickle for each."""
CONTAINERS_MAX: Final = 8
_CONTAINERS: Final = frozenset((tuple, list, dict, set, frozenset))
_Rows = list[dict[str, int | float | str | bool | None]]
Copiers = dict[type, Callable[[Any], Any]]


class Nameless(Evaluated):
    """Arguments that fit into a message and name nothing of the program, so that their pickle needs no search."""


class _RowPickler(pickle.Pickler):
    """Refuses the subclasses that `_look_like_rows` lets pass. Exactly built-in values never come to this hook."""

    def reducer_override(self, value: Any) -> Any:
        if value is not Singles and type(value) is not Singles:
            raise TypeError
        return NotImplemented


def join_arguments(calls: object, items: list[Any], bytes_max: int) -> object | None:
    """Return an object that pickles as `calls`, which hold the `items`; or None if those must be separate."""
    kind = type(items[0])
    if kind not in _CONTAINERS and len(set(map(type, items))) == 1:
        if len(set(map(id, items))) == len(items) and all(map(_is_plain_array, items)):
            return calls if sum(item.nbytes for item in items) <= bytes_max else None
        if has_plain_dictionary(kind):  # a runner that lacks the class fails each call alike
            items = list(map(vars, items))
            if type(calls) is Singles and all(items):
                calls = Evaluated(Singles, as_list(kind, items))
        elif calls is not items and row_fields(kind) and (rows := to_rows(items)):
            calls = as_calls(kind, rows)
            items = rows
    are_rows = kind is dict and _look_like_rows(items)
    if not are_rows and not _are_independent(items):
        return None
    file = BoundedFile(bytes_max)
    try:
        (_RowPickler if are_rows else pickle.Pickler)(file, 5).dump(calls)
    except Exception:  # they are too big, or their class is refused or has no name
        return None
    data = file.getvalue()
    if are_rows and len(data) < INLINE_BYTES_MAX and data.find(BY_NAME) < 0:
        return Nameless(pickle.loads, data)
    return Evaluated(pickle.loads, data) if kind in _CONTAINERS or finds_names(data, True) else None


def count_fitting(items: list[Any], bytes_max: int) -> int:
    """Return how many items a chunk should take: all, unless they begin with long texts that exceed `bytes_max`.

    A huge pickle needs new memory in each process, which takes longer than the copy. A repeated text counts once.
    """
    seen: set[int] = set()
    size = 0
    for count, item in enumerate(items):
        if type(item) not in (str, bytes) or len(item) <= SHORT_MAX:
            break
        if id(item) not in seen:
            size += len(item)
            if seen and size > bytes_max:
                return count
            seen.add(id(item))
    return len(items)


def join_results(results: list[Any]) -> object:
    """Return an object that pickles as the results of a chunk, which `copy_result` has copied or refused."""
    if len(results) < 2:
        return results
    kind = type(results[0])
    is_record = has_plain_dictionary(kind) or row_fields(kind)
    if is_record and len(set(map(type, results))) == 1 and (rows := to_rows(results)):
        return as_list(kind, rows)
    return results


def copy_result(value: Any, copiers: Copiers) -> Any | None:
    """Return a copy that later calls cannot change, or None if only pickling can make one.

    Args:
        copiers: collects the function for each class, so that a chunk examines a class once.
    """
    kind = type(value)
    if kind is dict or kind is list:
        return _copy_tree(value)
    if kind not in copiers:
        if names := row_fields(kind):
            copiers[kind] = _copy_named_tuple if issubclass(kind, tuple) else partial(_copy_by_slots, names)
        else:
            copiers[kind] = _copy_by_dictionary if has_plain_dictionary(kind) else _copy_if_array
    return copiers[kind](value)


def _copy_if_array(value: Any) -> Any | None:
    return value.copy(order="A") if _is_plain_array(value) and value.flags.forc else None


def _copy_named_tuple(record: Any) -> Any | None:
    for field in record:
        if type(field) not in ATOMS:
            fields = _copy_tree(list(record))
            return None if fields is None else tuple.__new__(type(record), fields)
    return tuple.__new__(type(record), record)


def _copy_by_slots(names: Sequence[str], record: Any) -> Any | None:
    fields = _copy_tree({name: getattr(record, name, NotImplemented) for name in names})  # refuses an empty slot
    if fields is None:
        return None
    copy = object.__new__(type(record))
    for name, value in fields.items():
        object.__setattr__(copy, name, value)
    return copy


def _copy_by_dictionary(record: Any) -> Any | None:
    fields = vars(record)
    if type(fields) is not dict or (fields := _copy_tree(fields)) is None:
        return None
    copy = object.__new__(type(record))
    vars(copy).update(fields)
    return copy


def _copy_tree(container: Any, seen: set[int] | None = None) -> Any | None:
    """Copy a small tree of dictionaries, lists and atoms. Return None for any other, or if a part occurs twice."""
    if len(container) > PARTS_MAX:
        return None
    copy = container.copy()
    for key, part in copy.items() if type(copy) is dict else enumerate(copy):
        if type(key) is not str and type(key) not in ATOMS:
            return None
        if type(part) not in ATOMS:
            seen = seen or {id(container)}
            if type(part) not in (dict, list) or id(part) in seen or len(seen) >= CONTAINERS_MAX:
                return None
            seen.add(id(part))
            copy[key] = _copy_tree(part, seen)
            if copy[key] is None:
                return None
    return copy


def _look_like_rows(items: list[Any]) -> bool:
    """Return whether the items are separate, flat dictionaries. This takes half the time of `_are_independent`."""
    if len(items[0]) > PARTS_MAX:
        return False
    try:
        msgspec.convert(items, _Rows)
    except Exception:
        return False
    return len(set(map(id, items))) == len(items)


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
