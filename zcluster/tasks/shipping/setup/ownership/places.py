"""What an expression may stand for, and the way by which code gets there.

    stats.rows[key]      Step(the module's globals, "stats"), Step(the object, "rows"), Step(the dictionary, None)

A step names its holder by `id`, so it finds an object under any of its names, and is valid only for a moment.
Nothing here runs code of the program: no property, no `__getattr__` and no `__iter__`.
"""

import array
import collections
import enum
import functools
import itertools
import types
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.lazy_imports import peek
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, own_attributes

ALTERNATIVES_MAX: Final = 64
"""An expression stands for at most so many values."""
ELEMENTS_READ_MAX: Final = 200
STEPS_MAX: Final = 8
COLLECTIONS: Final = (dict, list, set, collections.deque, bytearray, array.array, tuple, frozenset)
COLLECTION_MODULES: Final = ("builtins", "collections", "array")
COUNTERS: Final = (collections.Counter, collections.defaultdict)
"""Dictionaries whose keys are data, not the names of fields."""
CONSTRUCTORS: Final = ("__new__", "__init__", "__post_init__")


class Step(NamedTuple):
    """An attribute, a global or an item.

    Attributes:
        holder: the `id` of the object that has it; 0 if that object is not known.
        name: None for any item of a collection.
    """

    holder: int
    name: str | None


Trail = tuple[Step, ...]


class Kind(enum.Enum):
    OBJECT = enum.auto()  # `thing`, which is ABSENT if only its trail is known
    INSTANCE = enum.auto()  # some instance of the class `thing`
    METHOD = enum.auto()  # the function `thing`, or the built-in method with this name, of `inner[0]`
    PROPERTY = enum.auto()  # likewise, but reading it calls it
    CACHED = enum.auto()  # a property that stores its result at `trail`
    GROUP = enum.auto()  # a new collection of `inner`
    COMPUTED = enum.auto()  # a result that is computed from the data at `trail`
    MISSING = enum.auto()  # a condition that holds if there is nothing at `trail` yet
    PRESENT = enum.auto()  # the opposite condition
    COMPARED = enum.auto()  # any other condition on the data at `trail`
    EMPTY = enum.auto()  # a new, empty collection
    ZERO = enum.auto()  # 0, or an empty text
    FLAG = enum.auto()  # True or False
    ARGUMENT = enum.auto()  # whatever the caller passes
    PROCESS_ID = enum.auto()  # a result of `getpid()`, or a condition on it


class Value(NamedTuple):
    """One thing that an expression may stand for. Compare values by `key`: `thing` may have any `__eq__`."""

    kind: Kind
    thing: Any = ABSENT
    trail: Trail = ()
    inner: tuple[Value, ...] = ()

    def key(self) -> object:
        thing = self.thing if type(self.thing) is str else id(self.thing)
        return self.kind, thing, self.trail, tuple(one.key() for one in self.inner)

    def is_data(self) -> bool:
        """Return whether this may be data of a module, or hold some."""
        if self.kind is Kind.OBJECT:
            return bool(self.trail) and type(self.thing) not in PLAIN
        return any(one.is_data() for one in self.inner)


def distinct(values: Iterable[Value]) -> list[Value]:
    return list({value.key(): value for value in values}.values())[:ALTERNATIVES_MAX]


def has_kind(values: Iterable[Value], kind: Kind) -> bool:
    return any(value.kind is kind for value in values)


def variable(namespace: dict[str, Any], name: str) -> Value:
    return Value(Kind.OBJECT, peek(name, namespace.get(name, ABSENT)), (Step(id(namespace), name),))


def cell_content(cell: types.CellType) -> Value:
    content = ABSENT
    with suppress(ValueError):
        content = cell.cell_contents
    return Value(Kind.OBJECT, content, (Step(id(cell), "cell_contents"),))


def trail_to(owner: Value, name: str | None) -> Trail:
    """Return the trail to an attribute or an item; an empty one if the owner is no data of a module."""
    if owner.kind is Kind.INSTANCE:
        return (Step(0, name),)
    if owner.kind is not Kind.OBJECT:
        return ()
    kind = type(owner.thing)
    if issubclass(kind, types.ModuleType):
        return (Step(id(own_attributes(owner.thing)), name),)
    if issubclass(kind, type | types.FunctionType):
        return (Step(id(owner.thing), name),)
    holder = 0 if owner.thing is ABSENT or kind in PLAIN else id(owner.thing)
    return (*owner.trail, Step(holder, name))[:STEPS_MAX]


