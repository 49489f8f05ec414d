"""Tell a program when a task on Dask or Ray may need something that only a zcluster cluster carries over.

"What does not carry over" in docs/several-hosts.md lists the differences. Each notice is given once in a process. The
evidence comes from `tasks.shipping`. It decides only whether there is a notice, and never how a task is sent or run.

A notice means that a task *may* be affected. Nothing tells whether a computed value of a module has changed since the
import, so such a value gets the notice too. The checks go through the globals of the task's own modules at each submit.

The notices about a task's code come from the names in the submitted function, and in the script's functions that it
calls. Most set-up calls are noticed only at the top of the script, settings only at a client's first submit, and a
class attribute only if its value is small and plain. These get no notice:

* a relative path, or a library that reads an environment variable;
* an object with a finalizer inside another argument;
* `mock.patch` of a library;
* a replaced regular expression, property, static method or class method of the program's own module.
"""

import abc
import enum
import logging
import os
import re
import sys
import types
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, finalize, getweakrefs, ref

from zcluster.adapters.calls import Packed
from zcluster.base.text.notices import notify
from zcluster.tasks.shipping.globals.variables import is_light
from zcluster.tasks.shipping.pickling.bytecode import analyze, uses
from zcluster.tasks.shipping.pickling.modules import goes_by_value
from zcluster.tasks.shipping.pickling.value_types import CONTAINERS, is_frozen
from zcluster.tasks.shipping.setup import own_modules, settings
from zcluster.tasks.shipping.setup.module_state import WRAPPERS
from zcluster.tasks.shipping.setup.replay_plan import Plan
from zcluster.tasks.shipping.setup.scope import Scope
from zcluster.tasks.shipping.setup.writes import MUTATORS, Writes


class Difference(enum.Enum):
    """The text of a notice, with a place for its evidence."""

    MODULES = "workers import your modules themselves, so tasks miss changes of values like {}. Pass them as arguments"
    SETUP = "tasks may miss the set-up of libraries ({}). Do it in the task"
    GLOBALS = "each function has its own copy of the script's globals ({}). Keep data that tasks change in a module"
    CLASSES = "tasks share a class of the script, so they may see another value of {}. Pass it as an argument"
    LOOKUP = "a task finds only the parts of the script that it names, also with {}. Put the others into a module"
    FINALIZER = "an argument ({}) may be finalized before its task runs. Keep a reference until the task has ended"
    MEMMAP = "a {} is copied, so writes do not reach its file. Pass the path, and open it in the task"
    PROCESS = "a task runs in a worker's process and environment ({}). Pass settings as arguments, and use subprocess"
    LOGGING = "tasks do not use the program's levels and handlers ({}). Configure logging on the workers"
    OUTPUT = "the output of tasks ({}) stays in the workers' logs. Return the text instead"
    FUTURES = "futures differ: {}"


NAMES: Final = {
    Difference.LOOKUP: {"globals", "eval", "exec", "get_type_hints", "getsource", "__subclasses__", "pickle"},
    Difference.PROCESS: {"environ", "getenv", "argv", "getcwd", "umask", "getrlimit", "signal", "multiprocessing"},
    Difference.LOGGING: {"logging"},
    Difference.OUTPUT: {"print"},
}
"""The names in a task's code that are evidence of a difference."""
SEARCHED_BYTES: Final = 1 << 20
"""So much of large arguments is searched for the names of modules."""
_given: Final[set[Difference]] = set()
_unchanged: Final[dict[str, dict[str, Any]]] = {}
"""The frozen attributes of each module and class that have passed. They are examined again only if they are rebound."""


class Notices:
    """Examines the calls of one client. `shows_output`: the system brings the output of tasks to the program."""

    def __init__(self, system: str, shows_output: bool) -> None:
        self._system = system
        self._shows_output = shows_output
        self._has_read_setup = False
        self._examined: WeakSet[types.CodeType] = WeakSet()
        self._first_values: WeakKeyDictionary[type, dict[str, str]] = WeakKeyDictionary()
        self._is_on = os.environ.get("ZCLUSTER_ADAPTER_NOTICES") != "0"

    def give(self, difference: Difference, evidence: str) -> None:
        if self._is_on and difference not in _given and not (difference is Difference.OUTPUT and self._shows_output):
            _given.add(difference)
            text = difference.value.format(evidence)
            notify(f"on {self._system}, {text}. ZCLUSTER_ADAPTER_NOTICES=0 hides this notice")

    def examine(self, function: Any, packed: Packed) -> None:
        """Give the notices that a call deserves."""
        if self._is_on:
            with suppress(Exception):  # an odd object must not fail a call that would work
                for difference, evidence in self._differences(function, packed):
                    self.give(difference, evidence)

    def examine_arguments(self, arguments: list[Any]) -> None:
        """Give a notice for an argument that may own a resource of the task, such as a temporary file."""
        with suppress(Exception):  # as in `examine`
            for value in filter(_has_finalizer, arguments):
                self.give(Difference.FINALIZER, type(value).__name__)

    def _differences(self, function: Any, packed: Packed) -> Iterator[tuple[Difference, str]]:
        pickled = packed.pickled
        pickles = [pickled.function, bytes(pickled.buffers[0][:SEARCHED_BYTES]) if pickled.buffers else pickled.data]
        if Difference.MODULES not in _given and (attribute := next(_doubtful_in_modules(pickles), None)):
            yield Difference.MODULES, attribute
        if any(b"\x8c\x06memmap\x94" in data for data in pickles):
            yield Difference.MEMMAP, "numpy.memmap"
        for one in (function, *packed.definitions):
            if type(one) is types.FunctionType and one.__code__ not in self._examined:
                self._examined.add(one.__code__)
                if own_modules.is_own_function(one):
                    yield from _differences_in_code(one)
            elif isinstance(one, type) and goes_by_value(one.__module__):
                yield from ((Difference.CLASSES, name) for name in self._changed_attributes(one))
        if function is print:
            yield Difference.OUTPUT, "print"
        if not self._has_read_setup:
            self._has_read_setup = True
            yield from ((Difference.SETUP, one) for one in _setup() if not one.startswith(self._system.lower()))

    def _changed_attributes(self, kind: type) -> Iterator[str]:
        """Yield the small, plain attributes of a class that differ from those that were first sent."""
        first = self._first_values.setdefault(kind, {})
        for name, value in dict(vars(kind)).items():
            if not name.startswith("__") and is_light(value, plain=True):
                text = repr(value)
                if first.setdefault(name, text) != text:
                    yield f"{kind.__name__}.{name}"


