"""Find the changes that a program has made to imported modules, and apply them in a runner.

    import rules                     slot ("RATE",) of `rules`
    rules.RATE = 5
    rules.register(handler)          slot ("handlers",)
    json.JSONEncoder.default = f     slot ("JSONEncoder", "default") of `json`

The program cannot know what an import alone would have left in a module, but a runner can. So the program sends the
data of its own modules, and a runner takes whatever differs from its own. For a library, only the slots that the script
visibly changes are sent.

If a change cannot be sent (an open connection, for example), the module stays as it was imported, except for the
attributes that the script assigns: half of a change could be worse than none.
"""

from __future__ import annotations

import abc
import ast
import enum
import gc
import importlib
import sys
import types
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.shipping import script
from zcluster.shipping.definitions import UNNAMED, GlobalName
from zcluster.shipping.globals import merging
from zcluster.shipping.globals.changes import ChangeDetector, snapshot
from zcluster.shipping.globals.variables import Variables
from zcluster.shipping.pickling import rebuild
from zcluster.shipping.pickling.bytecode import analyze, nested_code
from zcluster.shipping.pickling.modules import original_name, originals, refilled
from zcluster.shipping.pickling.pickler import GLOBAL, Contents, Pickler, Root
from zcluster.shipping.pickling.placeholders import Unavailable, is_unavailable
from zcluster.shipping.pickling.plain import TooBig, plain_pickle
from zcluster.shipping.pickling.rebuild import Reference
from zcluster.shipping.pickling.value_types import ABSENT, CONTAINERS, PLAIN, is_frozen, is_plain_instance
from zcluster.shipping.script import is_installed
from zcluster.shipping.setup.own_modules import OwnModule

SLOT_BYTES_MAX: Final = 1 << 20
"""Larger data is assumed to come from the import, unless there is evidence that the program has put it there."""
CHANGED_BYTES_MAX: Final = 1 << 30
_DATA_MODULES: Final = frozenset(("builtins", "collections", "types", "argparse", "configparser", "array"))
_CODE: Final = (types.FunctionType, types.BuiltinFunctionType, types.MethodType, types.ModuleType, property)
_CODE_HOLDERS: Final = (*_CODE, classmethod, staticmethod, types.MemberDescriptorType, types.GetSetDescriptorType)

SlotPath = tuple[str | int, ...]
"""The way from a module to a value: names of attributes, and indexes of a function's cells."""


class Action(enum.IntEnum):
    """How a runner applies a slot."""

    REFILL = 0  # change its object in place
    REBIND = 1  # assign, unless its object has the same content
    REPLACE = 2  # assign
    RESTORE = 3  # undo an earlier assignment
    DELETE = 4
    TOO_BIG = 5  # the data is only the length of the value


class Slot(NamedTuple):
    action: Action
    data: bytes
    assigned: bool  # by the script, so it does not depend on the rest of the module


class ModuleState(NamedTuple):
    """The slots of one module. `setup`: the top of the script changes the module, as it would in a spawned child."""

    slots: dict[SlotPath, Slot]
    setup: bool


def value_at(module: Any, path: SlotPath) -> Any:
    """Return the value at the end of a path, or ABSENT."""
    value = module
    try:
        for step in path:
            if isinstance(step, int):
                value = value.__closure__[step].cell_contents
            elif issubclass(type(value), type) and step in vars(value):
                value = vars(value)[step]
            else:
                value = getattr(value, step)
    except Exception:
        return ABSENT
    return value


def is_defined_by_script(value: Any) -> bool:
    """Return whether the value is a function or class that the script defines."""
    if type(value) in (classmethod, staticmethod):
        value = value.__func__
    if type(value) is types.FunctionType:
        return value.__globals__ is vars(sys.modules["__main__"])
    return issubclass(type(value), type) and value.__module__ == "__main__"


# -- in the program ----------------------------------------------------------------------------------------------------
def _name_in_slot(variables: Variables, assigned: bool, value: Any) -> GlobalName | None:
    """Refer to the objects of modules by name, and to the script's data only in a slot that the script has assigned."""
    return variables.exports.name_of(value) or (variables.name_of(value) if assigned or callable(value) else None)


