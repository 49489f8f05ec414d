"""The set of globals that goes into a context. There are three kinds:

* A *closed* selection belongs to one function that can reach nothing mutable: its code names only functions,
  constants and harmless modules (`reach`). It has just the globals that the function reads.
* The *whole* selection is shared by all other functions. It has every function and class of the program, with the
  data that they read, because a task can get at them in many ways: through an object that an earlier task has left
  behind, or through `pickle`. Big data is included only once a submitted function reads it by name, and is compared
  only for the functions that read it.
* The *reflective* selection is shared by the functions that use `globals()` or `eval`. It has all globals.
"""

from __future__ import annotations

import sys
from typing import Any

from zcluster.tasks.protocol import Definition, Options
from zcluster.tasks.shipping.definitions import MAIN, GlobalName, ResolvedContext
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.globals.variables import Variable
from zcluster.tasks.shipping.pickling.modules import globals_of, goes_by_value


class Selection:
    """Variables that are sent together, and the contexts that were made of them.

    Attributes:
        reflective: it has all globals, and runners bind them before a task runs.
        contexts: by the task options in them.
        common: the definitions other than globals that those contexts contain.
        detector: detects a change of any of the variables.
    """

    def __init__(self, variables: dict[GlobalName, Variable], reflective: bool = False) -> None:
        self.variables = variables
        self.reflective = reflective
        self.contexts: dict[Options, ResolvedContext] = {}
        self.common: list[Definition] = []
        self._incomplete: list[bytes] | None = None
        self.detector = ChangeDetector()
        modules: dict[str, tuple[list[str], list[Any]]] = {}
        for (module, name), variable in variables.items():
            names, values = modules.setdefault(module, ([], []))
            names.append(name)
            values.append(variable.value)
            self.detector.add(variable.detector)
        for module, (names, values) in modules.items():
            self.detector.add_names(globals_of(module), names, values)

    def lacks(self, data: bytes) -> bool:
        """Return whether a pickle names functions or classes that read data which was left out or not compared."""
        if self._incomplete is None:
            incomplete = {
                name
                for name, one in self.variables.items()
                if one.left_out or one.detector.big or (one.reflective and not self.reflective)
            }
            grown = bool(incomplete)
            while grown:
                more = {
                    name for name, one in self.variables.items() if not incomplete.isdisjoint(one.reads)
                } - incomplete
                incomplete |= more
                grown = bool(more)
            self._incomplete = [name.variable.encode() for name in incomplete if callable(self.variables[name].value)]
        return any(name in data for name in self._incomplete)

    def eager(self) -> list[GlobalName]:
        """Return the globals that tasks may find without naming them, in the order of their definition."""
        names = [GlobalName(MAIN, name) for name in globals_of(MAIN).copy() if (MAIN, name) in self.variables]
        return names if self.reflective else [name for name in names if _extends_a_library(self.variables[name].value)]


def _extends_a_library(value: Any) -> bool:
    """Return whether the value is a class whose imported base may look for its subclasses."""
    if not issubclass(type(value), type) or not goes_by_value(str(value.__module__)):
        return False
    modules = {str(base.__module__) for base in value.__mro__}
    return any(not goes_by_value(one) and one.partition(".")[0] not in sys.stdlib_module_names for one in modules)