# -- attributes --------------------------------------------------------------------------------------------------------
def field_of(thing: Any, name: str) -> Any:
    """Return an attribute that an object keeps in its `__dict__` or in a slot; ABSENT if there is none."""
    member = class_member(type(thing), name)[1]
    if type(member) is types.MemberDescriptorType:
        with suppress(AttributeError):
            return member.__get__(thing)
    return own_attributes(thing).get(name, ABSENT)


def class_member(cls: type, name: str, after: type | None = None) -> tuple[type, Any]:
    """Return the class that defines an attribute, and its value. `after` is as for `super`."""
    classes = cls.__mro__
    if after is not None and after in classes:
        classes = classes[classes.index(after) + 1 :]
    for base in classes:
        if name in vars(base):
            return base, vars(base)[name]
    return cls, ABSENT


def class_of(owner: Value) -> type:
    """Return the class in which the attributes of a value are looked up."""
    if owner.kind is Kind.INSTANCE or issubclass(type(owner.thing), type):
        cls: type = owner.thing
        return cls
    return type(owner.thing)


def attribute(owner: Value, name: str, after: type | None = None) -> Value:
    """Return an attribute of an OBJECT or an INSTANCE."""
    trail = trail_to(owner, name)
    cls = class_of(owner)
    if name == "__class__":
        return Value(Kind.OBJECT, cls)
    if owner.kind is Kind.OBJECT and cls is not owner.thing and after is None:
        value = field_of(owner.thing, name)
        if value is not ABSENT:
            return Value(Kind.OBJECT, value, trail)
    base, member = class_member(cls, name, after)
    kind = type(member)
    is_on_class = owner.kind is Kind.OBJECT and cls is owner.thing
    if kind is staticmethod:
        return Value(Kind.OBJECT, member.__func__)
    if kind is classmethod:
        return Value(Kind.METHOD, member.__func__, inner=(Value(Kind.OBJECT, cls),))
    if not is_on_class:
        if kind is property:
            return Value(Kind.PROPERTY, member.fget, inner=(owner,))
        if kind is functools.cached_property:
            return Value(Kind.CACHED, member.func, trail, (owner,))
        if issubclass(cls, COLLECTIONS) and base.__module__ in COLLECTION_MODULES and callable(member):
            return Value(Kind.METHOD, name, inner=(owner,))
        if kind is types.FunctionType or "__wrapped__" in own_attributes(member):
            return Value(Kind.METHOD, member, inner=(owner,))
    is_shadowed = owner.kind is Kind.INSTANCE and _is_assigned_by_constructor(cls, name)
    if member is ABSENT or kind is types.MemberDescriptorType or is_shadowed:
        return Value(Kind.OBJECT, ABSENT, trail)
    return Value(Kind.OBJECT, member, (Step(id(base), name),))


def _is_assigned_by_constructor(cls: type, name: str) -> bool:
    constructors = [vars(base).get(method) for base in cls.__mro__ for method in CONSTRUCTORS]
    functions = [one for one in constructors if type(one) is types.FunctionType]
    return any(name in analyze(function.__code__).stored_attributes for function in functions)


# -- items -------------------------------------------------------------------------------------------------------------
def has_named_items(thing: Any) -> bool:
    """Return whether the object is a dictionary whose keys may serve as fields."""
    return issubclass(type(thing), dict) and not issubclass(type(thing), COUNTERS)


def items(owner: Value, key: str | None = None) -> list[Value]:
    """Return the item with a constant key, or else one of each kind among the first items of a collection."""
    if owner.kind is Kind.GROUP:
        return list(owner.inner)
    if owner.kind is not Kind.OBJECT:
        return []
    if key is not None and has_named_items(owner.thing):
        return [Value(Kind.OBJECT, dict.get(owner.thing, key, ABSENT), trail_to(owner, key))]
    trail = trail_to(owner, None)
    kinds = {_kind_of(element): element for element in _first_elements(owner.thing)}
    return [Value(Kind.OBJECT, element, trail) for element in kinds.values() or [ABSENT]][:ALTERNATIVES_MAX]


def _first_elements(thing: Any) -> list[Any]:
    for base in COLLECTIONS:
        if issubclass(type(thing), base):
            elements = dict.values(thing) if base is dict else base.__iter__(thing)
            with suppress(RuntimeError):  # another thread is changing it
                return list(itertools.islice(elements, ELEMENTS_READ_MAX))
    return []


def _kind_of(element: Any) -> int:
    """Return a key that is equal for elements with which code does the same."""
    is_code = issubclass(type(element), type | types.FunctionType | types.MethodType | functools.partial | tuple)
    return id(element) if is_code else id(type(element))
