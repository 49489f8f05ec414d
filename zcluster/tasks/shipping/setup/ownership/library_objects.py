"""Send what the program's own code assigns inside a library's object that an own module holds.

    client.timeout = 5                  slot ("client", "timeout")
    app.config["LIMIT"] = 1             slot ("app", "config", "[LIMIT]")
    app.config[name] = 1                slot ("app", "config", ITEMS)
    session.headers["Accept"] = "*"     slot ("session", "headers", "_store"), where the mapping keeps its items

The object itself is not sent, because the rows in its buffer would be written twice. `data_flow` finds the places that
own code may assign, and each place's present value is sent, which covers a deletion and an undo. No method of the
library runs here, so a store behind `cache[key] = value` is neither read nor written again.

A place belongs to each process if tasks or the library's methods count in it, append to it or keep a run-once flag in
it, or if only tasks fill it on first use. The program's change then gives a notice. That does not hold for a place that
the script, a cell or a test assigns by name.
"""

import functools
import sys
import types
from collections.abc import Callable, Iterator, Mapping, MutableSequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import MAIN_MODULES
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CONTAINERS,
    is_frozen,
    is_python_instance,
    is_query_class,
    own_attributes,
)
from zcluster.tasks.shipping.setup.module_parts import Part, fields_of
from zcluster.tasks.shipping.setup.module_state import ITEMS, Action, Slot, SlotPath, key_step, mark_of
from zcluster.tasks.shipping.setup.module_values import Entry, ValueReader, is_data
from zcluster.tasks.shipping.setup.ownership import outside, places
from zcluster.tasks.shipping.setup.ownership.data_flow import (
    ANY_NAME,
    READS,
    Budget,
    Origin,
    Use,
    Write,
    writes_of_methods,
)
from zcluster.tasks.shipping.setup.ownership.rules import Subject, overlap
from zcluster.tasks.shipping.setup.ownership.writers import EXPRESSIONS_MAX, Submitted

_LEFT_ALONE: Final = frozenset(("_thread", "builtins", "logging", "multiprocessing", "os", "typing", "zcluster"))
"""The packages whose objects belong to one thread, are shared already, or have their state sent in another way."""


class _Place(NamedTuple):
    """A value inside the object.

    Attributes:
        in_place: code changes it, but does not assign it.
        holders: the library's objects on the way, each with the names that lead on from it.
        is_guessed: code assigns computed names, which may or may not include this one.
    """

    path: SlotPath
    value: Any
    in_place: bool
    holders: tuple[tuple[Any, Part], ...] = ()
    is_guessed: bool = False

    def at(self, step: str, value: Any, names: Part = ()) -> _Place:
        holders = (*self.holders, (self.value, names)) if names else self.holders
        return self._replace(path=(*self.path, step), value=value, holders=holders)


def is_library_object(value: Any) -> bool:
    kind = type(value)
    is_left_alone = str(kind.__module__).partition(".")[0] in _LEFT_ALONE or is_query_class(kind) or is_mock(value)
    # Nothing is assigned in these. Many modules name one, so its search would be long.
    is_left_alone |= kind.__module__ in ("__future__", "sys") or issubclass(kind, types.GenericAlias)
    return not is_left_alone and not is_data(value, True) and places.class_member(kind, "__get__")[1] is ABSENT