def _withhold_resource(pickler: Pickler, value: Any) -> Any:
    """Reduce an object that belongs to this process, such as a queue, a client or a log handler, to a placeholder."""
    package = str(type(value).__module__).partition(".")[0]
    stays = package in ("multiprocessing", "zcluster", "logging")
    if stays and not isinstance(value, (Contents, Reference, _logger_type())):
        return Unavailable, (f"a {type(value).__name__} of {package}",)
    return pickler.reduce(value)


def _logger_type() -> Any:
    """Return `logging.Logger` if it is loaded. Loggers are pickled by name; `logs` deals with their handlers."""
    return getattr(sys.modules.get("logging"), "Logger", ())


class ModuleDescription:
    """The slots of one module, and a detector for their changes.

    Args:
        own: None for a library.
        assigned: the slots that the script assigns.
        setup: see `ModuleState`.

    Attributes:
        named_detector: covers only the slots that the script names, and is cheap enough for every submit.
        reads: the globals of the script that the slots refer to.
    """

    def __init__(
        self, name: str, own: OwnModule | None, assigned: frozenset[SlotPath], setup: bool, variables: Variables
    ) -> None:
        self.made_from = (own, assigned, setup)
        self.state = ModuleState({}, setup or (own is not None and own.outdated))
        self.detector, self.named_detector = ChangeDetector(), ChangeDetector()
        self.reads: dict[GlobalName, None] = {}
        self._name, self._module, self._variables = name, sys.modules[name], variables
        self._mentioned = script.current().mentioned
        rebound = {path[-1] for path in script.current().assigned}
        for path in sorted(assigned, key=str):
            is_container = type(value_at(self._module, path)) in CONTAINERS
            in_place = own is None and is_container and path[-1] not in rebound
            self._add(path, Action.REFILL if in_place else Action.REBIND, CHANGED_BYTES_MAX, assigned=True)
        if own is not None:
            self.detector.add_mapping(vars(self._module))
            for attribute, value in vars(self._module).copy().items():
                if (attribute[:2] != "__" or attribute == "__version__") and (attribute,) not in assigned:
                    self._add_global(own, attribute, value)

    def _add_global(self, own: OwnModule, name: str, value: Any) -> None:
        """Add the slots for one global of an own module: the global itself, or the data in its class or closure."""
        kind = type(value)
        rebound = name in own.rebound or (name not in own.defined and "*" not in _star_imports(own))
        if is_defined_by_script(value) or (own.outdated and _is_lost(own, value)):
            self._add((name,), Action.REBIND, SLOT_BYTES_MAX, assigned=True)
        elif kind is types.ModuleType and name not in own.rebound:
            return
        elif rebound:
            if _is_flag_of_outside_work(own, name):
                self._leave_flag(name, value)
            else:
                self._add((name,), Action.REBIND, CHANGED_BYTES_MAX if self.state.setup else SLOT_BYTES_MAX)
        elif issubclass(kind, type):
            self._add_class(own, name, value)
        elif kind is types.FunctionType:
            self._add_cells(name, value)
        elif name not in own.per_process and self._variables.exports.own.get(
            id(value), GlobalName(self._name, name)
        ) == (
            self._name,
            name,
        ):
            self._add_data(own, (name,), value)

    def _leave_flag(self, name: str, value: Any) -> None:
        """Do not send the flag: a runner must do the work itself.

        Unless the top of the script asked for that work, the runner starts from the module as it was imported.
        """
        if value and not self.state.setup:
            self.state.slots[name,] = Slot(Action.REBIND, plain_pickle(Unavailable("work outside the module")), False)

    def _add_class(self, own: OwnModule, name: str, cls: type) -> None:
        """Add slots for the data and the patched methods of a class that this module defines under this name."""
        if cls.__module__ != self._name or cls.__qualname__ != name:
            return
        if _is_library_class(type(cls)) and type(cls) not in (type, abc.ABCMeta):
            return
        self.detector.add_mapping(vars(cls))
        for attribute, value in vars(cls).copy().items():
            if (name, attribute) in self.state.slots:
                continue
            if is_defined_by_script(value) or (own.outdated and _is_lost(own, value)):
                self._add((name, attribute), Action.REBIND, SLOT_BYTES_MAX, assigned=True)
            elif attribute[:2] != "__" and not attribute.startswith(("_abc_", "_field")):
                self._add_data(own, (name, attribute), value)

    def _add_cells(self, name: str, function: types.FunctionType) -> None:
        """Add slots for the containers in a function's closure and for its plain attributes: both may be registries."""
        if function.__globals__ is vars(self._module):
            for number in range(len(function.__closure__ or ())):
                if type(value_at(function, (number,))) in CONTAINERS:
                    self._add((name, number), Action.REFILL, SLOT_BYTES_MAX)
            for attribute, value in vars(function).items():
                if type(value) in PLAIN or type(value) in CONTAINERS:
                    self._add((name, attribute), Action.REFILL, SLOT_BYTES_MAX)

    def _add_data(self, own: OwnModule, path: SlotPath, value: Any) -> None:
        """Add a slot that refills data in place. Skip a library's object, unless the script's top may change it."""
        kind = type(value)
        if kind in _CODE_HOLDERS or issubclass(kind, type) or kind.__module__ == "typing":
            return
        if _is_library_class(kind) and kind.__module__ not in _DATA_MODULES and not is_frozen(value):
            if self.state.setup and len(path) == 1 and kind.__name__ not in script.GENERATORS:
                self._add(path, Action.REFILL, SLOT_BYTES_MAX, optional=True)
            return
        if len(path) == 1 and is_plain_instance(value) and not is_frozen(value):
            path = (*path, "__dict__")  # so that its parts can refer to the runner's own object
        self._add(path, Action.REFILL, SLOT_BYTES_MAX)
        slot = self.state.slots.get(path)
        if slot is not None and slot.action is Action.TOO_BIG and self.state.setup and _starts_empty(own, str(path[0])):
            self._add(path, Action.REFILL, CHANGED_BYTES_MAX)

    def _add(self, path: SlotPath, action: Action, limit: int, assigned: bool = False, optional: bool = False) -> None:
        """Pickle the value at `path` as a slot, and track it for changes.

        A value that cannot be pickled becomes a placeholder or, if it is `optional`, gets no slot.
        """
        value = value_at(self._module, path)
        detector = ChangeDetector()
        owner = value_at(self._module, path[:-1])
        if type(owner) is types.ModuleType and path[-1] in vars(owner):
            detector.add_names(vars(owner), [str(path[-1])], [value])
        elif value is value_at(self._module, path):  # not a property that makes a new object each time
            detector.add_part(lambda module: value_at(module, path), self._module, value)
        try:
            slot = self._dump(path, value, action, limit, assigned, lenient=not optional)
            if slot.action <= Action.REBIND and not is_frozen(value):
                detector.add_snapshot(snapshot(value, self._variables.fingerprint))
        except TooBig:
            slot = Slot(Action.TOO_BIG, plain_pickle(_length(value)), assigned)
        except Exception as error:
            slot = Slot(action, plain_pickle(Unavailable(f"{type(error).__name__}: {error}")), assigned)
            if optional:
                return
        self.state.slots[path] = slot
        self.detector.add(detector)
        if assigned or self._mentioned.issuperset(step for step in path if step != "__dict__"):
            self.named_detector.add(detector)

    def _dump(self, path: SlotPath, value: Any, action: Action, limit: int, assigned: bool, lenient: bool) -> Slot:
        """Return the slot for a value. Its action replaces `action` if the value is absent, plain or has a name."""
        if value is ABSENT:
            return Slot(Action.DELETE, b"", assigned)
        if type(value) in PLAIN and sys.getsizeof(value) < limit:
            return Slot(Action.REBIND, plain_pickle(value), assigned)
        lost = self.made_from[0] is not None and self.made_from[0].outdated and _is_lost(self.made_from[0], value)
        if not lost and original_name(value) == (self._name, ".".join(map(str, path))):
            return Slot(Action.RESTORE, b"", assigned)
        name = self._variables.exports.name_of(value)
        if name is None and (assigned or is_defined_by_script(value)):
            name = self._variables.name_of(value)
        if name is not None and name != (self._name, path[0]) and not (action is Action.REFILL and assigned):
            self._read(name)
            return Slot(Action.REPLACE, plain_pickle(Reference(name)), assigned)
        by_value = lost or (type(value) is types.FunctionType and original_name(value) is None)
        root = Contents(value) if type(value) in CONTAINERS else value
        given = Root(UNNAMED, 1, root) if by_value or not (callable(value) or is_frozen(value)) else None
        inheritance = self._variables.inheritance
        is_inherited = inheritance is not None and inheritance.surveying
        pickler = Pickler(
            GLOBAL,
            self._variables.names,
            root=given,
            lenient=lenient,
            bytes_max=limit,
            inheritance=inheritance,
            find_name=partial(_name_in_slot, self._variables, assigned),
            override=_withhold_resource if is_inherited or not assigned else None,
        )
        data = pickler.dumps(root)
        for read in pickler.reads:
            self._read(read)
        return Slot(Action.REPLACE if lost else Action.REBIND if by_value else action, data, assigned)

    def _read(self, name: GlobalName) -> None:
        """Note that a slot refers to a global, if that global is sent by value."""
        if name.module.startswith("="):
            self.reads[name] = None


