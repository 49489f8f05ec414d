"""Decide which modules are sent by value, and name them so that sender and receiver mean the same one.

The receiver cannot import the script (`__main__`), modules created at run time, or modules that the program has
registered with `cloudpickle.register_pickle_by_value`. Their names begin with "=":

    json               imported by the receiver
    =__main__          the script
    =plugin            sent by value, and entered into the receiver's `sys.modules`
    =name#PID.N        globals that belong to no module in `sys.modules`, as those of `exec`
    =__main__#PID.N    a further script: Streamlit, `runpy` and `%run` make a new `__main__` for each run

A module may have a class of its own, or put another object in its place in `sys.modules`. It is imported all the same,
unless that object lacks a `__spec__`. Such an object is copied, unless it is a module of an installed package.

A namespace keeps its name whichever module is `__main__` later, since another thread may replace that at any moment.
So a function reads the globals that it was defined in, also where each run has a `__main__` of its own.
"""

import builtins
import functools
import importlib
import itertools
import os
import sys
import types
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import PathFinder
from typing import Any, Final

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import MAIN, GlobalName
from zcluster.tasks.shipping.pickling import cloudpickle_internals
from zcluster.tasks.shipping.pickling.value_types import is_decorated_function, own_attributes

MAIN_MODULES: Final = ("__main__", "__mp_main__", "<run_path>")
BOUND_METHODS: Final = (types.MethodType, types.BuiltinMethodType)
_modules: dict[str, types.ModuleType] = {}
"""The module of MAIN, and the anonymous modules that came from other processes, by name."""
_own_namespaces: dict[str, dict[str, Any]] = {}
"""The globals of the anonymous modules that this process has created, by name."""
OWN_MADE_MAX: Final = 64
SCRIPTS_MAX: Final = 8
"""Fewer scripts are remembered, because each may hold much data."""
_numbers = itertools.count(1)
_MADE_HERE: Final = "__zcluster_made__"
_CARRIED: Final = "__zcluster_carried__"


def goes_by_value(name: str) -> bool:
    """Return whether other processes cannot import what this module defines."""
    if name in MAIN_MODULES:
        return True
    module = sys.modules.get(name)
    if getattr(module, "__spec__", None) is None:
        return not _is_replaced_library(name, module)
    return isinstance(module, types.ModuleType) and cloudpickle_internals.is_registered(module)


def _is_replaced_library(name: str, module: Any) -> bool:
    """Return whether this is a module of a library's class that has taken the place of an installed one."""
    kind = type(module)
    if kind is types.ModuleType or not issubclass(kind, types.ModuleType) or kind.__module__ in MAIN_MODULES:
        return False
    is_installed = all(is_installed_package(one.partition(".")[0]) for one in (name, str(kind.__module__)))
    return is_installed and not script.is_own_file(own_attributes(module))


@functools.cache
def is_installed_package(package: str) -> bool:
    spec = PathFinder.find_spec(package)
    return spec is not None and script.is_installed(spec.origin or "")


def name_in_modules(value: Any) -> str | None:
    """Return the name in `sys.modules` of a module of any class, or of an object that has replaced its module."""
    kind = type(value)
    if issubclass(kind, types.ModuleType):
        name = str(own_attributes(value).get("__name__"))
        if kind is types.ModuleType or sys.modules.get(name) is value:
            return name
        return next((name for name, module in sys.modules.copy().items() if module is value), None)
    name = str(kind.__module__)
    return name if value is not None and sys.modules.get(name) is value and not goes_by_value(name) else None


def is_library(name: str) -> bool:
    """Return whether the module is an importable one outside the standard library, zcluster and pytest."""
    package = name.partition(".")[0]
    is_tool = package in ("zcluster", "pytest", "_pytest")
    return package not in sys.stdlib_module_names and not is_tool and not goes_by_value(name)


def is_script(module: str) -> bool:
    """Return whether a result of `module_name` stands for a script, a notebook or one run of a page."""
    return module.partition("#")[0] == MAIN


def module_name(namespace: dict[str, Any]) -> str:
    """Return the name under which other processes know the module that has these globals."""
    if namespace is globals_of(MAIN):
        return MAIN
    name = str(namespace.get("__name__"))
    if name in MAIN_MODULES or namespace is vars(sys.modules["__main__"]):
        name = "__main__"
    elif getattr(sys.modules.get(name), "__dict__", None) is namespace:
        return f"={name}" if goes_by_value(name) else name
    for known, own in reversed(_own_namespaces.copy().items()):
        if own is namespace:
            return known
    for known, received in _modules.copy().items():
        if vars(received) is namespace:
            return known
    made = f"={name}#{os.getpid()}.{next(_numbers)}"
    _own_namespaces[made] = namespace
    return made


def current_script() -> str:
    """Return the name of the namespace that is the script at this moment."""
    return module_name(script.namespace())


def has_one_script() -> bool:
    """Return whether `__main__` in a standard pickle can only mean MAIN."""
    return current_script() == MAIN and not any(map(is_script, _own_namespaces.copy()))


