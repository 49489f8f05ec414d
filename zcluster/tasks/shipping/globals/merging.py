"""Merge the program's change to a value with the changes that a runner has made to its own copy.

    base     {"submitted": 0}                       the value that was sent before
    ours     {"submitted": 0, "model": "loaded"}    the runner's copy, after its initializer
    theirs   {"submitted": 1}                       the value that is being sent
    merged   {"submitted": 1, "model": "loaded"}

Parts that the program did not change remain the runner's own objects.
"""

from __future__ import annotations

import _thread
import collections
import io
import itertools
import operator
import types
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping.pickling.markers import adopted
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import has_borrowed_name, is_importable
from zcluster.tasks.shipping.pickling.placeholders import is_unavailable
from zcluster.tasks.shipping.pickling.special_types import reduce_decorated
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    PLAIN,
    is_frozen,
    is_plain_instance,
    is_python_instance,
    is_query_class,
    own_attributes,
)

_LOCKS: Final = (_thread.LockType, _thread.RLock)
_RANDOM_MODULES: Final = ("_random", "numpy.random.")
_DICTIONARIES: Final = (dict, collections.OrderedDict, collections.defaultdict, collections.Counter)
_Compared = dict[tuple[int, int], tuple[bool, Any, Any]]
"""By the ids of two objects: whether they are alike so far, and the objects, which keeps their ids unique."""


def alike(old: Any, new: Any, seen: _Compared | None = None) -> bool:
    """Return whether two values have the same content. A placeholder in `new` matches any real object."""
    kind = type(old)
    if old is new:
        return True
    if kind not in PLAIN and is_unavailable(new):
        return not is_mock(old) and old is not ABSENT
    if kind is not type(new) or old is ABSENT or new is ABSENT or id(old) in adopted or id(new) in adopted:
        return False
    if kind in (float, complex):
        return bool(old and old == new) or repr(old) == repr(new)  # equality is wrong for -0.0 and NaN
    if kind in PLAIN:
        return bool(old == new)
    if kind not in (dict, list, tuple) and (is_mock(old) or is_mock(new)):
        return False
    if kind in _LOCKS or isinstance(old, io.TextIOWrapper):
        return True
    if (
        kind is types.FunctionType
        and old.__globals__.get("__name__") == "__main__"
        and old.__globals__ is not new.__globals__
    ):
        return False
    if kind is types.ModuleType or isinstance(old, type):
        return _is_same_definition(old, new)
    if kind.__module__ == "sqlalchemy.sql.schema" and kind.__name__ in ("Table", "Column"):
        return str(old) == str(new)  # a copy has other caches, and would be a second table in a query
    seen = {} if seen is None else seen
    pair = id(old), id(new)
    if pair in seen:
        return seen[pair][0]
    seen[pair] = True, old, new
    try:
        if kind in (set, frozenset) and old == new:
            return True
        old_parts, new_parts = _parts(old), _parts(new)
    except Exception:
        old_parts, new_parts = [], [ABSENT]
    if len(old_parts) != len(new_parts) or not all(map(alike, old_parts, new_parts, itertools.repeat(seen))):
        seen[pair] = False, old, new
    return seen[pair][0]


def _is_same_definition(old: Any, new: Any) -> bool:
    """Match classes by name: one that a module creates without an importable name arrives as a second class."""
    if not isinstance(old, type) or old.__module__ == "__main__" or is_importable(old) or is_importable(new):
        return False
    return (old.__module__, old.__qualname__) == (new.__module__, new.__qualname__)


def _parts(value: Any) -> list[Any]:
    """Take a value apart into the list of components that `alike` compares one by one."""
    kind = type(value)
    if kind in (list, tuple):
        return list(value)
    if kind is dict:
        return [*value, *value.values()]
    if kind in (set, frozenset):
        return sorted(value, key=lambda member: type(member).__qualname__)
    if kind in (bytearray, memoryview):
        return [bytes(value)]
    if kind is types.FunctionType:
        code = value.__code__
        defaults = value.__defaults__, value.__kwdefaults__, value.__globals__.get("__name__")
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return [code.co_qualname, code.co_code, code.co_names, code.co_consts, *defaults, *cells]
    if kind is types.CodeType:
        return [value.co_code, value.co_names, value.co_consts]
    if kind is types.MethodType:
        return [value.__func__, value.__self__]
    if kind in (classmethod, staticmethod):
        return [value.__func__]
    if kind is property:
        return [value.fget, value.fset, value.fdel]
    if kind is types.MappingProxyType:
        return [dict(value)]
    if is_query_class(kind):
        return [vars(value)]
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return [reduced, reduce_decorated(value)[2] if "__qualname__" in own_attributes(value) else None]
    return [*reduced[:3], *(list(items or ()) for items in reduced[3:5])]