class LibraryObject:
    """The assignments inside one object.

    Args:
        report: gives the notice for a place that belongs to each process.
    """

    def __init__(self, subject: Subject, reader: ValueReader, report: Callable[[SlotPath], None]) -> None:
        self.subject = subject
        self._reader = reader
        self._report = report
        self._writes: list[tuple[Part, Write]] = []
        self._searched_at: object = None
        self._by_tasks: set[Origin] = set()
        self._tests: set[str] = set()
        self._earlier: dict[SlotPath, tuple[Any, int | None, Slot | None]] = {}  # each value, its length and its slot
        self._methods: dict[tuple[type, str], list[Write]] = {}  # see `writes_of_methods`

    def is_judged_otherwise(self, submitted: Submitted) -> bool:
        return self._by_tasks != self._origins_in_tasks(submitted)

    def _origins_in_tasks(self, submitted: Submitted) -> set[Origin]:
        origins = {write.origin for _, write in self._writes}
        if origins and not submitted.count:  # a pool that is described before any submit
            return {one for one in origins if one.name and not self._is_outside(one)}
        return origins and origins & submitted.all_origins()

    def _is_outside(self, origin: Origin) -> bool:
        return origin.module in MAIN_MODULES or origin.module in self._tests

    def describe(self, entry: Entry, submitted: Submitted) -> None:
        """Add the slots of the places to the object's entry, and track them."""
        if self._searched_at != self._moment():
            self._search()
        self._by_tasks = self._origins_in_tasks(submitted)
        entry.detector.add_length(sys.modules)  # a new module may assign more
        outside.watch(entry.detector)
        found: dict[SlotPath, list[tuple[_Place, Write]]] = {}
        for place, write in self._places(entry.detector):
            found.setdefault(place.path, []).append((place, write))
        for path in sorted(found, key=len):
            if path == entry.path or path not in entry.slots:
                self._add(entry, found[path], {write.origin for _, write in found[path]})

    def _moment(self) -> object:
        """Return a value that is equal for as long as a search would find the same."""
        found = [place for place, _ in self._places(ChangeDetector())]
        kinds = {(place.path, type(place.value)) for place in found if not is_frozen(place.value)}
        return script.current(), len(outside.cells()), len(sys.modules), kinds | {place.path[:-1] for place in found}

    def _search(self) -> None:
        subject, budget = self.subject, Budget(EXPRESSIONS_MAX)
        self._writes = [(part, write) for part, write in subject.assignments(budget) if write.use not in READS]
        self._tests = {own.spec.name for own in outside.modules() if outside.is_test(own)} if self._writes else set()
        if budget.is_spent and self._searched_at is None:
            name = ".".join(map(str, (subject.own.spec.name, *subject.path)))
            notify(
                f"too much code names {name} to find all assignments inside it, so tasks may lack some. Make them in "
                "an initializer"
            )
        self._searched_at = self._moment()

    def _places(self, detector: ChangeDetector) -> Iterator[tuple[_Place, Write]]:
        found: dict[object, list[_Place]] = {}
        for part, write in self._writes:
            in_place = bool(write.target) or write.trail[-1].name is None
            if (part, in_place) not in found and (part or in_place):
                root = _Place(self.subject.path, self.subject.value, in_place)
                found[part, in_place] = list(_follow(root, part, detector))
            yield from ((place, write) for place in found.get((part, in_place), ()))

    def _add(self, entry: Entry, found: list[tuple[_Place, Write]], origins: set[Origin]) -> None:
        place = min((one for one, _ in found), key=lambda one: (one.is_guessed, one.in_place))
        path, value = place.path, place.value
        is_named = any(self._is_outside(write.origin) and not one.is_guessed for one, write in found)
        is_named &= any(map(self._is_outside, origins - self._by_tasks))
        uses = {write.use for _, write in found if write.origin in self._by_tasks}
        is_made_by_tasks = origins <= self._by_tasks and not uses.isdisjoint((Use.MEMO, Use.FIRST_USE))
        if is_made_by_tasks and Use.ADD not in uses:
            return
        length = len(value) if issubclass(type(value), places.COLLECTIONS) else None
        earlier, earlier_length, kept = self._earlier.get(path, (value, length and 0, None))
        is_own = not is_named and (_is_work(uses, value) or self._is_work_of_library(place))
        if is_own and (earlier_length != length or (length is None and earlier is not value)):
            self._report(path)
        elif is_own and length is not None:
            entry.detector.add_length(value)
        if not is_own or type(value) in (int, float):
            self._send(entry, place, is_named, bool(uses))
            is_resent = earlier is not value or is_data(value, True) or is_mock(value) or place.in_place
            if kept is not None and (is_own or not is_resent):
                entry.slots[path] = kept  # what a library's methods have changed since belongs to each process
        self._earlier[path] = value, length, entry.slots.get(path)

    def _send(self, entry: Entry, place: _Place, is_named: bool, is_lazy: bool) -> None:
        path, value = place.path, place.value
        if value is ABSENT:
            entry.slots[path] = Slot(Action.DELETE, b"", is_named, lazy=True)
            return
        is_same = path[-1] != ITEMS and (is_frozen(value) or self.subject.own.is_first(path, mark_of(value), value))
        address = 0 if path[-1] == ITEMS or is_frozen(value) else id(value)
        action = Action.REFILL if place.in_place and address else Action.REBIND
        slot = Slot(action, b"", is_named, mark_of(value) if is_same else "", address, entry.serial, lazy=is_lazy)
        self._reader.add_inner(entry, path, value, slot._replace(reached=True), place.in_place)

    def _is_work_of_library(self, place: _Place) -> bool:
        for holder, names in place.holders:
            key = type(holder), str(names[0])
            if key not in self._methods:
                self._methods[key] = writes_of_methods(holder, key[1], Budget(EXPRESSIONS_MAX))
            parts = [(tuple(step.name for step in write.trail), write.use) for write in self._methods[key]]
            uses = {use for part, use in parts if overlap(part, names)}
            if (uses and place.is_guessed) or _is_work(uses, place.value):
                return True
        return False


