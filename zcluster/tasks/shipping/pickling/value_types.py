"""Classify values by their type, without running any of their code.

plain     numbers, strings, bytes and None
frozen    cannot change in place, so that comparing identities is enough to detect a change
"""

import _thread
import builtins
import enum
import functools
import re
import sys
import types
import typing
from typing import Any, Final

ABSENT: Final = object()
"""Stands for a global, an attribute or an item that does not exist."""
CLASS_CACHES: Final = frozenset(("__slotnames__", "__annotations_cache__", "__annotate_func__", "__msgspec_cache__"))
"""Attributes that appear in a class when it is merely used."""
PLAIN: Final = frozenset((int, float, complex, str, bytes, bool, type(None)))
CONTAINERS: Final = frozenset((dict, list, set, bytearray))
LAZY: Final[type] = getattr(types, "LazyImportType", type("NoLazyImport", (), {}))
SENTINEL: Final[type] = getattr(builtins, "sentinel", type("NoSentinel", (), {}))
"""Types of Python 3.15. Before it, they have no instances."""
HEAP_TYPE: Final = 1 << 9
_IMMUTABLE_TYPE: Final = 1 << 8
_FROZEN: Final = PLAIN | frozenset(
    (
        *(type(...), type(NotImplemented), range, slice, object, property, staticmethod, classmethod, re.Pattern),
        *(types.ModuleType, types.FunctionType, types.BuiltinFunctionType, types.CodeType, types.GenericAlias),
        *(types.MemberDescriptorType, types.GetSetDescriptorType, types.WrapperDescriptorType, types.UnionType),
        *(types.MethodDescriptorType, types.ClassMethodDescriptorType, functools._lru_cache_wrapper),
        *(typing.TypeVar, typing.NewType, _thread.LockType, _thread.RLock, functools.cached_property, LAZY, SENTINEL),
    )
)
_FROZEN_BASES: Final = (type, enum.Enum, types.ModuleType)
_FROZEN_BY_NAME: Final = frozenset(
    f"{module}.{name}"  # by name, so that the modules need not be imported
    for module, names in {
        "datetime": ("datetime", "date", "time", "timedelta", "timezone"),
        "_struct": ("Struct",),
        "typing": ("TypeAliasType", "ParamSpec", "TypeVarTuple"),
        "decimal": ("Decimal",),
        "fractions": ("Fraction",),
        "uuid": ("UUID",),
        "pathlib": ("PosixPath", "PurePosixPath"),
        "multiprocessing.connection": ("Connection",),
        "multiprocessing.queues": ("Queue", "JoinableQueue", "SimpleQueue"),
        "multiprocessing.synchronize": (
            *("Lock", "RLock", "Semaphore", "BoundedSemaphore", "Condition", "Event", "Barrier"),
        ),
        "multiprocessing.sharedctypes": ("Synchronized", "SynchronizedArray", "SynchronizedString"),
    }.items()
    for name in names
)
"""Types that are immutable, are tracked by their parts (functions), or have no state that is sent (locks)."""
_MUTABLE: Final = frozenset((dict, list, set, bytearray, object, types.CellType, types.SimpleNamespace))
_WITHOUT_IDENTITY: Final = frozenset(("builtins", "typing", "types", "dataclasses", "functools", "logging", "pickle"))
_FUNCTION_NAMES: Final = frozenset(("__module__", "__qualname__"))
_IMMUTABLE: Final = PLAIN | {tuple, frozenset}
_module_attributes: Final = vars(types.ModuleType)["__dict__"].__get__


def is_frozen(value: Any) -> bool:
    """Return whether comparing identities is enough to detect a change of the value."""
    kind = type(value)
    if kind in _FROZEN:
        return True
    if kind in (tuple, frozenset):
        return _FROZEN.issuperset(map(type, value)) or all(map(is_frozen, value))  # the first is far faster
    return issubclass(kind, _FROZEN_BASES) or f"{kind.__module__}.{kind.__qualname__}" in _FROZEN_BY_NAME


def has_name(value: Any) -> bool:
    """Return whether the standard pickler may write the value as the name of a global."""
    return callable(value) or type(value) is SENTINEL


def has_identity(value: Any) -> bool:
    """Return whether a task could tell the object from a copy."""
    kind = type(value)
    if kind in _IMMUTABLE:
        return False
    if kind in _MUTABLE or kind.__module__ == "_thread":
        return True
    if kind is types.FunctionType:
        return "<" in value.__qualname__  # other functions are found by their name
    module = str(kind.__module__)
    if module.startswith("numpy") and kind.__name__.endswith("DType"):
        return False
    return module not in _WITHOUT_IDENTITY and not is_frozen(value)


def is_python_instance(value: Any) -> bool:
    """Return whether all of the object's state is in its `__dict__` and its slots."""
    if type(value) is types.SimpleNamespace:
        return True
    return all(
        cls.__flags__ & (HEAP_TYPE | _IMMUTABLE_TYPE) == HEAP_TYPE and _is_python_class(cls)
        for cls in type(value).__mro__[:-1]
    )


def _is_python_class(cls: type) -> bool:
    return bool(cls.__dictoffset__) or "__slots__" in vars(cls) or cls.__basicsize__ == object.__basicsize__


def is_plain_instance(value: Any) -> bool:
    """Return whether all of the object's state is in its `__dict__`."""
    has_slots = any(vars(cls).get("__slots__") for cls in type(value).__mro__)
    return bool(type(value).__dictoffset__) and not has_slots and is_python_instance(value)


def is_module(value: Any) -> bool:
    """Return whether this is a module, of any class, that `vars` can read. That would load a lazy module."""
    kind = type(value)
    if kind is types.ModuleType or not issubclass(kind, types.ModuleType):
        return kind is types.ModuleType
    return not any("__getattribute__" in vars(cls) or "__dict__" in vars(cls) for cls in kind.__mro__[:-2])


def is_query_class(cls: Any) -> bool:
    """Return whether this is a QuerySet class of Django. Pickling a query runs it, and it keeps those rows for good."""
    query_set = getattr(sys.modules.get("django.db.models.query"), "QuerySet", ())
    return issubclass(type(cls), type) and issubclass(cls, query_set)


def is_decorated_function(value: Any) -> bool:
    """Return whether this is an instance that has taken a function's name, as `functools.update_wrapper` arranges."""
    # The attributes come last: reading those of a `partial` creates its dictionary, which changes its pickle.
    return callable(value) and is_python_instance(value) and own_attributes(value).keys() >= _FUNCTION_NAMES


def own_attributes(value: Any) -> dict[str, Any]:
    """Return the `__dict__` of an object other than a class, without waking a proxy; an empty one if it has none."""
    if not type(value).__dictoffset__ or issubclass(type(value), type):
        return {}
    try:
        is_any_module = issubclass(type(value), types.ModuleType)
        attributes = _module_attributes(value) if is_any_module else object.__getattribute__(value, "__dict__")
    except Exception:
        return {}
    return attributes if type(attributes) is dict else {}