def merge(ours: Any, base: Any, theirs: Any, keep_ours: bool = False) -> Any:
    """Return `theirs` with the changes of `ours`, or `ours` if the program has changed nothing. Modifies `theirs`.

    Args:
        keep_ours: where both sides have changed the same part, the runner's change wins instead of the program's.
    """
    merger = _Merge(keep_ours)
    merged = merger.value(ours, base, theirs)
    if merged is not ours and merger.kept:
        _share_again(merged, merger.kept)
    return merged


def _share_again(merged: Any, kept: list[tuple[Any, Any]]) -> None:
    """Let new references to an old part, as after `rows.append(rows[0])`, lead to the object that the runner has kept.

    Args:
        kept: each part of the runner's in `merged`, with the program's that it stands for.
    """
    seen, holders = {id(merged), *(id(ours) for ours, _ in kept)}, [merged]
    places: dict[int, list[tuple[Any, Any]]] = {}
    for holder in holders:
        for key, part in _members(holder).items():
            if type(holder) is not tuple:
                places.setdefault(id(part), []).append((holder, key))
            if id(part) not in seen:
                seen.add(id(part))
                holders.append(part)
    seen.clear()
    for ours, theirs in kept if len(holders) > 1 else ():
        if ours is not theirs and type(ours) is type(theirs) and id(theirs) not in seen:
            seen.add(id(theirs))
            if id(theirs) in places and alike(ours, theirs):
                for holder, key in places[id(theirs)]:
                    (holder if isinstance(holder, list | dict) else vars(holder))[key] = ours
            own = _members(ours)
            kept += [(own[key], part) for key, part in _members(theirs).items() if key in own]


def _members(value: Any) -> dict[Any, Any]:
    """Return the items or attributes of a value that are mutable, by their index, key or name."""
    items: Iterable[tuple[Any, Any]] = ()
    if type(value) in (list, tuple):
        items = enumerate(value)
    elif type(value) in _DICTIONARIES:
        items = value.items()
    elif is_plain_instance(value) and not isinstance(value, list | dict):
        items = vars(value).items()
    return {key: part for key, part in items if type(part) not in PLAIN and not is_frozen(part) and is_frozen(key)}


