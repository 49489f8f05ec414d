"""Describe the attributes of a module and of its classes as slots, which `module_state` applies in a runner.

This file chooses the attributes and keeps their descriptions current; `module_values` describes each value.
More is sent of an attribute that is *detailed*: a submitted function reaches it, the script assigns it, or it has been
rebound since zcluster first saw the module. Of a library, only the attributes that the program assigns are described.
"""

import abc
import enum
import functools
import importlib
import sys
import types
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping import waits
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.globals.contents import is_unnamed_class
from zcluster.tasks.shipping.globals.variables import LIGHT_BYTES_MAX, Variables, is_light
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import goes_by_value, is_importable, replaced
from zcluster.tasks.shipping.pickling.placeholders import Unavailable
from zcluster.tasks.shipping.pickling.plain import Evaluated, plain_pickle
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CLASS_CACHES,
    LAZY,
    PLAIN,
    has_identity,
)
from zcluster.tasks.shipping.setup.module_lists import GrowingList
from zcluster.tasks.shipping.setup.module_state import (
    TAIL,
    WRAPPERS,
    Action,
    ModuleState,
    Slot,
    SlotPath,
    is_defined_by_script,
    is_empty,
    layers_of,
    mark_of,
    value_at,
)
from zcluster.tasks.shipping.setup.module_values import SLOT_BYTES_MAX, Entry, ValueReader, is_data, serials
from zcluster.tasks.shipping.setup.own_modules import OwnModule, defines_class, is_own_function
from zcluster.tasks.shipping.setup.ownership.holding import Holding, Start
from zcluster.tasks.shipping.setup.ownership.rules import Rules

_OF_INTERPRETER: Final = frozenset(
    """__name__ __doc__ __package__ __loader__ __spec__ __file__ __cached__ __path__ __builtins__ __annotations__
    __annotate__ __conditional_annotations__ __warningregistry__ __module__ __abstractmethods__ _abc_impl _fields
    _field_defaults _fields_ __dict__ __weakref__""".split()  # noqa: SIM905
)


def is_fake(value: Any) -> bool:
    """Return whether a tool has put the value into all modules, to fake this process's clock or files."""
    maker = value if type(value) is types.FunctionType or issubclass(type(value), type) else type(value)
    return str(maker.__module__).startswith(("freezegun.", "pyfakefs."))


