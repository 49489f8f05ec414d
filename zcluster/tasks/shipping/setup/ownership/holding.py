"""Keep the program's changes out of the slots of data that belongs to each process.

    the program opens a pool      `_lines` is []          the slot says []: this is its *start*
    the program appends           `_lines` is ["a"]       `rules` finds that tasks append too, so the slot still says []

A runner applies a slot only when it changes, so its own data survives. A new runner gets the start.
"""

import functools
import types
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.globals.changes import ChangeDetector, PickleSnapshot, Snapshot
from zcluster.tasks.shipping.globals.variables import Variables
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, is_frozen, own_attributes
from zcluster.tasks.shipping.setup import module_parts, own_modules
from zcluster.tasks.shipping.setup.module_parts import OWN_PARTS, OwnParts, Part
from zcluster.tasks.shipping.setup.module_state import WRAPPERS, Action, Slot, SlotPath, title_of, value_at
from zcluster.tasks.shipping.setup.module_values import Entry, ValueReader, is_data, serials
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.ownership import outside
from zcluster.tasks.shipping.setup.ownership.library_objects import LibraryObject, is_library_object
from zcluster.tasks.shipping.setup.ownership.places import Step
from zcluster.tasks.shipping.setup.ownership.rules import FOLLOWS, Rules, Subject, Verdict
from zcluster.tasks.shipping.setup.ownership.tables import OccasionalCheck, is_collection, long_tables

Slots = dict[SlotPath, Slot]
_NONE: Final = plain_pickle(None)
_reported_titles: Final[set[str]] = set()  # a pool with an initializer has a `Holding` of its own


class Start(NamedTuple):
    """An attribute before the program first changed it. `serial` is that of its entry, or 0 if it had none."""

    slots: Slots
    serial: int = 0


