"""Every use of cloudpickle's private names. `pyproject.toml` bounds its version, and a test covers each name.

cloudpickle is imported on first use, because most submitted functions can be pickled by name.
"""

import functools
import sys
import types
from collections.abc import Callable, MutableMapping
from typing import Any


@functools.cache
def _module() -> Any:
    from cloudpickle import cloudpickle

    return cloudpickle


def reducers() -> dict[type, Callable[[Any], Any]]:
    """Return a copy of cloudpickle's reducers by type, and of those of `copyreg` for other types."""
    table = _module().Pickler.dispatch_table
    merged: dict[type, Callable[[Any], Any]] = {}
    for part in reversed(getattr(table, "maps", [table])):  # `dict` is slow to copy a `ChainMap`
        merged.update(part)
    return merged


# -- modules that the program has registered with `cloudpickle.register_pickle_by_value` -------------------------------
def registered_names() -> set[str]:
    return set(_module().list_registry_pickle_by_value()) if "cloudpickle" in sys.modules else set()


def is_registered(module: types.ModuleType) -> bool:
    return "cloudpickle" in sys.modules and bool(_module()._is_registered_pickle_by_value(module))


# -- class numbers, which identify a class across all processes that have received it ----------------------------------
def class_number(cls: type) -> str:
    return str(_module()._get_or_create_tracker_id(cls))


def numbered_classes() -> MutableMapping[str, type]:
    classes: MutableMapping[str, type] = _module()._DYNAMIC_CLASS_TRACKER_BY_ID
    return classes


def give_number(cls: type, number: str) -> type:
    """Return the class that has this number, which is `cls` unless another one had it first.

    A class that has another number already goes on being sent under that one.
    """
    with _module()._DYNAMIC_CLASS_TRACKER_LOCK:
        numbered = numbered_classes().setdefault(number, cls)
        _module()._DYNAMIC_CLASS_TRACKER_BY_CLASS.setdefault(numbered, number)
    return numbered


def forget_numbers() -> None:
    """Forget every class's number, so that a class which arrives again is rebuilt, as after a reload of user code."""
    numbered_classes().clear()
    _module()._DYNAMIC_CLASS_TRACKER_BY_CLASS.clear()


# -- classes -----------------------------------------------------------------------------------------------------------
def class_maker() -> Callable[..., type]:
    """Return the function (metaclass, name, bases, namespace, number, extra) that makes a class without attributes."""
    make: Callable[..., type] = _module()._make_skeleton_class
    return make


def enum_maker() -> Callable[..., type]:
    """Return the function (bases, name, qualname, members, module, number, extra) that makes an enumeration."""
    make: Callable[..., type] = _module()._make_skeleton_enum
    return make


def builtin_type_reduction(cls: type) -> Any:
    """Return how to pickle a type of the interpreter that has no importable name, or NotImplemented."""
    return _module()._class_reduce(cls)


def class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes that a copy of the class needs. `_abc_impl` holds the registered virtual subclasses."""
    attributes: dict[str, Any] = _module()._class_getstate(cls)[0]
    return attributes