def _is_library_class(cls: type) -> bool:
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return cls.__module__ != "__main__" and (not isinstance(file, str) or is_installed(file))


def _star_imports(own: OwnModule) -> Iterator[str]:
    """Yield "*" if the module's top level has a `from ... import *`."""
    return (constant[0] for constant in own.code.co_consts if constant == ("*",))


def _is_lost(own: OwnModule, value: Any) -> bool:
    """Return whether the value is a function or class of the module that its edited file does not define."""
    if issubclass(type(value), type):
        return bool(value.__module__ == own.spec.name and value.__name__ not in own.defined)
    return any(code not in set(nested_code(own.code)) for code in own.code_in(value))


def _is_flag_of_outside_work(own: OwnModule, name: str) -> bool:
    """Return whether the global is like `done` in `if not done: library.prepare(); done = True`."""
    namespace = vars(own.module)
    if type(namespace.get(name)) is not bool:
        return False
    for code in own.assigning:
        used = analyze(code)
        if code is not own.code and name in used.stores and name in used.loads:
            called = [namespace.get(read) for read in used.loads]
            if used.imports or any(type(one) is types.ModuleType or callable(one) for one in called):
                return True
    return False


def _starts_empty(own: OwnModule, name: str) -> bool:
    """Return whether the module initializes a global with a container literal or a call like `defaultdict(list)`."""
    initial = own.initial_values().get(name)
    if isinstance(initial, ast.Call):
        return not initial.keywords and all(isinstance(argument, ast.Name) for argument in initial.args)
    return isinstance(initial, ast.Dict | ast.List | ast.Set)