def enter_script(module: str, new: types.ModuleType | None = None) -> types.ModuleType | None:
    """In a runner, make a script's module `__main__`, and return it. Return None for one that a fork has inherited."""
    if new is not None:
        _modules[module] = new
    globals_of(module)
    if module in _modules:
        sys.modules["__main__"] = sys.modules["__mp_main__"] = _modules[module]
    return _modules.get(module)


def forget_old_scripts(needed: set[str]) -> set[str]:
    """In a runner, forget the oldest scripts that are not needed if there are too many, and return their names."""
    forgotten = set([name for name in _modules if is_script(name)][:-SCRIPTS_MAX]) - needed - {MAIN}
    for name in forgotten:
        del _modules[name]
    return forgotten


def is_made_by_task(module: str) -> bool:
    """In a runner, return whether this is an anonymous module that the program need not know."""
    return f"#{os.getpid()}." in module or _CARRIED in getattr(_modules.get(module), "__dict__", ())


def add_carried_globals(namespace: dict[str, Any], carried: dict[str, Any]) -> None:
    """Give an anonymous module the globals that have come with one of its functions."""
    for name, value in {**carried, _CARRIED: True}.items():
        namespace.setdefault(name, value)


def forget_old_modules(needed: set[str]) -> set[str]:
    """Forget the oldest anonymous modules that are not needed if there are too many, and return their names.

    A program that makes functions with `exec` may make a module for each. A function of a forgotten module gets a new
    one when it is pickled again.
    """
    names = [name for name in _own_namespaces.copy() if name not in needed]
    forgotten = set(list(filter(is_script, names))[:-SCRIPTS_MAX])
    if len(names) > OWN_MADE_MAX:
        forgotten.update(names[: -OWN_MADE_MAX // 2])
    for name in forgotten:
        del _own_namespaces[name]
    return forgotten


def globals_of(module: str) -> dict[str, Any]:
    """Return the globals of a module, importing or creating it if necessary.

    Raises:
        ImportError: The module is not sent by value, and cannot be imported.
    """
    if module in _modules:
        return vars(_modules[module])
    if module == MAIN:
        return vars(_modules.setdefault(MAIN, sys.modules["__main__"]))
    if not module.startswith("="):
        return vars(importlib.import_module(module))
    namespace = _own_namespaces.get(module)
    if namespace is None:
        name, _, anonymous = module[1:].partition("#")
        if not anonymous and name in sys.modules:
            return vars(sys.modules[name])
        made = new_module(name)
        if anonymous:
            _modules[module] = made
        else:
            sys.modules[name] = made
            vars(made)[_MADE_HERE] = True
            parent, _, last = name.rpartition(".")
            if parent in sys.modules:
                setattr(sys.modules[parent], last, made)
        namespace = vars(made)
    return namespace


def new_module(name: str) -> types.ModuleType:
    made = types.ModuleType(name)
    vars(made)["__builtins__"] = builtins
    return made


def forget_received() -> None:
    """Forget all modules and classes that arrived by value, so that they are rebuilt when they arrive again."""
    for name in [name for name, module in sys.modules.items() if vars(module).get(_MADE_HERE)]:
        del sys.modules[name]
    _modules.clear()
    cloudpickle_internals.forget_numbers()


def registered_modules() -> Iterator[str]:
    """Yield the loaded modules that the program has registered to be sent by value."""
    for registered in cloudpickle_internals.registered_names():
        for name in list(sys.modules):
            if (name == registered or name.startswith(f"{registered}.")) and name not in MAIN_MODULES:
                yield f"={name}"


def attribute(owner: Any, path: str) -> Any:
    for name in path.split("."):
        owner = getattr(owner, name)
    return owner


def is_importable(value: Any) -> bool:
    """Return whether other processes can import this function or class by its name."""
    module, path = getattr(value, "__module__", None), getattr(value, "__qualname__", "<locals>")
    if not isinstance(module, str) or "<locals>" in path or goes_by_value(module):
        return False
    if type(value) is types.FunctionType and value.__globals__.get("__name__") in MAIN_MODULES:
        return False  # a wrapper with which the script has replaced a module's function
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
"""In a runner: the values that those attributes had after the import."""
refilled: Final[set[GlobalName]] = set()
"""In a runner: the objects of modules that have received the program's content with the set-up."""


def has_borrowed_name(value: Any) -> bool:
    """Return whether a decorator's instance pickles as a name under which an import may not define it."""
    path = None
    with suppress(Exception):
        if is_decorated_function(value) and isinstance(path := value.__reduce_ex__(5), str):
            name = GlobalName(str(value.__module__), path)
            return goes_by_value(name.module) or name in replaced or attribute(sys.modules[name[0]], path) is not value
    return isinstance(path, str)


def original_name(value: Any) -> GlobalName | None:
    """Return the name under which an import defines this function or class, even if it has been replaced there."""
    kind = type(value)
    if kind is types.FunctionType:
        code = value.__code__
        if code.co_qualname != value.__qualname__ or (code.co_filename[:1] == "<" and hasattr(value, "__wrapped__")):
            return None  # a wrapper, which has only copied the name
    elif kind is not types.BuiltinFunctionType and not issubclass(kind, type):
        return None
    name = GlobalName(value.__module__, value.__qualname__)
    return name if is_importable(value) or (name in replaced and not goes_by_value(name.module)) else None
