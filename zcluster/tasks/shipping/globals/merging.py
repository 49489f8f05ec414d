"""Merge the program's change to a value with the changes that a runner has made to its own copy.

    base     {"submitted": 0}                       the value that was sent before
    ours     {"submitted": 0, "model": "loaded"}    the runner's copy, after its initializer
    theirs   {"submitted": 1}                       the value that is being sent
    merged   {"submitted": 1, "model": "loaded"}

The merged value shares its objects as the program's does. A part that the program did not change remains the runner's
own object if that keeps the sharing. Otherwise the runner's changes go into the program's object.
"""

import _thread
import collections
import functools
import io
import itertools
import operator
import types
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping.globals import tensors
from zcluster.tasks.shipping.globals.contents import (
    DICTIONARIES,
    class_data,
    holds_itself,
    is_unnamed_class,
    members,
    references,
)
from zcluster.tasks.shipping.pickling.links import Links, unmerged
from zcluster.tasks.shipping.pickling.markers import adopted
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import has_borrowed_name, is_importable
from zcluster.tasks.shipping.pickling.placeholders import is_unavailable
from zcluster.tasks.shipping.pickling.special_types import reduce_decorated
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CONTAINERS,
    PLAIN,
    has_identity,
    is_frozen,
    is_plain_instance,
    is_python_instance,
    is_query_class,
    own_attributes,
)

_LOCKS: Final = (_thread.LockType, _thread.RLock)
_RANDOM_MODULES: Final = ("_random", "numpy.random.")
_Compared = dict[tuple[int, int], tuple[bool, Any, Any]]
"""By the ids of two objects: whether they are alike so far, and the objects, which keeps their ids unique."""


def alike(old: Any, new: Any, seen: _Compared | None = None, ignored: Container[int] = ()) -> bool:
    """Return whether two values have the same content. A placeholder in `new` matches any real object.

    Args:
        ignored: the `id` of each object in `new` that matches anything.
    """
    kind = type(old)
    if old is new or id(new) in ignored:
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
    if kind is types.ModuleType or (isinstance(old, type) and not _is_same_definition(old, new)):
        return False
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
    results = map(alike, old_parts, new_parts, itertools.repeat(seen), itertools.repeat(ignored))
    if len(old_parts) != len(new_parts) or not all(results):
        seen[pair] = False, old, new
    return seen[pair][0]


def _is_same_definition(old: Any, new: Any) -> bool:
    """Match classes by name: one that a module creates without an importable name arrives as a second class."""
    return (
        is_unnamed_class(old)
        and is_unnamed_class(new)
        and (old.__module__, old.__qualname__) == (new.__module__, new.__qualname__)
    )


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
        return [code.co_qualname, code.co_code, code.co_names, code.co_consts, *defaults, *(value.__closure__ or ())]
    if kind is types.CellType:
        return [value.cell_contents]
    if issubclass(kind, type):
        return [class_data(value)]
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
    if tensors.is_tensor(value):
        return tensors.content(value)
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):
        return [reduced, reduce_decorated(value)[2] if "__qualname__" in own_attributes(value) else None]
    return [*reduced[:3], *(list(items or ()) for items in reduced[3:5])]


def merge(
    ours: Any,
    base: Any,
    theirs: Any,
    keep_ours: bool = False,
    links: Links | None = None,
    claim: Callable[[dict[int, Any]], bool] = lambda _: True,
) -> Any:
    """Return `theirs` with the changes of `ours`, or `ours` if the program has changed nothing. Modifies `theirs`.

    Args:
        keep_ours: where both sides have changed the same part, the runner's change wins instead of the program's.
        links: what `theirs` shares with other values. A token moves to the runner's object if that stays.
        claim: returns whether some objects of the runner, given by `id`, are free to stand for parts of this value.
    """
    links = links or Links()
    merger = _Merge(ours, theirs, keep_ours, links, claim)
    merged = merger.value(ours, base, theirs)
    if ours is not base:
        unmerged.difference_update(merger.results)
    links.move({key: result for key, (result, _) in merger.results.items()})
    return merged


def refill_unless_shared(ours: Any, theirs: Any, links: Links) -> Any:
    """Do `refill` with a value that was just loaded, unless some object refers to that value already."""
    if id(theirs) in links.pinned or id(theirs) in links.foreign or holds_itself(theirs, links.foreign):
        return theirs
    filled = refill(ours, theirs)
    links.move({id(theirs): filled})
    return filled


