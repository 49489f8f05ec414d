"""Keep the script's globals as they were when an `Executor(track_changes=False)` was created.

A global is *older* if it existed at that moment, and otherwise *later*.

  1. An older global keeps its definition, and its content is never compared. An assignment gives a notice.
  2. A function or class that is defined again is tracked from then on. Older objects that hold the old one keep it.
  3. A later global is sent only once a task names it, and is then tracked. It has its own copy of any older data in it.
  4. A builtin that an older function names counts as an older global, so no later one hides it.
  5. For clean runners, the older globals are pickled at once, except for big data and objects of libraries that no
     function of the script names. If a task names such a global after all, it is pickled then, with a notice.
     If its object no longer exists, a task that uses it raises Unpicklable.
  6. The program may drop the object of an older global; see `lifetimes`.
"""

import builtins
import copy
import sys
import types
import weakref
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import GlobalName, Kind
from zcluster.tasks.shipping.globals.changes import ChangeDetector, Snapshot
from zcluster.tasks.shipping.globals.lifetimes import can_hold_weakly, is_shared
from zcluster.tasks.shipping.globals.variables import (
    MODERATE_BYTES_MAX,
    Variable,
    Variables,
    is_definition,
    is_known_data,
    is_light,
)
from zcluster.tasks.shipping.pickling.lazy_imports import is_or_gives
from zcluster.tasks.shipping.pickling.modules import globals_of
from zcluster.tasks.shipping.pickling.pickler import Pickler
from zcluster.tasks.shipping.pickling.placeholders import Unavailable
from zcluster.tasks.shipping.pickling.plain import TooBig
from zcluster.tasks.shipping.pickling.rebuild import cell_content
from zcluster.tasks.shipping.pickling.value_types import ABSENT, has_name, is_frozen, is_plain_instance, own_attributes

_ASSIGNED: Final = (
    "the program has assigned the global {}, but tasks keep the old value, because their pool has "
    "track_changes=False. Pass the new value as an argument, or give it a new name"
)
_COPIED_LATE: Final = (
    "no function named the global {} when the pool was created, so tasks get its present content despite "
    "track_changes=False. To avoid that, define the function before the pool"
)
_DROPPED: Final = (
    "the value that the global {} had when the pool was created no longer exists, and the pool has "
    "track_changes=False. Pass the new value as an argument, give it a new name, or create a new pool"
)