class ModuleDescription:
    """The slots of one module.

    Args:
        own: None for a library.

    Attributes:
        owners: the module and its classes.
        values: their attributes, as they were read.
        entries: lacks the attributes that are simple and not detailed, which are most.
        light, large: `state` in two parts, so that a small change does not send the large slots again.
        growing: the entries whose new items go into `large`; see `module_lists`.
        detector: for any change of the module, except those of `Entry.rare`.
        reads: the globals of the script that the slots refer to.
    """

    def __init__(self, name: str, own: OwnModule | None, variables: Variables, rules: Rules) -> None:
        self.name = name
        self.own = own
        self.module = sys.modules[name]
        self.owners: dict[SlotPath, Any] = {}
        self.values: dict[SlotPath, dict[str, Any]] = {}
        self.entries: dict[SlotPath, Entry] = {}
        self.detector = ChangeDetector()
        self.reads: list[GlobalName] = []
        self._rare = ChangeDetector()
        self.light = ModuleState({}, False)
        self.large: dict[SlotPath, Slot] = {}
        self.growing: list[Entry] = []
        self._variables = variables
        self._written: set[SlotPath] = set()  # see `Entry`
        self._changed: set[SlotPath] = set()
        self._assigned: frozenset[SlotPath] | None = None
        self._reader = ValueReader(name, own, variables, self.owners)
        self._simple: dict[SlotPath, Slot] = {}
        self._known: dict[SlotPath, Entry] = {}  # during a reading, the entries of the one before
        self._holders: dict[SlotPath, dict[GlobalName, Any]] = {}  # the `contents` that `aliases` has of each entry
        self._displaced: dict[SlotPath, type] = {}
        self._reached: set[SlotPath] = set()
        self._seen_empty: set[SlotPath] = set()  # the reached attributes that were empty at some submit
        self._state: ModuleState | None = None
        self._holding = None if own is None else Holding(own, variables, rules)
        self._earlier_values: dict[SlotPath, dict[str, Any]] = {}  # during a reading, like `_known`
        self._earlier_simple: dict[SlotPath, Slot] = {}

    @property
    def state(self) -> ModuleState:
        """The same object for as long as nothing changes."""
        if self._state is None:
            slots = dict(self._simple)
            for entry in self.entries.values():
                slots.update(entry.slots)
            names = {path: list(values) for path, values in self.values.items()}
            self._state = ModuleState(slots, self._reader.setup, names if self.own else None, has_tokens=True)
            self.large = {path: slot for path, slot in slots.items() if len(slot.data) > LIGHT_BYTES_MAX}
            self.light = self._state
            if self.large:
                self.light = self._state._replace(slots={path: slots[path] for path in slots if path not in self.large})
            self._add_tails()
        return self._state

    def _add_tails(self) -> None:
        self.growing = [entry for entry in self.entries.values() if entry.growing is not None]
        for entry in self.growing:
            for number, group in enumerate(entry.growing.groups if entry.growing else ()):
                self.large[TAIL, number, *entry.path] = Slot(Action.KEEP, b"", False, tail=group)

    def grown_lists(self) -> list[GrowingList]:
        return [entry.growing for entry in self.growing if entry.growing and entry.growing.has_grown()]

    def take_new_items(self) -> None:
        for growing in self.grown_lists():
            with suppress(Exception):  # then the list is read again
                growing.take_new_items()
        self._add_tails()

    def is_current(self, assigned: frozenset[SlotPath], setup: bool) -> bool:
        """Compare everything, including the data that is too costly for each submit."""
        if not self._rare.all_unchanged():
            for entry in self.entries.values():
                entry.outdated |= not entry.rare.all_unchanged()
            return False
        return (assigned, setup) == (self._assigned, self._reader.setup) and self.detector.all_unchanged()

    # -- data that belongs to each process ----------------------------------------------------------------------------
    def restart(self) -> None:
        """Let the next runners start from the values that the next reading finds. `started` follows that."""
        if self._holding is not None:
            self._outdate(self._holding.restart())

    def started(self) -> None:
        if self._holding is not None:
            self._holding.is_starting = False

    def judge_again(self) -> bool:
        """Apply the rules to newly submitted code. Return whether the module must be read again."""
        return self._holding is not None and self._outdate(self._holding.judged_otherwise())

    def _outdate(self, paths: set[SlotPath]) -> bool:
        for path in paths & self.entries.keys():
            self.entries[path].outdated = True
            self._assigned = None
        return bool(paths)

    def follow_aliases(self) -> bool:
        """Return whether the module must be read again, because of the objects that it shares; see `aliases`."""
        outdated = self._variables.aliases.outdated
        return self._outdate({path for path, entry in self.entries.items() if not outdated.isdisjoint(entry.contents)})

    def is_rebound_in_each_process(self, name: str) -> bool:
        """Return whether the module's functions assign a global whose new value is not sent."""
        return self._holding is not None and (name,) in self._holding.held and name in self._holding.own.rebound

    def finish_comparing(self) -> None:
        if self._holding is not None:
            self._holding.finish()

    # -- reading ------------------------------------------------------------------------------------------------------
    def export(self, assigned: frozenset[SlotPath]) -> None:
        """Offer the module's objects to other pickles by name. This comes before any module is read."""
        if self.own is None:
            return
        namespace = vars(self.module).copy()
        for name in self.own.classes:
            replaced.discard(GlobalName(self.name, name))
            if not self._reader.is_home((name,), namespace.get(name)):
                replaced.add(GlobalName(self.name, name))
        for name, value in namespace.items():
            is_anonymous = is_own_function(value) and has_identity(value)  # `pickle` finds no name for it
            if (
                type(value) in PLAIN
                or (issubclass(type(value), _NOT_EXPORTED) and not is_anonymous)
                or name[:2] == "__"
            ):
                continue
            is_rebound = name not in self.own.defined or self.own.has_changed((name,), value)
            belongs_to_script = (name,) in assigned or (is_rebound and self._variables.name_of(value))
            if not belongs_to_script and name not in self.own.rebound:
                self._variables.exports.offer(GlobalName(self.name, name), value)
            else:
                self._variables.exports.withdraw(GlobalName(self.name, name), value)

    def read(self, assigned: frozenset[SlotPath], setup: bool) -> None:
        """Describe the attributes again, and keep the entries of those that have not changed."""
        waits.reading.allow_stop()
        before, owners = vars(self).copy(), self.owners.copy()
        try:
            self._read(assigned, setup)
        except BaseException:  # Ctrl-C: the next reading must find the same changes
            vars(self).update(before, _assigned=None)
            self.owners.clear()
            self.owners.update(owners)
            raise

    def _read(self, assigned: frozenset[SlotPath], setup: bool) -> None:
        self._known, self._earlier_values, self._earlier_simple = self.entries, self.values, self._simple
        for entry in self._known.values():
            entry.outdated |= setup != self._reader.setup or entry.assigned != (entry.path in assigned)
        self._assigned, self._reader.setup = assigned, setup
        self.entries, self.values, self._simple = {}, {}, {}
        self.owners.clear()
        self.detector = ChangeDetector()
        self._rare = ChangeDetector()
        self.reads = []
        self._state = None
        if self.own is not None:
            for path, owner in {(): self.module, **self._displaced}.items():
                if not path or not is_importable(owner):
                    self._read_owner(path, owner)
        for path in sorted(assigned, key=str):
            if path[:-1] not in self.owners and not self._is_inside_data(path):
                self._read_entry(path, value_at(self.module, path))
        for path in self._holders.keys() - self.entries.keys():
            self._variables.aliases.forget(*self._holders.pop(path))
        self._known, self._earlier_values, self._earlier_simple = {}, {}, {}

    def _is_inside_data(self, path: SlotPath) -> bool:
        """Return whether a slot has the content of the object to which this attribute belongs, and no setter runs."""
        entry = self.entries.get(path[:1])
        member = getattr(type(entry.value), str(path[-1]), None) if entry else None
        if isinstance(member, property) and member.fget and member.fset:
            return False  # it may change a part that the object shares, which a refill would replace by a copy
        slot = entry.slots.get((path[0], "__dict__")) if entry else None
        return slot is not None and len(path) == 2 and slot.action is Action.REFILL and b"Unavailable" not in slot.data

    def reach(self, path: SlotPath) -> Entry:
        """Return the entry of an attribute that a submitted function uses, and describe it in detail from here on."""
        self._reached.add(path)
        entry = self.entries.get(path)
        if entry is None or not entry.reached:
            self._known = {path: entry} if entry else {}
            self._read_entry(path, self.values[path[:-1]][str(path[-1])])
            self._simple.pop(path, None)
            self._state = None
        return self.entries[path]

    def watch(self, names: set[str], detector: ChangeDetector) -> None:
        """Track the data that the script names or assigns, even for a function that is not seen to reach it."""
        paths = set(self._assigned or ())
        for owner, values in self.values.items():
            if names.issuperset(owner):
                for name in (values.keys() & names) - _OF_INTERPRETER:
                    value = values[name]
                    is_watched = self._reader.setup or is_data(value, False) or (self.own and name in self.own.rebound)
                    if is_watched and not issubclass(type(value), _CODE):
                        paths.add((*owner, name))
        for path in paths:
            if path[:-1] in self.values:
                name = str(path[-1])
                detector.add_part(vars(self.owners[path[:-1]]).get, name, self.values[path[:-1]].get(name))
            entry = self.entries.get(path) or self.entries.get(path[:1])
            if entry is not None:
                detector.add(entry.detector)

    def add_displaced(self, path: SlotPath, cls: type) -> None:
        """Describe a class of this module that is still in use, although its name now stands for another object."""
        self._displaced[path] = cls
        self._state = None
        self._read_owner(path, cls)

    # -- attributes ---------------------------------------------------------------------------------------------------
    def _read_owner(self, owner_path: SlotPath, owner: Any) -> None:
        """Describe the attributes of the module or of one of its classes."""
        assert self.own is not None
        self.owners[owner_path] = owner
        values = self.values[owner_path] = vars(owner).copy()
        self.detector.add_mapping(vars(owner), values)
        changed, assigned = self.own.changed_names(owner_path, values), self._assigned or ()
        for name, value in values.items():
            if name not in _OF_INTERPRETER:
                path = (*owner_path, name)
                is_detailed = name in changed or path in self._reached or path in assigned
                if is_detailed or not self._read_simple(path, value):
                    self._read_entry(path, value)
                if issubclass(type(value), type) and self._owns_class(path, value):
                    self._read_owner(path, value)

    def _owns_class(self, path: SlotPath, cls: type) -> bool:
        """Return whether a class is described under this path: its own name, or any if a function has made it."""
        if self._reader.is_home(path, cls):
            return True
        is_made = "<locals>" in cls.__qualname__ or (is_unnamed_class(cls) and not defines_class(cls))
        return is_made and is_defined_by_program(cls) and not is_defined_by_script(cls) and len(path) == 1

    def _read_simple(self, path: SlotPath, value: Any) -> bool:
        """Describe the commonest attributes without an entry, which is much faster. Return False for any other."""
        assert self.own is not None
        kind = type(value)
        is_home = self._reader.is_home(path, value)
        if is_home and kind is types.FunctionType and not value.__dict__ and self.own.has_code(value):
            self.detector.add_code(value)
        elif not self._is_sent(path, value):
            pass
        elif path[0] in self.own.rebound or path[0] not in self.own.defined:
            return False
        elif kind in PLAIN and sys.getsizeof(value) < SLOT_BYTES_MAX:
            self._simple[path] = Slot(Action.REBIND, plain_pickle(value), False)
        elif kind is types.ModuleType and not goes_by_value(value.__name__):
            self._simple[path] = _slot_of_import(value)
        elif kind in (types.FunctionType, type) and not is_home and is_importable(value):
            self._simple[path] = _slot_of_import(value)
            self.detector.add_importable(value)
        else:
            return kind.__module__ == "typing" or (is_home and kind is type)
        return True

    def _is_sent(self, path: SlotPath, value: Any) -> bool:
        """Return False for an attribute that belongs to this process, or that Python or a library maintains."""
        name = str(path[-1])
        if type(value) in PLAIN and len(path) == 1 and self.own is not None and not self.own.per_process:
            return name not in _OF_INTERPRETER
        if self.own is None or path in (self._assigned or ()) or is_mock(value):
            return True
        if name in _OF_INTERPRETER or name in CLASS_CACHES or not name.isidentifier() or is_fake(value):
            return False
        has_changed = self.own.has_changed(path, value)
        if len(path) == 1:
            is_submodule = sys.modules.get(f"{self.name}.{name}", ABSENT) is value
            return path in self._reached if is_submodule else has_changed or name not in self.own.per_process
        is_code = type(value) is types.FunctionType or type(value) in WRAPPERS
        if is_code and any(is_own_function(layer) for _, layer in layers_of(value)):
            return True
        if name[:2] == "__":
            return has_changed and (callable(value) or type(value) in PLAIN)
        if all(one is abc.ABCMeta or is_defined_by_program(one) for one in type(self.owners[path[:-1]]).__mro__[:-2]):
            return has_changed or not (is_code and name[0] == "_")  # such as the methods of a named tuple
        return name[0] != "_" and path in self._reached and is_light(value, plain=True)

    def _read_entry(self, path: SlotPath, value: Any) -> None:
        holding = self._holding if path[:-1] in self.owners else None
        known = self._known.get(path)
        entry = holding.held_entry(path, value) if holding and path not in (self._assigned or ()) else None
        if entry is None and known is not None and known.value is value and not known.outdated:
            is_current = known.reached == (path in self._reached) and known.detector.all_unchanged()
            entry = known if is_current else None
        if entry is None:
            serial = known.serial if known and known.value is value else next(serials)
            entry = self._review(holding, path, value, serial) if holding else self._new_entry(path, value, serial)
        if holding and path in holding.held:  # its slots stay as they were
            entry.contents = {}
        if entry is not known or not entry.contents:
            self._note_contents(entry)
        self.entries[path] = entry
        self.reads += entry.reads
        self.detector.add(entry.detector)
        self._rare.add(entry.rare)

    def _note_contents(self, entry: Entry) -> None:
        aliases, inheritance = self._variables.aliases, self._variables.inheritance
        note = aliases.replace if inheritance is not None and inheritance.surveying else aliases.update
        for name in self._holders.pop(entry.path, {}).keys() - entry.contents.keys():
            aliases.forget(name)
        for name, (contents, holds) in entry.contents.items():
            note(name, contents, holds)
        self._holders[entry.path] = entry.contents

    def _review(self, holding: Holding, path: SlotPath, value: Any, serial: int) -> Entry:
        """Return a new entry for an attribute of an own module, with the rules of ownership applied."""
        has_changed = self._has_changed(path, value)
        if has_changed:
            self._changed.add(path)
        has_changed &= not holding.is_starting
        if has_changed:
            holding.note_change(path, self._start_of(path))
        entry = self._new_entry(path, value, serial)
        inheritance = self._variables.inheritance
        is_needed = entry.reached or (inheritance is not None and inheritance.surveying)
        is_left_out = is_needed and any(slot.action is Action.TOO_BIG for slot in entry.slots.values())
        if is_left_out and not entry.written and holding.may_change(entry):
            self._written.add(path)
            entry = self._new_entry(path, value, serial)
        holding.review(entry, has_changed)
        if type(value) is list and entry.changed and entry.reached and holding.follows_program(path):
            self._reader.let_grow(entry)
        return entry

    def _has_changed(self, path: SlotPath, value: Any) -> bool:
        """Return whether an attribute differs from the reading before, if there was one."""
        known = self._known.get(path)
        if known is not None:
            return known.value is not value or not (known.detector.all_unchanged() and known.rare.all_unchanged())
        earlier = self._earlier_values.get(path[:-1])
        return earlier is not None and earlier.get(str(path[-1]), ABSENT) is not value

    def _start_of(self, path: SlotPath) -> Start:
        if known := self._known.get(path):
            return Start(dict(known.slots), known.serial)
        return Start({path: self._earlier_simple[path]} if path in self._earlier_simple else {})

    def _new_entry(self, path: SlotPath, value: Any, serial: int) -> Entry:
        entry = Entry(path, value, serial)
        entry.assigned = path in (self._assigned or ())
        entry.reached = path in self._reached
        entry.written, entry.changed = path in self._written, path in self._changed
        own = self.own
        if own is None or path[:-1] not in self.owners:
            self._reader.add_assigned(entry)
        elif not entry.assigned and len(path) == 1 and own.is_flag_of_outside_work(path, value):
            if value and not self._reader.setup:  # a runner must do the work itself
                missing = plain_pickle(Unavailable("work outside the module"))
                entry.slots[path] = Slot(Action.REBIND, missing, False, lazy=True, peers=own.containers_beside(path))
        elif self._is_sent(path, value):
            entry.proven = own.has_changed(path, value) or path[0] not in own.defined or path[0] in own.rebound
            self._reader.add(entry, path, value)
            if self._holding is not None:
                self._holding.look_inside(entry, self._reader)
            if entry.reached and not entry.assigned and self._variables.inheritance is None:
                self._add_doubt(entry, own)
        return entry

    def _add_doubt(self, entry: Entry, own: OwnModule) -> None:
        """Mark data that may be valid only in this process. Withhold it if earlier tasks could make their own."""
        path, value = entry.path, entry.value
        if is_empty(value):
            self._seen_empty.add(path)
            return
        if own.is_flag_of_outside_work(path, value):
            doubt = "the flag is copied, so the runner skips the calls that it guards"
        elif type(value) not in PLAIN and not callable(value) and path[-1] in own.hashed:
            doubt = "it is computed from hash() or id(), which differ between processes"
            peers = own.peers_of(path)
            if path in self._seen_empty and peers and own.writers_of(path[-1]) & self._reached:
                entry.slots = {path: Slot(Action.KEEP, b"", False, serial=entry.serial, lazy=True, peers=peers)}
        else:
            return
        entry.slots = {inner: slot._replace(doubt=doubt) for inner, slot in entry.slots.items()}


_CODE: Final = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType)
_NOT_EXPORTED: Final = (*_CODE, enum.Enum, LAZY)


@functools.lru_cache(maxsize=1024)
def _slot_of_import(value: Any) -> Slot:
    """Return the slot of a module, or of an importable function or class. Many modules import the same ones."""
    if type(value) is types.ModuleType:
        data = plain_pickle(Evaluated(importlib.import_module, value.__name__))
    else:
        data = plain_pickle(value)
    return Slot(Action.REPLACE, data, False, mark_of(value), id(value))