class Holding:
    """The data of one own module that the program has changed, and what became of it.

    Attributes:
        is_starting: the next reading gives the starts, so it finds no changes.
        held: the entries that belong to each process as a whole.
    """

    def __init__(self, own: OwnModule, variables: Variables, rules: Rules) -> None:
        self.is_starting = False
        self.held: dict[SlotPath, Entry] = {}
        self.own = own
        self._variables = variables
        self._rules = rules
        self._starts: dict[SlotPath, Start] = {}  # of the entries that have changed
        self._verdicts: dict[SlotPath, dict[SlotPath, Verdict]] = {}  # for each entry and its subjects
        self._memos: dict[SlotPath, bytes] = {}  # the latest pickle of each
        self._divided: set[SlotPath] = set()  # the entries of which runners keep parts
        self._changed: set[SlotPath] = set()  # unlike the starts, these outlast the pools
        self._foreign: set[SlotPath] = set()  # what the program has changed in a way that no search has seen
        self._reported: set[tuple[SlotPath, Part]] = set()
        self._objects: dict[SlotPath, LibraryObject] = {}
        self._checks: dict[SlotPath, list[OccasionalCheck]] = {}

    # -- pools --------------------------------------------------------------------------------------------------------
    def restart(self) -> set[SlotPath]:
        """Let new runners start from the present values. Return the entries that must be read again."""
        paths = {path for path, verdicts in self._verdicts.items() if any(one != FOLLOWS for one in verdicts.values())}
        self.is_starting = True
        self.held, self._starts, self._verdicts, self._memos, self._divided = {}, {}, {}, {}, set()
        return paths

    def finish(self) -> None:
        for check in [check for checks in self._checks.values() for check in checks]:
            check.finish()

    def judged_otherwise(self) -> set[SlotPath]:
        """Return the entries whose verdict has changed, after more code was submitted."""
        submitted = self._rules.submitted
        return {path for path, one in self._objects.items() if one.is_judged_otherwise(submitted)} | {
            path
            for path, verdicts in self._verdicts.items()
            if path not in self.held
            and any(self._rules.judge(self._subject(inner)) != verdict for inner, verdict in verdicts.items())
        }

    # -- entries ------------------------------------------------------------------------------------------------------
    def may_change(self, entry: Entry) -> bool:
        """Return whether code is seen to change data."""
        is_judged = is_data(entry.value, True)
        return is_judged and not self._rules.constant_parts(self._subject(entry.path), {(): entry.value})

    def follows_program(self, path: SlotPath) -> bool:
        return all(verdict == FOLLOWS for verdict in self._verdicts.get(path, {}).values())

    def note_change(self, path: SlotPath, start: Start) -> None:
        self._starts.setdefault(path, start)

    def look_inside(self, entry: Entry, reader: ValueReader) -> None:
        """Add what own code assigns in a library's object, unless each submit compares all of the object."""
        path = entry.path
        known, slot = self._objects.pop(path, None), entry.slots.get(path)
        is_kept = slot is not None and (slot.action is Action.KEEP or bool(entry.rare))
        if entry.reached and is_kept and is_library_object(entry.value):
            if known is None or known.subject.value is not entry.value:
                known = LibraryObject(self._subject(path), reader, self._report_inside)
            self._objects[path] = known
            known.describe(entry, self._rules.submitted)

    def held_entry(self, path: SlotPath, value: Any) -> Entry | None:
        """Return the entry of an attribute that still belongs to each process."""
        entry = self.held.get(path)
        if entry is None:
            return None
        if value is not entry.value and not own_modules.assigns(path):
            self._foreign.add(path)
        if path in self._foreign or is_mock(value) or self._rules.judge(self._subject(path)) == FOLLOWS:
            del self.held[path]
            entry.outdated = True
            return None
        self._stop_comparing(entry)
        return entry

    def review(self, entry: Entry, has_changed: bool) -> None:
        """Apply the rules to an entry that was just read, either because it has changed or for newly submitted code."""
        path = entry.path
        self.held.pop(path, None)
        for check in self._checks.pop(path, ()):
            check.finish()
        self._verdicts.pop(path, None)
        if path in self._starts and len(path) == 1 and type(entry.value) in PLAIN and not entry.assigned:
            self._mark_unwritten(entry)
        if not entry.reached or entry.assigned or is_mock(entry.value):
            return
        if path in self._foreign:
            _compare_at_each_submit(entry)
            return
        if any(slot.doubt for slot in entry.slots.values()) and self._judge(entry, path).own.get(()) is False:
            entry.slots = {inner: slot._replace(doubt="") for inner, slot in entry.slots.items()}
        settled: list[Part] = []
        if self._may_stand_beside_process_id(entry) and self._judge(entry, path).checks_process:
            self._starts[path] = Start({})
            self._hold(entry, False)
        elif path in self._starts and _is_code(entry.value):
            self._review_function(entry, has_changed)
        elif path in self._starts and _content(entry.slots, path) is not None:
            settled = self._review_data(entry, has_changed)
        if path not in self.held:
            self._compare_less(entry, settled)

    def _mark_unwritten(self, entry: Entry) -> None:
        """Let runners check that no task has written a plain global, if the search has found none that does."""
        self._judge(entry, entry.path)
        if self._rules.is_unwritten(self._subject(entry.path)):
            entry.slots = {path: slot._replace(unwritten=True) for path, slot in entry.slots.items()}
            outside.watch(entry.detector)

    def _may_stand_beside_process_id(self, entry: Entry) -> bool:
        """Return whether the module notes a process id at its import. A runner has its own, so a copy would pass."""
        return bool(self.own.per_process) and not _is_code(entry.value) and bool(self.own.functions_naming({"getpid"}))

    def _subject(self, path: SlotPath) -> Subject:
        owner: Any = value_at(self.own.module, path[:-1])
        last = path[-1]
        if isinstance(last, int):
            cells = getattr(owner, "__closure__", None) or ()
            step = Step(id(cells[last]) if last < len(cells) else 0, "cell_contents")
        else:
            step = Step(id(owner if path[1:] else vars(owner)), last)
        is_bound = path[1:] or last in vars(owner)  # otherwise the module's `__getattr__` would run
        return Subject(self.own, path, step, value_at(self.own.module, path) if is_bound else ABSENT)

    def _judge(self, entry: Entry, path: SlotPath) -> Verdict:
        verdict = self._verdicts.setdefault(entry.path, {})[path] = self._rules.judge(self._subject(path))
        return verdict

    def _review_function(self, entry: Entry, has_changed: bool) -> None:
        """Hold the cells, attributes and defaults of a function in which tasks keep data."""
        start = self._starts[entry.path].slots
        for path, slot in list(entry.slots.items()):
            is_data = path != entry.path and path[-1] != "__code__" and slot.action <= Action.REBIND
            if is_data and (start.setdefault(path, slot).data != slot.data or path in self._memos):
                verdict = self._judge(entry, path)
                if verdict.is_memo and self._has_frozen_values(path):
                    self._hold_memo(entry, path, has_changed)
                elif verdict.own and not verdict.is_memo:
                    entry.slots[path] = start[path]
                    self._report(path, (), any(verdict.own.values()))

    def _review_data(self, entry: Entry, has_changed: bool) -> list[Part]:
        """Hold an attribute, or parts of it. Return the parts whose further changes need no attention."""
        path = entry.path
        start, serial = self._starts[path]
        present, first = _content(entry.slots, path), _content(start, path)
        assert present is not None
        is_equal = first is not None and first.data == present.data
        is_rebound = entry.serial != serial
        if is_equal and not is_rebound and path not in self._divided and path not in self._memos:
            return []
        self._changed.add(path)
        if is_rebound and not own_modules.assigns(path):
            self._foreign.add(path)
            return []
        verdict = self._judge(entry, path)
        is_vacant = first is None or first.data == _NONE
        is_inherited = not start and len(path) > 1
        is_made_object = verdict.own.get(()) is False and verdict.is_made_by_tasks and not verdict.checks_process
        if present.action is Action.TOO_BIG and () in verdict.own:  # runners keep theirs, whatever its length
            entry.slots = {inner: slot._replace(lazy=True) for inner, slot in entry.slots.items()}
            self._report(path, (), verdict.own[()])
        elif is_made_object and not has_changed:  # its function is new, and may rely on the program's object
            self._starts[path] = Start(dict(entry.slots), entry.serial)
        elif verdict.is_memo and not is_vacant and present.action is not Action.KEEP:
            self._hold_memo(entry, _content_path(entry.slots, path), has_changed)
        elif verdict.own and is_vacant and (verdict.is_made_by_tasks or is_inherited):
            self._hold(entry, any(verdict.own.values()))
        elif () in verdict.own and first is not None and not is_vacant and first.action is not Action.TOO_BIG:
            self._hold(entry, verdict.own[()])
        elif () in verdict.own or (verdict.own and (is_rebound or first is None or first.action > Action.REBIND)):
            self._starts[path] = Start(dict(entry.slots), entry.serial)  # tasks have had no such object yet
        elif verdict.own or verdict.assigned:
            return self._hold_parts(entry, verdict)
        return []

    def _hold(self, entry: Entry, deserves_notice: bool) -> None:
        entry.slots = dict(self._starts[entry.path].slots)
        self.held[entry.path] = entry
        self._stop_comparing(entry)
        self._report(entry.path, (), deserves_notice)

    def _hold_memo(self, entry: Entry, path: SlotPath, has_changed: bool) -> None:
        """Keep the program's new entries out of a memo. Once it removes or replaces one, runners must hear of it."""
        start, present = self._starts[entry.path].slots, entry.slots[path]
        if not has_changed and path not in self._memos:  # its function is new, and may as well get these entries
            start[path] = present
        first = start.get(path)
        if first is not None and module_parts.has_only_grown(self._memos.get(path, first.data), present.data):
            self._memos[path] = present.data
            entry.slots[path] = first
        else:
            self._foreign.add(entry.path)
            entry.serial = next(serials)  # a runner would skip a slot that equals the start
            entry.slots[path] = present._replace(serial=entry.serial)

    def _has_frozen_values(self, path: SlotPath) -> bool:
        """Return whether the items of a memo cannot change. The search misses that for a function's own data."""
        memo = value_at(self.own.module, path)
        return not isinstance(memo, dict) or all(map(is_frozen, list(memo.values())))

    def _stop_comparing(self, entry: Entry) -> None:
        entry.detector, entry.rare = ChangeDetector(), ChangeDetector()
        outside.watch(entry.detector)

    def _hold_parts(self, entry: Entry, verdict: Verdict) -> list[Part]:
        path = entry.path
        inner = _content_path(entry.slots, path)
        first = self._starts[path].slots.get(inner) if verdict.own else None
        own = list(verdict.own) if first is not None else []
        described = OwnParts(own, first.data if first else b"", _watched(entry.value, verdict))
        entry.slots[OWN_PARTS, *inner] = Slot(Action.KEEP, described.dump(), False)
        self._divided.add(path)
        outside.watch(entry.detector)
        for part in own:
            if verdict.own[part] and (path, part) not in self._reported:
                self._report(path, part, module_parts.differs(part, described.start, entry.slots[inner].data))
        return [part for part in own if not verdict.own[part] or (path, part) in self._reported]

    # -- notices ------------------------------------------------------------------------------------------------------
    def _report(self, path: SlotPath, part: Part, is_due: bool) -> None:
        if not is_due:
            return
        self._reported.add((path, part))
        title = self._title(path, part)
        if title not in _reported_titles:
            _reported_titles.add(title)
            notify(
                f"tasks write {title}, so each process keeps its own, and the program's changes do not reach them. "
                f"If they should, {self._remedy(path)}"
            )

    def _report_inside(self, path: SlotPath) -> None:
        title = title_of(self.own.spec.name, path)
        if title not in _reported_titles:
            _reported_titles.add(title)
            notify(
                f"tasks or a library's methods write {title}, so each process keeps its own, and the program's changes "
                f"do not reach them. If they should, add `{title} = {title}` to your script"
            )

    def _title(self, path: SlotPath, part: Part) -> str:
        names = [self.own.spec.name]
        for length, step in enumerate(path):
            function = value_at(self.own.module, path[:length])
            names.append(function.__code__.co_freevars[step] if isinstance(step, int) else step)
        return ".".join(names) + "".join("[...]" if step is None else f".{step}" for step in part)

    def _remedy(self, path: SlotPath) -> str:
        module = self.own.spec.name
        if any(isinstance(step, int) or step[:2] == "__" for step in path[1:]):
            return "keep the data in a global, and name that in your script"
        has_script = script.current().body or outside.cells() or outside.is_source_hidden()
        if has_script and len(path) == 1:
            return f"add `from {module} import {path[0]}` to your script"
        name = ".".join(map(str, (module, *path)))
        return f"add `{name} = {name}` to {'your script' if script.current().body else 'another of your modules'}"

    # -- comparing ----------------------------------------------------------------------------------------------------
    def _compare_less(self, entry: Entry, settled: list[Part]) -> None:
        """Leave the `settled` parts out of each submit's comparison, and compare constant data only now and then."""
        value = entry.value
        if not settled and not entry.detector.big and not entry.rare.big:
            return
        tables = long_tables(value)
        is_costly = not tables and bool(entry.rare.big) and is_data(value, True)
        tables = {} if entry.path in self._changed and not settled else {(): value} if is_costly else tables
        if tables:
            tables = {part: tables[part] for part in self._rules.constant_parts(self._subject(entry.path), tables)}
        if is_costly and any(b"Unavailable" in slot.data for slot in entry.slots.values()) and tables:
            tables = {}  # a library may keep changing its connection in there, which is no reason for an error
        else:
            _compare_at_each_submit(entry)
        if not settled and not tables:
            return
        detector = entry.detector if entry.detector.snapshot_of(value, own_attributes(value)) else entry.rare
        taken = detector.snapshot_of(value, own_attributes(value))
        if taken is None:
            return
        if () in tables:
            self._check_occasionally(entry, (), taken)
            detector.remove_snapshot(taken)
            return
        dump = taken.dump if isinstance(taken, PickleSnapshot) else self._variables.fingerprint
        skipped = [*settled, *tables]
        with suppress(RuntimeError):  # another thread is changing the value, so all of it stays compared
            rest = PickleSnapshot(taken.value, lambda data, keep: dump(module_parts.without(data, skipped), keep))
            fields = value if issubclass(type(value), dict) else own_attributes(value)
            for part, table in tables.items():
                entry.detector.add_part(functools.partial(dict.get, fields), part[0], table)
                self._check_occasionally(entry, part, self._variables.snapshot(table))
            (detector if rest.big else entry.detector).add_snapshot(rest)
            detector.remove_snapshot(taken)

    def _check_occasionally(self, entry: Entry, part: Part, taken: Snapshot) -> None:
        name = ".".join(map(str, (self.own.spec.name, *entry.path)))
        remedy = f"add `{name} = {name}` to your script"
        check = OccasionalCheck(taken, self._title(entry.path, part), remedy, self._rules.found_late, self._rules.share)
        self._checks.setdefault(entry.path, []).append(check)
        if is_collection(taken.value):
            entry.detector.add_length(taken.value)
        entry.detector.add_part(OccasionalCheck.seems_unchanged, check, True)
        entry.rare.add_part(OccasionalCheck.is_unchanged, check, True)
        outside.watch(entry.detector)


