"""List the mutable objects inside a value, without running any of the value's code.

Two values may have equal pickles, and yet differ in which of their objects they share with each other or a third one.
"""

import collections
import functools
import itertools
import types
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.modules import goes_by_value, is_importable
from zcluster.tasks.shipping.pickling.rebuild import cell_content
from zcluster.tasks.shipping.pickling.value_types import (
    HEAP_TYPE,
    PLAIN,
    has_identity,
    is_python_instance,
    own_attributes,
)

DICTIONARIES: Final = (dict, collections.OrderedDict, collections.defaultdict, collections.Counter)
OBJECTS_MAX: Final = 10_000
"""A search in the program stops after so many references, because it takes longer than pickling them."""
_Slots = list[Any] | None
_HOOKS: Final = frozenset(("__reduce__", "__reduce_ex__", "__getstate__"))


def members(value: Any, known: dict[type, _Slots] | None = None, opens_all: bool = False) -> dict[Any, Any]:
    """Return what an object holds besides plain values, under keys that an equal object has too.

    Args:
        known: a cache for the calls of one search.
        opens_all: also look into the instances whose attributes may be more than their pickle, such as a library's.
    """
    kind = type(value)
    items: Iterable[tuple[Any, Any]] = ()
    if kind in DICTIONARIES:
        if not PLAIN.issuperset(map(type, value)):
            items = enumerate([*value, *value.values()])
        elif not PLAIN.issuperset(map(type, value.values())):
            items = value.copy().items()
    elif kind in (list, set, frozenset, collections.deque) or issubclass(kind, tuple):
        items = () if PLAIN.issuperset(map(type, value)) else enumerate(list(value))
    elif kind is functools.partial:
        items = [*enumerate([value.func, *value.args]), *value.keywords.items()]
    elif kind is types.MethodType:
        items = enumerate([value.__self__])
    elif kind is types.FunctionType and has_identity(value):
        items = enumerate([*(value.__closure__ or ()), value.__defaults__, *(value.__kwdefaults__ or {}).values()])
    elif kind is types.CellType:
        items = enumerate(cell_content(value))
    elif issubclass(kind, type):
        items = class_data(value).items() if is_unnamed_class(value) else ()
    else:
        known = {} if known is None else known
        slots = known[kind] if kind in known else known.setdefault(kind, _slots_of(kind, value, opens_all))
        items = [] if slots is None else list(own_attributes(value).items())
        for slot in slots or ():
            with suppress(AttributeError):
                items.append((slot.__name__, slot.__get__(value)))
    return {key: part for key, part in items if type(part) not in PLAIN} if items else {}


def is_unnamed_class(value: Any) -> bool:
    """Return whether a module has made this class without a name by which to import it, as `type()` does."""
    if not issubclass(type(value), type) or not value.__flags__ & HEAP_TYPE:
        return False
    return not goes_by_value(str(value.__module__)) and not is_importable(value)


def class_data(cls: type) -> dict[str, Any]:
    """Return the attributes of a class that are data of its own."""
    attributes = sorted(vars(cls).items()) if type(cls) is type else ()  # a metaclass keeps its own state there
    return {name: one for name, one in attributes if name[:2] != "__" and not hasattr(type(one), "__set__")}


def _slots_of(kind: type, value: Any, opens_all: bool) -> _Slots:
    """Return the slots of an instance; None if it stays closed."""
    has_hooks = any(_HOOKS & vars(one).keys() for one in kind.__mro__[:-1])
    is_open = opens_all or kind is types.SimpleNamespace or (not has_hooks and is_defined_by_program(kind))
    if not is_open or not is_python_instance(value):
        return None
    described = [one for cls in kind.__mro__ for one in vars(cls).values() if type(one) is types.MemberDescriptorType]
    return [one for one in described if one.__name__ != "__dict__"]


def references(roots: Iterable[Any], closed: Container[int] = (), opens_all: bool = False) -> Iterator[Any]:
    """Yield the roots and the objects in them, once for each reference. Do not look into the `closed` ones."""
    queue, seen = list(roots), set()
    known: dict[type, _Slots] = {}
    for value in queue:
        yield value
        if id(value) not in seen and id(value) not in closed:
            seen.add(id(value))
            queue += members(value, known, opens_all).values()


def holds_itself(value: Any, closed: Container[int]) -> bool:
    return any(one is value for one in itertools.islice(references(members(value).values(), closed), OBJECTS_MAX))


def mutable_objects(roots: Iterable[Any], closed: Container[int] = ()) -> dict[int, Any]:
    """Return the roots and the objects in them that a task could tell from a copy, by `id`; the nearest of too many."""
    nearest = itertools.islice(references(roots, closed), OBJECTS_MAX)
    return {id(value): value for value in nearest if has_identity(value)}
