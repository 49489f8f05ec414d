"""x"""

from __future__ import annotations

import sys
from typing import Any

from zcluster.tasks.protocol import Definition, Options
from zcluster.tasks.shipping.definitions import MAIN, GlobalName, ResolvedContext
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.globals.variables import Variable
from zcluster.tasks.shipping.pickling.modules import globals_of, goes_by_value


class Selection:
    """Variables that belong together, and the contexts that were made of them.

    Attributes:
        reflective: it has all globals, and homes bind them before a task runs.
        around: the definitions other than globals for which the contexts hold.
    """

    def __init__(self, variables: dict[GlobalName, Variable], reflective: bool = False) -> None:
        self.variables = variables
        self.reflective = reflective
        self.contexts: dict[Options, ResolvedContext] = {}
        self.common: list[Definition] = []
        self._leading: list[bytes] | None = None
        self.detector = ChangeDetector()
        modules: dict[str, tuple[list[str], list[Any]]] = {}
        for (module, name), variable in variables.items():
            names, found = modules.setdefault(module, ([], []))
            names.append(name)
            found.append(variable.value)
            self.detector.add(variable.detector)
        for module, (names, found) in modules.items():
            self.detector.add_names(globals_of(module), names, found)

    def lacks(self, data: bytes) -> bool:
        """Return whether this pickle names functions or classes that read data which was left out or not compared."""
        if self._leading is None:
            leading = {
                name
                for name, one in self.variables.items()
                if one.left_out or one.detector.big or (one.reflective and not self.reflective)
            }
            grown = bool(leading)
            while grown:
                more = {name for name, one in self.variables.items() if not leading.isdisjoint(one.reads)} - leading
                leading |= more
                grown = bool(more)
            self._leading = [name.variable.encode() for name in leading if callable(self.variables[name].value)]
        return any(name in data for name in self._leading)

    def eager(self) -> list[GlobalName]:
        """Return the globals that tasks may find without naming them, in the order of their definition."""
        names = [GlobalName(MAIN, name) for name in globals_of(MAIN).copy() if GlobalName(MAIN, name) in self.variables]
        return names if self.reflective else [name for name in names if _extends_a_library(self.variables[name].value)]


def _extends_a_library(value: Any) -> bool:
    """Return whether the value is a class whose imported base may look for its subclasses."""
    if not issubclass(type(value), type) or not goes_by_value(str(value.__module__)):
        return False
    modules = {str(base.__module__) for base in value.__mro__}
    return any(not goes_by_value(one) and one.partition(".")[0] not in sys.stdlib_module_names for one in modules)