def _compare_at_each_submit(entry: Entry) -> None:
    """Move the snapshots of costly data to the detector. What a library's object does inside is its own affair."""
    if is_data(entry.value, True):
        entry.detector.big += entry.rare.big
        entry.rare.big = []


def _is_code(value: Any) -> bool:
    return issubclass(type(value), type | types.FunctionType | types.ModuleType) or type(value) in WRAPPERS


def _content_path(slots: Slots, path: SlotPath) -> SlotPath:
    return (*path, "__dict__") if (*path, "__dict__") in slots else path


def _content(slots: Slots, path: SlotPath) -> Slot | None:
    """Return the slot that has the data of an attribute."""
    return slots.get(_content_path(slots, path))


def _watched(value: Any, verdict: Verdict) -> list[Part] | None:
    """Return the fields beside those that tasks assign whose change makes these assignments void."""
    if not verdict.assigned:
        return None
    holders = {part[:length] for part in verdict.assigned for length in range(len(part))}
    watched = set(verdict.assigned)
    for holder in holders:
        for found in module_parts.find(value, holder).values() if holder else [value]:
            watched.update(
                (*holder, name) for name in verdict.decisive.intersection(module_parts.fields_of(found) or ())
            )
    return sorted(watched - (holders - verdict.assigned) - verdict.own.keys())
