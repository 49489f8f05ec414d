"""Find the attributes of the program's own modules that a call reaches, so that each submit compares only those.

    def score(x): return model.scale(x) * RATE        reaches `RATE`, `model`, `model.scale`, and all that these reach

The search goes by names. Code reaches the globals that it names, and in each module that it reaches, the attributes
that any reached code names. A class is reached with all its attributes, since a library may call any of them. So is a
module whose attributes the code looks up by computed names. A lazy import reaches what it would give.
"""

import gc
import re
import sys
import types
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.changes import LONG_ENTRIES, ChangeDetector
from zcluster.tasks.shipping.pickling import cloudpickle_internals, rebuild
from zcluster.tasks.shipping.pickling.bytecode import analyze, names_in, uses
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.lazy_imports import dotted_name, peek
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import goes_by_value, is_installed_package, original_name
from zcluster.tasks.shipping.pickling.value_types import CONTAINERS, LAZY, PLAIN, own_attributes
from zcluster.tasks.shipping.setup.module_reading import ModuleDescription, is_fake
from zcluster.tasks.shipping.setup.module_state import IMPORTED, SlotPath, layers_of
from zcluster.tasks.shipping.setup.module_values import Entry
from zcluster.tasks.shipping.setup.own_modules import is_own_function
from zcluster.tasks.shipping.setup.ownership.library_objects import is_library_object

EVERY: Final = "<every>"
_COMPUTES_ATTRIBUTES: Final = frozenset(("getattr", "hasattr", "vars", "dir", "__dict__", "attrgetter", "getmembers"))
_COMPUTES_GLOBALS: Final = frozenset(("globals", "eval", "exec"))
_COMPUTES_MODULES: Final = frozenset(("import_module", "__import__", "resolve_name"))
_FIELDS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_core_schema__")
"""The attributes of a class in which libraries keep its default factories, validators and nested classes."""
_INFRASTRUCTURE: Final = frozenset(("asyncio", "concurrent", "logging", "threading", "zcluster"))
HELD_OBJECTS_MAX: Final = 2000