def _has_finalizer(value: Any) -> bool:
    if type(value).__module__.startswith("zcluster."):  # futures and handles stay valid for their tasks
        return False
    callbacks = [type(one.__callback__) for one in getweakrefs(value) if type(one) is ref]
    return finalize in callbacks or hasattr(type(value), "__del__")


def _differences_in_code(function: types.FunctionType) -> Iterator[tuple[Difference, str]]:
    code = analyze(function.__code__)
    for difference, names in NAMES.items():
        yield from ((difference, name) for name in sorted(names & code.names))
    may_fill = bool(MUTATORS & code.names) or uses(code.code, "STORE_SUBSCR")
    for name in code.reads:
        kind = type(function.__globals__.get(name))
        is_filled = kind in CONTAINERS and may_fill
        if (is_filled or name in code.stores) and goes_by_value(function.__module__):
            yield Difference.GLOBALS, name
        elif kind is types.ModuleType and "getattr" in code.loads:
            yield Difference.LOOKUP, "getattr"
        elif kind is logging.Logger:
            yield Difference.LOGGING, name


def _setup() -> Iterator[str]:
    """Yield the calls, patches and settings of libraries that a cluster would pass on to its runners."""
    plan = Plan({}, seeds=True)
    targets = [call.use.target for call in plan.calls.values() if call.configures]
    own = own_modules.loaded()
    yield from (target.dotted for target in targets if target.module not in own)
    yield from (module for module in plan.assigned if module not in own)
    values = settings.read(set())
    yield from (name for name in settings.DEFAULTS if name in values and not settings.is_default(name, values[name]))


# -- the program's own modules -----------------------------------------------------------------------------------------
def _doubtful_in_modules(pickles: list[bytes]) -> Iterator[str]:
    """Yield the attributes that may have changed, in the own packages that the pickles name and that those import."""
    packages = _own_packages(len(sys.modules))
    reached = [name for name in packages if any(map(_pickled_name(name).search, pickles))]
    for package in reached:
        for name in filter(sys.modules.__contains__, packages[package]):
            module = sys.modules[name]
            literals, imports = _read(module)
            reached += sorted(imports.intersection(packages).difference(reached))
            yield from _doubtful(name, vars(module), literals)


def _pickled_name(package: str) -> re.Pattern[bytes]:
    """Return a pattern for the end of a pickled string that names a package or something in it."""
    name = re.escape(package.encode())
    whole = rb"(?<![^\x8c]\w%b)" % name  # not the end of a longer word; the byte after \x8c is a length
    return re.compile(name + whole + rb"([.:][\w.:]+)?\x94")


@lru_cache(maxsize=1)
def _own_packages(module_count: int) -> dict[str, list[str]]:
    """Return the own modules by their top package. That takes milliseconds, so it is repeated only after an import."""
    packages: dict[str, list[str]] = {}
    for name in own_modules.loaded():
        packages.setdefault(name.partition(".")[0], []).append(name)
    return packages


@lru_cache(maxsize=1024)
def _read(module: types.ModuleType) -> tuple[dict[str, Any], set[str]]:
    """Return the small literals that a module's import assigns, and the packages that it may import."""
    own = own_modules.OwnModule(module, reloads=0)
    scope = Scope({}, [], Writes([], []))
    initial = own.initial_values().items()
    literals = {name: scope.value(node) for name, node in initial if is_light(vars(module).get(name), plain=True)}
    return literals, {name.partition(".")[0] for name in analyze(own.code).imports}


def _doubtful(owner: str, attributes: Mapping[str, Any], literals: Mapping[str, Any]) -> Iterator[str]:
    """Yield the attributes of a module or class, except those that are evidently as its import has left them."""
    unchanged = _unchanged.setdefault(owner, {})
    for name, value in dict(attributes).items():
        if name in unchanged and unchanged[name] is value:
            continue
        kind = type(value)
        if name.startswith("__") or kind in WRAPPERS or kind.__module__ in ("__future__", "typing", "re"):
            continue
        if kind is logging.Logger:
            is_same = not value.level and not value.handlers
        elif issubclass(kind, type | types.FunctionType | types.BuiltinFunctionType):
            is_same = value.__name__ == name and not goes_by_value(value.__module__ or "builtins")
            if isinstance(value, type) and value.__module__ == owner and not issubclass(value, enum.Enum | tuple):
                fields = getattr(value, "__dataclass_fields__", {}).values()
                yield from _doubtful(f"{owner}.{name}", vars(value), {field.name: field.default for field in fields})
        elif name in literals:
            is_same = kind is type(literals[name]) and is_light(value, plain=True) and value == literals[name]
        else:
            is_same = kind in (types.ModuleType, types.MemberDescriptorType) or name in vars(abc.ABC)
        if not is_same:
            yield f"{owner}.{name}"
        elif is_frozen(value) and not issubclass(kind, type):
            unchanged[name] = value