def _length(value: Any) -> int | None:
    """Return a rough size; None for a value that says "not loaded yet"."""
    if value is None or value is ABSENT:
        return None
    return len(value) if type(value) in CONTAINERS else -1


def importable_objects(modules: dict[str, OwnModule], assigned: dict[str, set[SlotPath]]) -> dict[int, GlobalName]:
    """Return, by id, the names of the objects that the import of an own module creates."""
    names: dict[int, GlobalName] = {}
    for module, own in modules.items():
        for name, value in vars(own.module).copy().items():
            created = name in own.defined and name not in own.rebound and (name,) not in assigned.get(module, ())
            if created and name[:2] != "__" and type(value) not in PLAIN:
                names.setdefault(id(value), GlobalName(module, name))
    return names


# -- in a runner -------------------------------------------------------------------------------------------------------
class StateApplier:
    """Applies the program's slots to the modules of this process.

    Attributes:
        applied: the slots that were processed last, by module.
        keep_ours: see `merging.merge`.
    """

    def __init__(self) -> None:
        self.applied: dict[str, dict[SlotPath, Slot]] = {}
        self.keep_ours = False

    def assign_constants(self, name: str, state: ModuleState) -> None:
        """Apply the plain values that the script assigns. Modules that are imported next may depend on them."""
        for path, slot in state.slots.items():
            if slot.assigned and slot.action is Action.REBIND and len(path) == 1 and b"\x93" not in slot.data:
                with suppress(Exception):
                    if type(value := rebuild.load(slot.data)) in PLAIN:
                        _assign(name, path, value)

    def apply(self, name: str, state: ModuleState) -> list[str]:
        """Apply the slots that have changed. Return a description of each that could not be applied."""
        module = importlib.import_module(name)
        before = self.applied.get(name, {})
        self.applied[name] = state.slots
        changes: list[tuple[SlotPath, Slot, Any]] = []
        failures: dict[SlotPath, str] = {}
        for path, slot in state.slots.items():
            if before.get(path) != slot:
                try:
                    changes.append((path, slot, self._new_value(name, path, slot, before.get(path))))
                except Exception as error:
                    failures[path] = str(error)
        whole = all(state.slots[path].assigned for path in failures)
        for path, slot, value in changes:
            ours = value_at(module, path)
            if not (whole or slot.assigned):
                continue
            try:
                if slot.action is Action.REFILL and not _is_inherited(module, path):
                    value = merging.refill(ours, value)
                if value is not ours:
                    _assign(name, path, value)
                if slot.action is Action.REFILL and path[1:] in ((), ("__dict__",)):
                    refilled.add(GlobalName(name, str(path[0])))
            except Exception as error:
                failures[path] = str(error)
        return [f"{'.'.join(map(str, (name, *path)))} ({reason})" for path, reason in failures.items()]

    def _new_value(self, name: str, path: SlotPath, slot: Slot, previous: Slot | None) -> Any:
        """Return the value for a slot.

        Raises:
            Exception: The program's value is not available; the message says why.
        """
        ours = value_at(sys.modules[name], path)
        if slot.action is Action.DELETE:
            return ABSENT
        if slot.action is Action.RESTORE:
            return originals.get(GlobalName(name, ".".join(map(str, path))), ours)
        theirs = rebuild.load(slot.data)
        if slot.action is Action.TOO_BIG:
            if _length(ours) != theirs:
                raise ValueError("it is too large")
            return ours
        if slot.action is not Action.REPLACE or is_unavailable(theirs):
            known = previous is not None and previous.action <= Action.REBIND
            base = rebuild.load(previous.data) if known and previous is not None else ours
            theirs = merging.merge(ours, base, theirs, known and self.keep_ours)
        if theirs is not ours and (reason := _missing_part(theirs)):
            raise ValueError(reason)
        return theirs