class UntrackedVariables(Variables):
    """The globals of a program that does not track its changes. Call `keep` before the first submit."""

    def __init__(self) -> None:
        super().__init__()
        self.is_redefined = False  # an older function or class has been defined again
        self._is_recording = True
        self._older_code: set[int] = set()
        self._read: set[GlobalName] = set()  # by the globals that have been recorded
        self._unsent: dict[GlobalName, Variable] = {}  # what runners get until a task names a big or later global
        self._markers: dict[int, GlobalName] = {}  # the older objects without attributes, by `id`
        self._told: set[GlobalName] = set()
        self._selected: dict[GlobalName, Variable] = {}
        self._weak: dict[GlobalName, weakref.ref[Any]] = {}  # the older objects whose variables have only a proxy

    # -- at the creation ----------------------------------------------------------------------------------------------
    def record(self) -> dict[GlobalName, Variable]:
        """Pickle the globals, unless the runners inherit them."""
        return self.collect([GlobalName(module, name) for module, seen in self.modules.items() for name in seen], False)

    def keep(self) -> None:
        """Make the recorded globals the older ones."""
        for name, variable in self._known.items():
            if variable.value is not ABSENT or hasattr(builtins, name.variable):
                self.older[name] = variable
                self._older_code.update(map(id, variable.code))
                if _is_marker(variable.value):
                    self._markers[id(variable.value)] = name
                if self.inheritance is None and variable.value is not ABSENT and not is_light(variable.value):
                    self._unsent[name] = Variable(variable.value, 0)
                    self._leave_out(name, self._unsent[name])
                if not is_frozen(variable.value) or _is_closure(name, variable.value):
                    self.names.pop(id(variable.value), None)  # later pickles must have its present content
                self._let_go(name)
        self.aliases.forget_modules()
        self.exports.fix_own(lambda value: not is_known_data(value))
        if self.inheritance is not None:
            self.inheritance.let_go()
        self._known = {}
        self._scattered = []
        self._is_recording = False

    def _let_go(self, name: GlobalName) -> None:
        """Hold the object of an older global weakly, if possible."""
        older = self.older[name]
        value = older.value
        older.detector, older.contents = ChangeDetector(), {}
        must_stay = is_definition(name, value) or (self.inheritance is None and is_shared(older.code))
        if can_hold_weakly(value) and not must_stay:
            self._weak[name] = weakref.ref(value)
            older.value = weakref.proxy(value)
        if name in self._unsent:
            self._unsent[name].value = older.value

    def _is_older(self, name: GlobalName, value: Any) -> bool:
        """Return whether this is the object that an older global had at the creation."""
        if name in self._weak:
            return value is not None and self._weak[name]() is value
        return name in self.older and is_or_gives(name.variable, self.older[name].value, value)

    def _record(self, name: GlobalName, is_named: bool) -> Variable:
        """Pickle a global if a task may need it."""
        source = script.current()
        value = globals_of(name.module).get(name.variable)
        is_named |= name in self.functions or name in self._read or name.variable in source.names
        if not is_named and self.inheritance is None and name.variable[:2] != "__":
            is_named = (not source.body and is_known_data(value)) or super()._is_moderate(name)
        variable = super()._refresh(name, is_named, False)
        self._unsettled |= not self._read.issuperset(variable.reads)
        self._read.update(variable.reads)
        return variable

    def _watch(self, value: Any) -> Snapshot:
        return self.snapshot(None if self._is_recording else value)

    def survey(self, value: Any, limit: int = sys.maxsize) -> Pickler:
        """Look only at the beginning of big data, which a fork inherits without a copy."""
        assert self.inheritance is not None
        surveyor = self.inheritance.surveyor(self.names, lambda _: False, min(limit, MODERATE_BYTES_MAX), value)
        with suppress(TooBig):
            surveyor.dumps(value)
        return surveyor

    # -- at a submit --------------------------------------------------------------------------------------------------
    def name_or_export(self, value: Any) -> GlobalName | None:
        name = self._markers.get(id(value))
        if name is not None and _is_marker(value) and self._is_unassigned(name) and self._is_older(name, value):
            return name
        return super().name_or_export(value)

    def _is_unassigned(self, name: GlobalName) -> bool:
        return self._is_older(name, globals_of(name.module).get(name.variable, ABSENT))

    def _note(self, name: GlobalName, value: Any) -> None:
        if name in self.older:
            if not self._is_defined_again(name, value):
                return
            self.is_redefined = True
            self.wanted[name] = None
            del self.older[name]
            self._weak.pop(name, None)
        super()._note(name, value)

    def _is_defined_again(self, name: GlobalName, value: Any) -> bool:
        """Tell a definition from an assignment, such as `operation = multiply`."""
        old = self.older[name].value
        if old is ABSENT or old is value or id(value) in self._older_code or not is_definition(name, value):
            return False
        own_name = getattr(value, "__qualname__", name.variable)
        if globals_of(name.module).get(own_name) is value:
            return own_name == name.variable
        # It is a lambda or the result of a decorator. The global must not be a second name of either function.
        return name in self.functions and self.names.get(id(old), name) == name and self.name_of(value) is None

    def _is_moderate(self, name: GlobalName) -> bool:
        older = self.older.get(name)
        if older is None or older.left_out or older.definition is None:
            return False
        return len(older.definition.blob) <= MODERATE_BYTES_MAX

    def _refresh(self, name: GlobalName, sent: bool, with_big: bool) -> Variable:
        if self._is_recording:
            return self._record(name, sent)
        if name in self.older:
            variable = self._refresh_older(name, sent, with_big)
        elif sent or name.variable not in globals_of(name.module) or name in self.aliases.outdated:
            variable = super()._refresh(name, sent, with_big)
        else:
            if name not in self._unsent:  # without a definition, a runner would not look for its next one
                self._unsent[name] = Variable(ABSENT, 0)
                self._unsent[name].definition = self.define(Kind.ABSENT, name, b"")
            variable = self._select(name, self._unsent[name], left_out=True)
        if name in self.wanted and not self.wanted.keys() >= set(variable.reads):
            self.wanted.update(dict.fromkeys(variable.reads))
            self._unsettled = True
        return variable

    def _refresh_older(self, name: GlobalName, sent: bool, is_named: bool) -> Variable:
        older = self.older[name]
        if sent and older.left_out:
            self._copy_late(name, older)
        if not sent and name in self._unsent:
            return self._select(name, self._unsent[name], left_out=True)
        is_assigned = name.variable in globals_of(name.module) and not self._is_unassigned(name)
        is_untold = is_assigned and name not in self._told
        if is_untold and is_named:
            self._told.add(name)
            notify(_ASSIGNED.format(name.variable))
        # As long as it counts as left out, arguments whose code names it come here, too.
        return self._select(name, older, left_out=is_untold and not is_named)

    def _copy_late(self, name: GlobalName, older: Variable) -> None:
        """Pickle a global that was left out, or a placeholder if its older object no longer exists."""
        if name in self._weak:
            older.value = self._weak.pop(name)()
        if older.value is None:
            older.value = Unavailable(_DROPPED.format(name.variable))
            self._told.add(name)
        else:
            notify(_COPIED_LATE.format(name.variable))
        self._define_variable(name, older)
        older.left_out = False
        self._let_go(name)

    def _select(self, name: GlobalName, source: Variable, left_out: bool) -> Variable:
        """Return a copy of `source` that detects only the first assignment of the global, and each new definition."""
        variable = self._selected.get(name)
        is_alike = variable is not None and variable.definition is source.definition and variable.left_out == left_out
        if variable is None or not is_alike or not variable.detector.unchanged():
            namespace = globals_of(name.module)
            value = namespace.get(name.variable, ABSENT)
            variable = self._selected[name] = copy.copy(source)
            variable.is_tracked = False
            variable.left_out = left_out
            variable.detector = ChangeDetector()
            if name in self._weak and self._is_older(name, value):
                variable.detector.add_part(partial(_refers_to, namespace, name.variable), self._weak[name], True)
            elif has_name(value):
                variable.value = value
                variable.detector.add_part(namespace.get, name.variable, value)
            elif value is source.value or value is ABSENT:
                variable.detector.add_part(namespace.get, name.variable, None if value is ABSENT else value)
            else:
                variable.detector.add_part(lambda text: has_name(namespace.get(text)), name.variable, False)
        return variable


def _refers_to(namespace: dict[str, Any], name: str, reference: weakref.ref[Any]) -> bool:
    value = namespace.get(name)
    return value is not None and value is reference()


def _is_marker(value: Any) -> bool:
    return is_plain_instance(value) and not own_attributes(value)


def _is_closure(name: GlobalName, value: Any) -> bool:
    """Return whether a global is a closure, but not a decorator's wrapper of the definition that has its name."""
    if type(value) is not types.FunctionType or not value.__closure__ or "<locals>" not in value.__qualname__:
        return False
    held = [value]
    for function in held:
        for cell in function.__closure__ or ():
            held += [one for one in cell_content(cell) if type(one) is types.FunctionType and one not in held]
    return all(function.__qualname__ != name.variable for function in held)