class _Merge:
    def __init__(
        self, ours: Any, theirs: Any, keep_ours: bool, links: Links, claim: Callable[[dict[int, Any]], bool]
    ) -> None:
        self.results: dict[int, tuple[Any, Any]] = {}  # by the `id` of a part of `theirs`: its result, and the part
        self._keep_ours, self._claim, self._links = keep_ours, claim, links
        self._taken: set[int] = set()  # the tensors among the results
        self._compared: _Compared = {}
        self._foreign, self._fixed = links.foreign, links.foreign | links.pinned
        self._linked = links.earlier | links.foreign  # the runner's objects that other places hold too, or have taken
        self._slots: dict[type, Any] = {}  # see `members`
        self._sides = (ours, links.earlier - {id(ours)}), (theirs, links.foreign)

    @functools.cached_property
    def _counts(self) -> list[collections.Counter[int]]:
        """How often `ours` and `theirs` refer to each of their objects."""
        return [collections.Counter(map(id, references([value], closed, True))) for value, closed in self._sides]

    def _keep(self, ours: Any, theirs: Any) -> bool:
        """Let the runner's part stand for the program's, if nothing else refers into either, and both share alike."""
        pairs: dict[int, tuple[Any, Any]] = {}
        todo, met = [(ours, theirs)], []
        for pair in todo:
            own, given = pair
            if own is given:
                continue
            parts = members(given, self._slots, opens_all=True)
            if type(given) not in CONTAINERS and is_frozen(given):
                if is_unnamed_class(given) and not self._alike(own, given):  # the base has this class as it is now
                    return False
                if not parts and not has_identity(given) and id(given) not in self._foreign:
                    continue
            first = pairs.setdefault(id(given), pair)
            if first[0] is not own or id(given) in self._fixed or id(own) in self._linked:
                return False
            met.append(id(given))
            if parts and first is pair:
                own_parts = members(own, self._slots, opens_all=True)
                todo += [(own_parts[key], part) for key, part in parts.items() if key in own_parts]
        kept = {id(own): own for own, _ in pairs.values()}
        if len(kept) < len(pairs):
            return False
        if theirs is not self._sides[1][0]:
            our_counts, their_counts = self._counts
            for key, count in collections.Counter(met).items():
                if their_counts[key] > count or our_counts[id(pairs[key][0])] > count:
                    return False
        if not self._claim(kept):
            return False
        self.results.update(pairs)
        return True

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
        if id(theirs) in self.results:
            return self.results[id(theirs)][0]
        is_foreign = id(theirs) in self._foreign
        is_linked = id(ours) in self._linked and not tensors.is_tensor(ours)
        if ours is theirs or (ours is base and (id(theirs) in self._fixed or is_linked)):
            return theirs  # it is merged under its own name, or with the first global that holds it
        if (
            type(ours) is not type(theirs)
            and type(ours).__qualname__ == type(theirs).__qualname__
            and is_importable(type(theirs))
            and not is_importable(type(ours))
        ):
            return theirs  # its module was reloaded
        is_unchanged = self._alike(base, theirs)
        if not is_unchanged and ours is not base and self._alike(ours, theirs):  # both have made the same change
            is_unchanged, base = True, ours
        if is_unchanged and (type(theirs) in PLAIN or theirs is ABSENT or self._keep(ours, theirs)):
            return ours
        kind = type(theirs)
        if not is_foreign and kind is type(ours) is type(base) and tensors.have_same_form(ours, theirs):
            return self._tensor(ours, theirs, is_unchanged or (self._keep_ours and not self._alike(base, ours)))
        if kind is tuple is type(ours) is type(base) and len(ours) == len(base) == len(theirs) and not is_foreign:
            if self._counts[1][id(theirs)] > 1:  # other places would keep this tuple, and its items
                self._fixed.update(map(id, members(theirs).values()))
            items = tuple(map(self.value, ours, base, theirs))
            return theirs if all(map(operator.is_, items, theirs)) else items
        is_open = is_deep and not is_foreign and not is_frozen(theirs) and id(theirs) not in adopted
        if is_open and kind is type(ours) is type(base) and (merge_parts := self._way_to_merge(ours, base, theirs)):
            self.results[id(theirs)] = theirs, theirs
            self._linked.add(id(ours))
            self.results[id(theirs)] = merge_parts(ours, base, theirs), theirs
            return self.results[id(theirs)][0]
        if is_deep and not is_foreign and kind is type(ours) is type(base) and self._merge_inside(ours, base, theirs):
            return theirs
        if is_unchanged:  # the runner may have changed it, or have an object in the place of a placeholder
            may_differ = type(ours) is kind and any(map(is_unnamed_class, references([theirs])))  # see `_keep`
            return theirs if may_differ or self._alike(theirs, ours) else ours
        return ours if self._keep_ours and not self._is_untouched(base, ours) else theirs

    def _tensor(self, ours: Any, theirs: Any, has_won: bool) -> Any:
        """Put the winner's data into the runner's tensor if that can stay, because its optimizer goes on using it."""
        is_free = id(ours) not in self._taken and (id(ours) not in self._linked or self._links.has_token(theirs))
        result = ours if is_free and id(theirs) not in self._fixed else theirs
        result.data = (ours if has_won else theirs).data
        self._taken.add(id(result))
        self.results[id(theirs)] = result, theirs
        return result

    def _merge_inside(self, ours: Any, base: Any, theirs: Any) -> bool:
        """Merge the objects in a holder such as a partial. Return whether all of the runner's changes fit into them."""
        own, old, new = members(ours), members(base), members(theirs)
        if ours is base or not own or own.keys() != old.keys() or isinstance(theirs, type):
            return False
        if not alike(base, ours, None, set(map(id, own.values()))):
            return False
        self.results[id(theirs)] = theirs, theirs
        self._fixed.update(map(id, new.values()))
        keys = [key for key in new if key in old and (new.keys() == old.keys() or self._alike(old[key], new[key]))]
        if all(self.value(own[key], old[key], new[key]) is new[key] for key in keys):
            return True
        del self.results[id(theirs)]
        return False

    def _is_untouched(self, base: Any, ours: Any) -> bool:
        """Return whether the runner has left a part as it was. Its changes in shared objects are merged elsewhere."""
        (root, _), (their_root, _) = self._sides
        is_whole = ours is root and id(their_root) not in self._foreign  # then no other merge has its changes
        return alike(base, ours, None, self._linked - {id(ours)} if is_whole else self._linked)

    def _way_to_merge(self, ours: Any, base: Any, theirs: Any) -> Callable[[Any, Any, Any], Any] | None:
        """Return the method that merges three objects of one type part by part; None if one of them must win."""
        kind = type(theirs)
        if kind is list:
            return self._list
        if kind is set:
            return self._set if all(map(is_frozen, [*ours, *base, *theirs])) else None
        if kind in DICTIONARIES:
            # A copy has other objects as mutable keys, so those items all come from the program.
            own, old, new = ([item for item in one.items() if not is_frozen(item[0])] for one in (ours, base, theirs))
            return self._mapping if self._is_untouched(new if ours is base else old, own) else None
        has_caches = kind.__module__.startswith("pandas") or is_query_class(kind)
        return self._instance if is_plain_instance(theirs) and not has_caches else None

    def _instance(self, ours: Any, base: Any, theirs: Any) -> Any:
        # The parts of a decorator's cache must agree with each other, so each attribute comes from one side.
        self._mapping(vars(ours), vars(base), vars(theirs), is_deep=not has_borrowed_name(theirs))
        return theirs

    def _set(self, ours: set[Any], base: set[Any], theirs: set[Any]) -> set[Any]:
        theirs -= base - ours
        theirs |= ours - base
        return theirs

    def _mapping(self, ours: dict[Any, Any], base: dict[Any, Any], theirs: dict[Any, Any], is_deep: bool = True) -> Any:
        for key in filter(is_frozen, [*theirs, *(key for key in ours if key not in theirs)]):
            merged = self.value(ours.get(key, ABSENT), base.get(key, ABSENT), theirs.get(key, ABSENT), is_deep)
            if merged is ABSENT:
                theirs.pop(key, None)
            else:
                theirs[key] = merged
        return theirs

    def _list(self, ours: list[Any], base: list[Any], theirs: list[Any]) -> list[Any]:
        """Merge two lists if one side has only appended or neither has changed the length; otherwise one wins."""
        known = len(base)
        is_appended = self._alike(base, theirs[:known])
        is_aligned = len(ours) == known or alike(base, ours[:known], None, set(map(id, members(ours).values())))
        if is_appended and not (is_aligned and members(theirs)):
            theirs[:known] = ours
        elif is_aligned and (is_appended or len(ours) == len(theirs) == known):
            theirs[:known] = [*map(self.value, ours, base, theirs), *ours[known:]]
        elif self._is_untouched(base, ours[:known]):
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
    if kind in DICTIONARIES:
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
