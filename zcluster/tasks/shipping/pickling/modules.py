"""x"""

from __future__ import annotations

import builtins
import importlib
import itertools
import os
import sys
import types
from collections.abc import Iterator
from typing import Any, Final

from zcluster.tasks.shipping.definitions import MAIN, GlobalName
from zcluster.tasks.shipping.pickling import cloudpickle_internals

MAIN_MODULES: Final = ("__main__", "__mp_main__")
BOUND_METHODS: Final = (types.MethodType, types.BuiltinMethodType)
_made_modules: dict[str, dict[str, Any]] = {}
"""Globals that no entry of `sys.modules` has, by name: see `module_name`. Those of other processes, and our own."""
_own_made: dict[str, dict[str, Any]] = {}
OWN_MADE_MAX: Final = 64
_numbers = itertools.count(1)
_MADE_HERE: Final = "__zcluster_made__"


def goes_by_value(name: str) -> bool:
    """Is what the module `name` defines unknown to other processes?"""
    if name in MAIN_MODULES:
        return True
    module = sys.modules.get(name)
    if module is None or getattr(module, "__spec__", None) is None:
        return True
    return isinstance(module, types.ModuleType) and cloudpickle_internals.is_registered(module)


def module_name(namespace: dict[str, Any]) -> str:
    """What others call the module whose globals these are."""
    if namespace is vars(sys.modules["__main__"]):
        return MAIN
    name = str(namespace.get("__name__"))
    module = sys.modules.get(name)
    if module is not None and getattr(module, "__dict__", None) is namespace:
        return f"={name}" if goes_by_value(name) else name
    for known, globals_ in itertools.chain(reversed(_own_made.items()), _made_modules.items()):
        if globals_ is namespace:
            return known
    made = f"={name}#{os.getpid()}.{next(_numbers)}"
    _own_made[made] = namespace
    return made


def forget_old_modules() -> set[str]:
    """Programs that make functions by `exec` may make a module for each. Returns: which were forgotten, if there were
    many; their functions get another one when they are pickled again."""
    if len(_own_made) <= OWN_MADE_MAX:
        return set()
    forgotten = list(_own_made)[: -OWN_MADE_MAX // 2]
    for name in forgotten:
        del _own_made[name]
    return set(forgotten)


def globals_of(module: str) -> dict[str, Any]:
    """The globals of a module by that name, which is imported or made if need be. Raises: ImportError."""
    if module == MAIN:
        return vars(sys.modules["__main__"])
    if not module.startswith("="):
        return vars(importlib.import_module(module))
    found = _own_made.get(module, _made_modules.get(module))
    if found is None:
        name, _, anonymous = module[1:].partition("#")
        if not anonymous and name in sys.modules:
            return vars(sys.modules[name])
        made = new_module(name)
        if anonymous:
            found = _made_modules[module] = vars(made)
        else:
            sys.modules[name] = made
            vars(made)[_MADE_HERE] = True
            parent, _, last = name.rpartition(".")
            if parent in sys.modules:
                setattr(sys.modules[parent], last, made)
            found = vars(made)
    return found


def new_module(name: str) -> types.ModuleType:
    made = types.ModuleType(name)
    vars(made)["__builtins__"] = builtins
    return made


def forget_received() -> None:
    """Let everything that came by value be made anew when it comes again."""
    for name in [name for name, module in sys.modules.items() if vars(module).get(_MADE_HERE)]:
        del sys.modules[name]
    _made_modules.clear()
    cloudpickle_internals.forget_numbers()


def registered_modules() -> Iterator[str]:
    """Loaded modules that were registered to go by value."""
    for registered in cloudpickle_internals.registered_names():
        for name in list(sys.modules):
            if (name == registered or name.startswith(f"{registered}.")) and name not in MAIN_MODULES:
                yield f"={name}"


def attribute(owner: Any, path: str) -> Any:
    for name in path.split("."):
        owner = getattr(owner, name)
    return owner


def is_importable(value: Any) -> bool:
    """Can other processes import this function or class by its name?"""
    module, path = getattr(value, "__module__", None), getattr(value, "__qualname__", "<locals>")
    if not isinstance(module, str) or "<locals>" in path or goes_by_value(module):
        return False
    if type(value) is types.FunctionType and value.__globals__ is vars(sys.modules["__main__"]):
        return False  # a wrapper that the script has put in the place of a module's function
    try:
        return attribute(sys.modules[module], path) is value
    except AttributeError:
        return False


def exported_method(method: Any) -> GlobalName | None:
    """Return the name under which the module of an instance's class offers this bound method, as `random.random`."""
    if type(method) not in BOUND_METHODS or isinstance(method.__self__, type | types.ModuleType):
        return None
    module, name = str(type(method.__self__).__module__), getattr(method, "__name__", "")
    return (
        None if goes_by_value(module) or vars(sys.modules[module]).get(name) is not method else GlobalName(module, name)
    )


replaced: Final[set[GlobalName]] = set()
"""In the program: (module, qualified name) of the attributes that the script assigns."""
originals: Final[dict[GlobalName, Any]] = {}
"""In a home: their values after the import."""


def original_name(value: Any) -> GlobalName | None:
    """Return the name under which an import defines this function or class, even if it has been replaced there."""
    kind = type(value)
    if kind is types.FunctionType:
        if value.__code__.co_qualname != value.__qualname__:
            return None  # a wrapper, which has only copied the name
    elif kind is not types.BuiltinFunctionType and not issubclass(kind, type):
        return None
    name = GlobalName(value.__module__, value.__qualname__)
    return name if is_importable(value) or (name in replaced and not goes_by_value(name.module)) else None