def _is_work(uses: set[Use], value: Any) -> bool:
    """Return whether a value stands for work that a process has done, or has yet to do."""
    return Use.ADD in uses or Use.NEW_PROCESS in uses or (Use.FIRST_USE in uses and type(value) is bool)


def _follow(place: _Place, names: Part, detector: ChangeDetector) -> Iterator[_Place]:
    """Yield the places to which some names lead, and track the way there."""
    holder, name = place.value, names[0] if names else None
    if not names and not place.in_place:
        yield place
    elif holder is ABSENT or (is_frozen(holder) and type(holder) is not tuple):
        return
    elif name is None or (is_data(holder, True) and not isinstance(holder, dict)):
        yield from _contents(place._replace(in_place=True), detector)
    elif name == ANY_NAME:
        detector.add_length(own_attributes(holder))
        for field, value in (fields_of(holder) or {}).items():
            if type(field) is str and field[:2] != "__" and is_data(value, True):
                yield from _follow(place._replace(in_place=False, is_guessed=True), (field,), detector)
    else:
        for step, value in _steps(holder, name, detector):
            place = place.at(step, value, names if place.value is holder and not is_data(holder, True) else ())
        if place.value is not holder:
            yield from _follow(place, names[1:], detector)


def _steps(holder: Any, name: str, detector: ChangeDetector) -> list[tuple[str, Any]]:
    """Return the way to where an object keeps an attribute or a key; none if a descriptor keeps it elsewhere."""
    field = places.field_of(holder, name)
    detector.add_part(functools.partial(places.field_of, name=name), holder, field)
    if field is not ABSENT:
        return [(name, field)]
    tables: dict[str, Any] = {}
    if issubclass(type(holder), dict):
        tables = {"": holder}
    elif type(places.class_member(type(holder), "__setattr__")[1]) is types.FunctionType:
        tables = {key: one for key, one in (fields_of(holder) or {}).items() if issubclass(type(one), dict)}
    for key, table in tables.items():
        item = dict.get(table, name, ABSENT)
        detector.add_part(functools.partial(_item, name), table, item)
        if item is not ABSENT or not key:
            return [(key, table), (key_step(name), item)][not key :]
    member = type(places.class_member(type(holder), name)[1])
    if member is types.GetSetDescriptorType and (field := _compiled_field(holder, name)) is not ABSENT:
        detector.add_part(lambda one: _compiled_field(one, name) in [field], holder, True)
        return [(name, field)]
    return [] if hasattr(member, "__set__") and member is not types.MemberDescriptorType else [(name, ABSENT)]


def _compiled_field(holder: Any, name: str) -> Any:
    """Return an attribute that compiled code keeps, such as a connection's `isolation_level`, if it is immutable."""
    with suppress(Exception):
        if is_frozen(value := getattr(holder, name)):
            return value
    return ABSENT


def _item(name: str, table: dict[str, Any]) -> Any:
    return dict.get(table, name, ABSENT)


def _contents(place: _Place, detector: ChangeDetector) -> Iterator[_Place]:
    """Yield the places in which a collection has its items."""
    holder, kind = place.value, type(place.value)
    if issubclass(kind, dict) and kind not in CONTAINERS:
        items = dict(dict.items(holder))
        detector.add_mapping(holder, items)
        yield place.at(ITEMS, items)
    elif is_data(holder, True) or not is_python_instance(holder):
        yield place
    elif issubclass(kind, Mapping | MutableSequence) and len(place.path) < places.STEPS_MAX:
        for name, value in (fields_of(holder) or {}).items():
            detector.add_part(functools.partial(places.field_of, name=name), holder, value)
            if is_data(value, True) or issubclass(type(value), Mapping):
                yield from _contents(place.at(name, value), detector)