def _is_inherited(module: Any, path: SlotPath) -> bool:
    """Return whether a class has this attribute only from a base, which must not get the content of its subclass."""
    owner = value_at(module, path[:-1])
    return isinstance(owner, type) and path[-1] not in vars(owner)


def _assign(name: str, path: SlotPath, value: Any) -> None:
    """Set the value at a module's path, or delete it if ABSENT. The value that it had at first stays in `originals`."""
    module = sys.modules[name]
    owner, last = value_at(module, path[:-1]), path[-1]
    originals.setdefault(GlobalName(name, ".".join(map(str, path))), value_at(module, path))
    if isinstance(last, int):
        owner.__closure__[last].cell_contents = value
    elif value is ABSENT:
        delattr(owner, last)
    else:
        setattr(owner, last, value)


def _missing_part(value: Any) -> str:
    """Return the reason of a placeholder in the value; empty if there is none."""
    seen, todo = set(), [value]
    while todo:
        one = todo.pop()
        if is_unavailable(one):
            return repr(one).removeprefix("<not available here: ").removesuffix(">").partition(". Create it")[0]
        if id(one) not in seen and type(one) not in PLAIN and type(one) not in _CODE and not isinstance(one, type):
            seen.add(id(one))
            todo += gc.get_referents(one)
    return ""