class Reached:
    """All that some functions, classes and objects reach.

    Args:
        code: see `Pickler.code`. The variable EVERY stands for all attributes of a module.
        describe: returns the description of an own module, or None for any other.
        exported: the names of the objects that own modules hold, by `id`.

    Attributes:
        detector: for a change of any of it.
        modules: the own modules that it is in.
        uses_libraries: their settings may matter.
        uses_names: the code may call or format something, so the interpreter's settings may matter.
        any_module: the code imports by computed names, or may import an own module that is not loaded.
        patches: the reached attributes of libraries that hold a mock, a fake or a function of the program.
    """

    def __init__(
        self, code: Iterable[Any], describe: Callable[[str], ModuleDescription | None], exported: dict[int, GlobalName]
    ) -> None:
        self._exported = exported
        self.detector = ChangeDetector()
        self.uses_libraries = False
        self.uses_names = False
        self.any_module = False
        self.patches: dict[GlobalName, Any] = {}
        self._describe = describe
        self._todo = list(code)
        self._whole: set[int] = set()  # the modules that are reached with all their attributes
        self._seen: dict[int, Any] = {}
        self._names: set[str] = set()
        self._namespaces: list[Any] = []  # the modules, and the classes of libraries
        self._asked: dict[ModuleDescription, set[str]] = {}
        self._searched: set[ModuleDescription] = set()  # all `_names` count as asked of these
        self._taken: set[Entry] = set()
        self._asked_of_libraries: dict[int, set[str]] = {}
        while self._todo:
            while self._todo:
                self._visit(self._todo.pop())
            for namespace in self._namespaces:
                self._search(namespace)
        for described, names in self._asked.items():
            values = described.values[()]
            if described in self._searched:  # beyond the module's own number of names, any new global is a change
                names = self._names if len(self._names) > len(values) else names | self._names
            self.detector.add_absent(vars(described.module), values, names)
        self.modules = list(self._asked)
        self._seen.clear()
        self._taken.clear()
        self._namespaces.clear()

    def _visit(self, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        kind = type(value)
        if kind is types.FunctionType and _only_loads_pickles(value):
            return
        if kind is GlobalName:
            self.uses_libraries |= self._describe(value.module) is None
            self._ask(value.module, {value.variable})
        elif issubclass(kind, types.ModuleType):
            self._namespaces.append(value)
            if kind is not types.ModuleType:
                self._todo.append(kind)
                self._whole.add(id(value))  # its class may read any attribute
        elif kind is LAZY:
            self._visit_lazy(dotted_name(value).split("."))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif is_own_function(value):
            self._visit_function(value)
        elif kind is types.BuiltinFunctionType:
            self.uses_libraries |= value.__module__ != "builtins"
        elif not is_mock(value):
            self.uses_libraries |= kind is not types.FunctionType or bool(value.__code__.co_names or value.__closure__)
            self._todo += [type(value.__self__) if kind is types.MethodType else kind]
            self._todo += _code_held_by(value, self._exported)
        if kind is not GlobalName and not is_mock(value):
            self._todo += [layer for _, layer in layers_of(value)]

    def _visit_lazy(self, parts: list[str]) -> None:
        """Reach the loaded modules along a dotted name and its attributes there, and watch for the other modules."""
        self._names.update(parts[1:])
        names = [".".join(parts[:length]) for length in range(1, len(parts) + 1)]
        for name in names:
            self.detector.add_part(sys.modules.get, name, sys.modules.get(name))
        self._todo += filter(None, map(sys.modules.get, names))
        if names[-1] not in sys.modules and parts[-1] not in own_attributes(sys.modules.get(".".join(parts[:-1]))):
            self.uses_libraries = True
            self.any_module |= parts[0] not in sys.stdlib_module_names and not is_installed_package(parts[0])

    def _visit_function(self, function: types.FunctionType) -> None:
        namespace = function.__globals__
        module = str(namespace.get("__name__"))
        names = names_in(function.__code__)
        if "query" in names or "eval" in names:
            names.update(re.findall(r"@(\w+)", " ".join(names)))  # as pandas names variables
        self._names |= names
        self.uses_names |= bool(names - {function.__doc__})
        computes_modules = not _COMPUTES_MODULES.isdisjoint(names) or {"sys", "modules"} <= names
        self.any_module |= computes_modules
        self.uses_libraries |= computes_modules or not _COMPUTES_GLOBALS.isdisjoint(names)
        imported = self._imports(function)
        if computes_modules:
            imported += [sys.modules[name] for name in names | {module} if name in sys.modules]
        self._todo += imported
        if not _COMPUTES_ATTRIBUTES.isdisjoint(names):
            self._whole.update(map(id, [*(peek(name, namespace.get(name)) for name in names), *imported]))
        self._ask(module, names - _namesakes(function, names) if _COMPUTES_GLOBALS.isdisjoint(names) else {EVERY})
        first, _, rest = function.__qualname__.partition(".")
        if "<" not in rest:
            self._ask(str(function.__module__), {first})

    def _imports(self, function: types.FunctionType) -> list[Any]:
        """Return the modules that a function may import. For one that is not loaded, watch `sys.modules`."""
        if not uses(function.__code__, "IMPORT_NAME"):
            return []
        package = str(function.__globals__.get("__package__") or "").split(".")
        modules = []
        for imported in analyze(function.__code__).imports:
            relative = [".".join([*package[:depth], imported]).strip(".") for depth in range(len(package) + 1)]
            for name in {imported.partition(".")[0], *relative}:
                module = sys.modules.get(name)
                self.detector.add_part(sys.modules.get, name, module)
                modules.append(module)
                if is_mock(module):
                    self.patches[GlobalName("sys", f"modules[{name!r}]")] = module
        return modules

    def _visit_class(self, cls: type) -> None:
        self._todo += [*cls.__bases__, type(cls)]
        described = self._describe(str(cls.__module__))
        if described is None:
            if cls.__module__ != "builtins":
                self._namespaces.append(cls)
            return
        self._namespaces.append(cls)
        if "<" not in cls.__qualname__:
            self._ask(described.name, {cls.__qualname__.partition(".")[0]})
        paths = [path for path, owner in described.owners.items() if owner is cls]
        if not paths and original_name(cls) is not None and "." not in cls.__qualname__:
            paths = [(cls.__qualname__, IMPORTED)]
            described.add_displaced(paths[0], cls)
        for path in paths:
            self._take_class(described, path)

    def _take_class(self, described: ModuleDescription, path: SlotPath) -> None:
        self.detector.add_mapping(vars(described.owners[path]), described.values[path])
        for name in described.values[path]:
            self._take(described, (*path, name))
        self._todo += _code_held_by([described.values[path].get(name) for name in _FIELDS], self._exported)

    def _search(self, owner: Any) -> None:
        """Reach the attributes of a module or a library's class that any code has named so far."""
        is_class = issubclass(type(owner), type)
        namespace: Mapping[str, Any] = vars(owner) if is_class else own_attributes(owner)
        module = str(owner.__module__ if is_class else namespace.get("__name__"))
        described = self._describe(module)
        if described is None:
            self._search_library(owner, namespace, module, f"{owner.__qualname__}." if is_class else "")
        elif not is_class:
            self._searched.add(described)
            named = self._names.intersection(described.values[()]) | {"__getattr__"}
            self._ask(module, {EVERY} if id(owner) in self._whole else named)
        elif "__subclasses__" in self._names:
            self._todo += [cls for cls in type.__subclasses__(owner) if id(cls) not in self._seen]

    def _search_library(self, owner: Any, namespace: Mapping[str, Any], module: str, prefix: str) -> None:
        if goes_by_value(module):
            return
        self.uses_libraries = True
        asked = self._asked_of_libraries.setdefault(id(owner), set())
        for name in (namespace.keys() & self._names) - asked:
            asked.add(name)
            value = namespace.get(name)
            if callable(value):
                self.detector.add_part(namespace.get, name, value)
            if is_mock(value) or is_fake(value) or is_own_function(value):
                self.patches[GlobalName(module, prefix + name)] = value
            if is_own_function(value) or issubclass(type(value), type | types.ModuleType):
                self._todo.append(value)

    def _ask(self, module: str, names: set[str]) -> None:
        """Reach these globals of a module, if it is an own one."""
        described = self._describe(module)
        if described is None:
            return
        namespace, values = vars(described.module), described.values[()]
        asked = self._asked.setdefault(described, set())
        new = names - asked
        if EVERY in new:
            self.detector.add_mapping(namespace, values)
            new |= values.keys() - asked
        asked |= new
        for name in new & values.keys():
            self._take(described, (name,))
            if not described.is_rebound_in_each_process(name):
                self.detector.add_part(namespace.__getitem__, name, values[name])
            if (name,) in described.owners and "<" in values[name].__qualname__:
                self._take_class(described, (name,))

    def _take(self, described: ModuleDescription, path: SlotPath) -> None:
        entry = described.reach(path)
        if entry in self._taken:
            return
        self._taken.add(entry)
        self.detector.add(entry.detector)
        self._todo += entry.code
        is_unread = not entry.code and type(entry.value) not in PLAIN and not str(path[-1]).startswith("__")
        self.uses_libraries |= is_unread  # such as data that is too large to send
        if is_fake(entry.value):
            self.patches[GlobalName(described.name, ".".join(map(str, path)))] = entry.value


def _only_loads_pickles(function: types.FunctionType) -> bool:
    return function.__globals__ is vars(rebuild) or function is cloudpickle_internals.class_maker()


def _namesakes(function: types.FunctionType, names: set[str]) -> set[str]:
    """Return the global containers whose names a function uses only for attributes, as in `self.results`."""
    containers = {name for name in names if type(function.__globals__.get(name)) in CONTAINERS}
    if not containers:
        return containers
    code = analyze(function.__code__)
    text = " ".join(code.strings)
    return {name for name in containers if name not in code.reads and name not in text}


def _code_held_by(holder: Any, exported: dict[int, GlobalName]) -> list[Any]:
    """Return the program's functions and classes inside a library's function or object, searching breadth first.

    Also return the names of the library's objects in it that own modules hold, since code may assign in them by name.
    """
    found = []
    queue, seen = [holder], {id(holder)}
    for value in queue:
        if id(value) in exported and value is not holder and is_library_object(value):
            found.append(exported[id(value)])
        if is_own_function(value) or (issubclass(type(value), type) and is_defined_by_program(value)):
            found.append(value)
        elif len(queue) < HELD_OBJECTS_MAX:
            parts = {id(part): part for part in _parts_of(value) if type(part) not in PLAIN and id(part) not in seen}
            seen.update(parts)
            queue += parts.values()
    return found


def _parts_of(value: Any) -> list[Any]:
    """Return the objects that a value refers to, unless they are bulk data or lead to the rest of the process."""
    kind = type(value)
    if kind is types.FunctionType:
        return [vars(value), value.__closure__, value.__defaults__, value.__kwdefaults__]
    if issubclass(kind, type | types.ModuleType | types.FrameType) or is_mock(value):
        return []
    if kind in (dict, list, set, tuple) and len(value) > LONG_ENTRIES:
        return []
    is_globals = kind is dict and "__builtins__" in value
    is_infrastructure = str(kind.__module__).partition(".")[0] in _INFRASTRUCTURE
    if is_globals or is_infrastructure:
        return [kind, *filter(is_own_function, own_attributes(value).copy().values())]
    return gc.get_referents(value)[:HELD_OBJECTS_MAX]