class _Merge:
    def __init__(self, keep_ours: bool) -> None:
        self.kept: list[tuple[Any, Any]] = []  # see `_share_again`
        self._keep_ours = keep_ours
        self._visited: set[int] = set()
        self._compared: _Compared = {}

    def _alike(self, old: Any, new: Any) -> bool:
        """Like `alike`, but without comparing again what many parts refer to."""
        compared, known = self._compared, len(self._compared)
        if alike(old, new, compared):
            return True
        latest = [compared.popitem() for _ in range(len(compared) - known)]
        compared.update(item for item in latest if not item[1][0])  # the others may lead back to one that differs
        return False

    def value(self, ours: Any, base: Any, theirs: Any, is_deep: bool = True) -> Any:
        """Return the merged version of one value. ABSENT stands for an entry that a side does not have."""
        if id(theirs) in self._visited or (base is theirs and type(theirs) is type(ours) and not is_frozen(theirs)):
            return theirs  # merged already, or another global, which is merged under its own name
        if (
            type(ours) is not type(theirs)
            and type(ours).__qualname__ == type(theirs).__qualname__
            and is_importable(type(theirs))
            and not is_importable(type(ours))
        ):
            return theirs  # its module was reloaded
        if self._alike(base, theirs) or (ours is not base and self._alike(ours, theirs)):
            if type(ours) not in PLAIN:
                self.kept.append((ours, theirs))
            return ours
        kind = type(theirs)
        if kind is tuple is type(ours) is type(base) and len(ours) == len(base) == len(theirs):
            return tuple(map(self.value, ours, base, theirs))
        if is_deep and kind is type(ours) is type(base) and not is_frozen(theirs) and id(theirs) not in adopted:
            self._visited.add(id(theirs))
            if kind in _DICTIONARIES and all(map(is_frozen, theirs)):
                return self._mapping(ours, base, theirs)
            if kind is list:
                return self._list(ours, base, theirs)
            if kind is set and all(map(is_frozen, theirs)):
                added, removed = ours - base, base - ours
                theirs.difference_update(removed)
                theirs.update(added)
                return theirs
            has_caches = kind.__module__.startswith("pandas") or is_query_class(kind)
            if is_plain_instance(theirs) and not has_caches:
                # The parts of a decorator's cache must agree with each other, so each attribute comes from one side.
                self._mapping(vars(ours), vars(base), vars(theirs), is_deep=not has_borrowed_name(theirs))
                return theirs
            self._visited.discard(id(theirs))
        return ours if self._keep_ours and not self._alike(base, ours) else theirs

    def _mapping(self, ours: dict[Any, Any], base: dict[Any, Any], theirs: dict[Any, Any], is_deep: bool = True) -> Any:
        for key in [*theirs, *(key for key in ours if key not in theirs)]:
            merged = self.value(ours.get(key, ABSENT), base.get(key, ABSENT), theirs.get(key, ABSENT), is_deep)
            if merged is ABSENT:
                theirs.pop(key, None)
            else:
                theirs[key] = merged
        return theirs

    def _list(self, ours: list[Any], base: list[Any], theirs: list[Any]) -> list[Any]:
        """Merge two lists if one side has only appended or neither has changed the length; otherwise one wins."""
        known = len(base)
        if self._alike(base, theirs[:known]):  # the program has appended
            self.kept += [pair for pair in zip(ours, theirs[:known], strict=False) if type(pair[0]) not in PLAIN]
            theirs[:known] = ours
        elif len(ours) == known == len(theirs):
            theirs[:] = map(self.value, ours, base, theirs)
        elif self._alike(base, ours[:known]):
            theirs += ours[known:]
        elif self._keep_ours:
            return ours
        return theirs


def keep_generators(ours: Any, base: Any, theirs: Any, visited: set[int] | None = None) -> Any:
    """Return `theirs` with the runner's random generators where the program's are unchanged. Modifies `theirs`.

    For a value that is not merged. A copy of the program's generator would repeat the numbers that tasks have drawn.
    """
    kind = type(theirs)
    if visited is None:
        visited = set()
    if kind in PLAIN or base is theirs or id(theirs) in visited or not (kind is type(ours) is type(base)):
        return theirs
    if any(str(cls.__module__).startswith(_RANDOM_MODULES) for cls in kind.__mro__):
        return ours if alike(base, theirs) else theirs
    visited.add(id(theirs))
    if kind in _DICTIONARIES:
        for key in list(theirs):
            if is_frozen(key) and key in ours and key in base:
                theirs[key] = keep_generators(ours[key], base[key], theirs[key], visited)
    elif kind in (list, tuple):
        items = list(map(keep_generators, ours, base, theirs, itertools.repeat(visited)))
        if kind is list:
            theirs[: len(items)] = items
        elif any(map(operator.is_not, items, theirs)):
            return (*items, *theirs[len(items) :])
    elif is_plain_instance(theirs):
        keep_generators(vars(ours), vars(base), vars(theirs), visited)
    return theirs


def refill(target: Any, source: Any) -> Any:
    """Give `target` the content of `source`, so that all references to it see the change.

    Returns:
        `target`, or `source` if an object of this type cannot be changed in place.
    """
    if target is source or type(target) is not type(source) or is_frozen(target) or id(source) in adopted:
        return source
    if isinstance(target, dict | set):
        target.clear()
        target.update(source)
    elif isinstance(target, list | bytearray | collections.deque):
        target.clear()
        target.extend(source)
    elif type(target).__name__ == "ndarray":
        if (target.shape, target.dtype) != (source.shape, source.dtype) or not target.flags.writeable:
            return source
        target[...] = source
    elif is_python_instance(target):
        for member in [one for cls in type(target).__mro__[:-1] for one in vars(cls).values()]:
            if type(member) is types.MemberDescriptorType and member.__name__ != "__dict__":
                with suppress(AttributeError):
                    member.__set__(target, member.__get__(source))
    else:
        return source
    if hasattr(target, "__dict__"):
        vars(target).clear()
        vars(target).update(vars(source))
    return target
