"""Find the importable name of an object that the program's globals refer to.

    from settings import CONFIG       in a runner the global is `settings.CONFIG` too, and not a second dictionary
    from random import random         a method of the module's own generator, which differs between processes

An object that the script has put into a module is sent as the script's own.
"""

import sys
import types
import weakref
from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.lifetimes import can_hold_weakly
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import BOUND_METHODS, exported_method, goes_by_value
from zcluster.tasks.shipping.pickling.value_types import PLAIN, is_module, own_attributes

_BY_VALUE: Final = PLAIN | {tuple, frozenset, types.ModuleType, types.FunctionType}


class Exports:
    """An index of the globals of the program's own modules, and of the libraries that its script imports from.

    Attributes:
        own: id -> name, of the objects that the program's own modules hold.
        mentioned, assigned: the names of the attributes that the script uses, and of those that it assigns.
    """

    def __init__(self) -> None:
        self.own: dict[int, GlobalName] = {}
        self._libraries: dict[int, list[GlobalName]] = {}
        self._indexed: set[str] = set()
        self.mentioned: set[str] = set()
        self.assigned: set[str] = set()
        self._fixed: list[Any] = []  # the objects of `fix_own`, or weak references to them

    def scan(self, own_modules: set[str]) -> None:
        """Index the libraries again."""
        source, main = script.current(), script.namespace().copy()
        self._libraries, self._indexed = {}, set(own_modules)
        self.mentioned = source.mentioned | main.keys() if not source.body or "*" in source.mentioned else set()
        self.mentioned |= source.mentioned
        self.assigned = {path[-1] for path in source.assigned}
        for module in source.imported:
            self._index(module)
        for value in main.values():
            if is_module(value):
                self._index(value.__name__)
            elif type(value) is types.FunctionType and not source.body:
                self.mentioned |= analyze(value.__code__).names

    def _index(self, name: str) -> None:
        if name not in self._indexed and not goes_by_value(name):
            self._indexed.add(name)
            for attribute, value in own_attributes(sys.modules[name]).copy().items():
                if type(value) not in _BY_VALUE and attribute[:2] != "__" and attribute != "_":
                    self._libraries.setdefault(id(value), []).append(GlobalName(name, attribute))

    def offer(self, name: GlobalName, value: Any) -> None:
        """Let pickles refer to an object of an own module by this name, unless it has another."""
        known = self.own.get(id(value))
        if known is None or not _holds(known, value):
            self.own[id(value)] = name

    def withdraw(self, name: GlobalName, value: Any) -> None:
        if self.own.get(id(value)) == name:
            del self.own[id(value)]

    def keep_only(self, modules: Container[str]) -> None:
        """Change `own` in place, since a search that holds it may describe a further module."""
        for key in [key for key, name in self.own.items() if name.module not in modules]:
            del self.own[key]

    def fix_own(self, is_wanted: Callable[[Any], bool]) -> None:
        """Reduce `own` to the wanted objects that the modules have now. No later object passes for one by its `id`."""
        own: dict[int, GlobalName] = {}
        for key, name in self.own.items():
            value = getattr(sys.modules.get(name.module), "__dict__", {}).get(name.variable)
            if id(value) == key and is_wanted(value):
                own[key] = name
                if can_hold_weakly(value):
                    value = weakref.ref(value, partial(own.pop, key))  # the dead reference is `pop`'s default
                self._fixed.append(value)
        self.own = own

    def name_of(self, value: Any) -> GlobalName | None:
        """Return the name under which a runner can import the value, or None."""
        kind = type(value)
        if (kind in _BY_VALUE and (kind is not types.FunctionType or id(value) not in self.own)) or issubclass(
            kind, type
        ):
            return None
        if kind in BOUND_METHODS:
            return exported_method(value)
        if str(kind.__module__).startswith(("multiprocessing", "zcluster")):
            return None  # these stay shared with the program
        name = self.own.get(id(value))
        if name is not None and _holds(name, value):
            return name
        if kind.__module__ not in self._indexed and kind.__module__ != "builtins":
            self._index(str(kind.__module__))
        for name in self._libraries.get(id(value), ()):
            if name.variable in self.mentioned and name.variable not in self.assigned and _holds(name, value):
                return name
        return None


def _holds(name: GlobalName, value: Any) -> bool:
    return own_attributes(sys.modules.get(name.module)).get(name.variable) is value
