"""Whose a value is, given who writes it and who names it. The first row that applies decides.

    the script, a cell or a test names it, or another module assigns it      follows the program
    tasks write it beside `getpid()`, under a condition on that              each process has its own
    tasks make a library's object on first use, and no other code writes it  each process has its own
    tasks keep a memo in it, and no other code writes it                     each process has its own
    a list that only a constructor names                                     each process has its own
    tasks count in it, append to it or empty it                              each process has its own, with a notice
    tasks test and set it beside such data, as a flag or a bound             each process has its own, with a notice
    tasks store under computed keys, and no other code writes it             each process has its own, with a notice
    anything else                                                            follows the program

The rows apply to each field of an object, and to each constant key of a dictionary. The attributes of the items of a
list are not judged, and follow the program.

Notes on the rows:
  * Data beside `getpid()` gives a notice if another function resets the id.
  * Arrays, data frames, paths and other plain data do not count as a library's object. An object that the program has
    made before the function's first submit is copied.
  * Code keeps a memo if it looks up a key, and stores a result that it computes from that key. The program's entries
    are sent only up to the function's first submit. If the program removes or replaces one, the memo follows it from
    then on.
  * Counting is `n += 1` or `best = max(best, x)`. Adding and popping count like appending and emptying. An index that
    the same function keeps beside the data counts like a flag.
  * The last row includes code that brings data up to date under a guard that it then sets (`if not loaded:`, `if stamp
    != now:`), numbers new keys (`ids[word] = len(ids)`), removes certain items, or only assigns.
"""

import functools
import sys
import types
from collections.abc import Container, Iterable, Iterator
from typing import Any, Final, NamedTuple

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.globals.variables import Variables
from zcluster.tasks.shipping.pickling.modules import MAIN_MODULES
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN
from zcluster.tasks.shipping.setup import module_parts
from zcluster.tasks.shipping.setup.module_parts import Part
from zcluster.tasks.shipping.setup.module_state import SlotPath
from zcluster.tasks.shipping.setup.module_values import is_data
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.ownership import outside
from zcluster.tasks.shipping.setup.ownership.data_flow import ANY_NAME, READS, Budget, Origin, Search, Use, Write
from zcluster.tasks.shipping.setup.ownership.places import CONSTRUCTORS, COUNTERS, Kind, Step, Trail, Value
from zcluster.tasks.shipping.setup.ownership.tables import TimeShare, entries_of, is_collection
from zcluster.tasks.shipping.setup.ownership.writers import Submitted, writes_of_program

SHARERS_MAX: Final = 16
"""A table whose rows more globals share counts as changing, since each of these takes a search of all modules."""
_TALLIES: Final = frozenset((Use.ADD, Use.REMOVE))


class Subject(NamedTuple):
    """The value of a global, of a class's attribute, or of a function's cell or attribute."""

    own: OwnModule
    path: SlotPath
    step: Step
    value: Any

    @property
    def name(self) -> str:
        return str(self.path[-1])

    def part_at(self, trail: Trail, target: int = 0) -> Part | None:
        """Return the part of the value that a trail leads to; None if it leads elsewhere."""
        address = None if type(self.value) in PLAIN else id(self.value)
        for position, step in enumerate(trail):
            if step == self.step or step.holder == address:
                names = [one.name for one in trail[position + (step == self.step) :]]
                while names and names[-1] is None:
                    names.pop()
                return tuple(names)
        return () if target == address else None

    def is_at(self, value: Value) -> bool:
        """Return whether an expression stands for the value or for something in it."""
        return self.part_at(value.trail, id(value.thing)) is not None

    def is_named(self, name: str, *, or_a_field: bool) -> bool:
        is_in_script = outside.is_named_by_script(name, self.is_at, or_a_field=or_a_field)
        return is_in_script or outside.is_named_without_script(name)

    def writes_of_program(self, names: set[str], budget: Budget) -> list[Write]:
        return writes_of_program(self.own, self.value, names, self.is_reached_by, budget)

    def assignments(self, budget: Budget) -> list[tuple[Part, Write]]:
        """Return all writes of the program inside a library's object. Statements that cannot be read may assign any."""
        writes = writes_of_program(self.own, self.value, _names_of(self), self.is_reached_by, budget, opens=True)
        if _is_typed_in(self):
            writes.append(Write(Use.ASSIGN, (self.step, Step(id(self.value), ANY_NAME)), 0, Origin("__main__", "")))
        return _writes_to(self, [write for write in writes if write.trail])

    def is_reached_by(self, value: Value) -> bool:
        is_object = value.kind is Kind.OBJECT and type(value.thing) not in PLAIN
        return (is_object and self.is_at(value)) or any(map(self.is_reached_by, value.inner))


class Verdict(NamedTuple):
    """Which parts of a value belong to each process. The empty part is the whole value.

    Attributes:
        own: for each of them, whether the program's change deserves a notice.
        is_made_by_tasks: tasks make the value if there is none.
        checks_process: they make it again in each process, so they must not get a copy.
        is_memo: it belongs to each process only as long as the program does nothing but add to it.
        assigned: the other fields that tasks write.
        decisive: the names of the fields whose change by the program makes those void.
        is_reset_by_others: other code writes them too, as `fit` resets a cache. Then all that tasks name is decisive.
    """

    own: dict[Part, bool]
    is_made_by_tasks: bool = False
    checks_process: bool = False
    is_memo: bool = False
    assigned: frozenset[Part] = frozenset()
    decisive: frozenset[str] = frozenset()
    is_reset_by_others: bool = False


FOLLOWS: Final = Verdict({})


class _Finding:
    """What is known of one subject so far."""

    def __init__(self, kind: type) -> None:
        self.kind = kind
        self.searched = -1  # `Submitted.count` at the last search
        self.writes: dict[Part, list[Write]] = {}
        self.verdict = FOLLOWS
        self.moment: object = None  # see `outside.moment`
        self.is_named = False  # at that moment


class Rules:
    """Judges the data of one program's modules.

    Attributes:
        found_late: the messages about changes that tasks may have missed, until they are raised. See `tables`.
    """

    def __init__(self, variables: Variables) -> None:
        self.submitted = Submitted()
        self._variables = variables
        self._findings: dict[tuple[OwnModule, SlotPath], _Finding] = {}
        self._failed: set[str] = set()
        self.found_late: list[str] = []
        self.share = TimeShare()

    def restart(self) -> None:
        self.submitted = Submitted()
        self._findings.clear()

    def judge(self, subject: Subject) -> Verdict:
        """Return the verdict. A part that belongs to each process stays so, unless it is named later."""
        if outside.is_named_by_script(subject.name, subject.is_at, or_a_field=False):
            return FOLLOWS
        finding = self._findings.setdefault((subject.own, subject.path), _Finding(type(subject.value)))
        if finding.kind is not type(subject.value) and () not in finding.verdict.own:
            finding = self._findings[subject.own, subject.path] = _Finding(type(subject.value))
        if finding.searched != self.submitted.count:
            try:
                self._search(subject, finding)
            except Exception as error:  # no oddity of the program's objects may fail its submit
                self._report_failure(subject, error)
        may_matter = finding.verdict != FOLLOWS or (type(subject.value) in PLAIN and not finding.writes)
        if may_matter and finding.moment != (moment := outside.moment()):
            finding.is_named, finding.moment = self._is_named(subject, () in finding.verdict.own), moment
            finding.verdict = FOLLOWS if finding.is_named else _without_named_parts(subject, finding.verdict)
        return finding.verdict

    def is_unwritten(self, subject: Subject) -> bool:
        """Return whether a plain value that was just judged follows the program only because no write was found."""
        finding = self._findings.get((subject.own, subject.path))
        return finding is not None and not finding.writes and not finding.is_named

    def _search(self, subject: Subject, finding: _Finding) -> None:
        """Bring a finding up to date with the code that was submitted since its last search."""
        is_due = finding.searched < 0
        start, finding.searched = max(finding.searched, 0), self.submitted.count
        writes, search = self.submitted.search_from(start)
        for part, write in _writes_to(subject, writes):
            if write.use not in READS and write not in finding.writes.get(part, ()):
                finding.writes.setdefault(part, []).append(write)
                is_due = True
        if is_due:
            verdict = _Trial(subject, finding.writes, self.submitted, writes, search).verdict()
            finding.verdict, finding.moment = verdict._replace(own=finding.verdict.own | verdict.own), None
        if finding.verdict.is_reset_by_others:
            finding.verdict = finding.verdict._replace(decisive=finding.verdict.decisive | self.submitted.names)

    def _report_failure(self, subject: Subject, error: Exception) -> None:
        name = ".".join(map(str, (subject.own.spec.name, *subject.path)))
        if name not in self._failed:
            self._failed.add(name)
            notify(
                f"the search for tasks' writes of {name} has failed ({error!r}), so the program's changes replace "
                "theirs. Keep data that tasks write apart from the program's"
            )

    def _is_named(self, subject: Subject, or_a_field: bool) -> bool:
        is_scripts_object = type(subject.value) not in PLAIN and self._variables.name_of(subject.value) is not None
        if is_scripts_object or outside.is_test(subject.own) or _is_typed_in(subject):
            return True
        return any(subject.is_named(name, or_a_field=or_a_field) for name in _names_of(subject))

    def constant_parts(self, subject: Subject, candidates: dict[Part, Any]) -> list[Part]:
        """Return those of the tables that no code is seen to change, and that no cell or test names."""
        if self.submitted.other_budget.is_spent:
            return []
        names = _names_of(subject)
        if outside.is_test(subject.own) or _is_typed_in(subject) or any(map(outside.is_named_without_script, names)):
            return []
        try:
            changed = self._changed_parts(subject, names, candidates)
            others = list(_sharing_rows(subject, filter(is_collection, candidates.values())))
            if len(others) > SHARERS_MAX:
                return []
            for other in others:
                if outside.is_named_without_script(other.name) or self._changed_parts(other, {other.name}, ()):
                    return []
        except Exception:  # as in `judge`
            return []
        if self.submitted.other_budget.is_spent:
            return []
        return [part for part in candidates if not any(overlap(part, other) for other in changed)]

    def _changed_parts(self, subject: Subject, names: set[str], tables: Container[Part]) -> list[Part]:
        changed = []
        for part, write in _writes_to(subject, subject.writes_of_program(names, self.submitted.other_budget)):
            is_harmless = write.use is Use.LEND and write.origin.module not in MAIN_MODULES
            is_replacement = not write.target and (not part or part in tables)  # which each submit notices
            if not is_harmless and not is_replacement and not _runs_only_at_import(write.origin):
                changed.append(part)
        return changed


class _Trial:
    """Applies the rules to one subject.

    Args:
        writes: those of the submitted code, by part.
        latest, search: the latest search of that code, with all its writes.
    """

    def __init__(
        self,
        subject: Subject,
        writes: dict[Part, list[Write]],
        submitted: Submitted,
        latest: list[Write],
        search: Search,
    ) -> None:
        self._subject = subject
        self._writes = writes
        self._submitted = submitted
        self._budget = submitted.other_budget
        self._latest = latest
        self._search = search

    def verdict(self) -> Verdict:
        if self._is_list_of_instances():
            return Verdict({(): False})
        own: dict[Part, bool] = {}
        for part in self._writes:
            notice = self._judge_part(part)
            if notice is not None and not self._is_assigned_elsewhere(part):
                own[self._widened(part)] = notice
        own = {part: notice for part, notice in own.items() if not any(part[:n] in own for n in range(len(part)))}
        is_made = not self._uses(()).isdisjoint((Use.FIRST_USE, Use.NEW_PROCESS))
        assigned = frozenset(part for part in self._writes if part and None not in part and part not in own)
        if any(write.target for write in self._writes.get((), ())):
            assigned = frozenset()
        resetting = {write.origin for part in assigned for write in self._other_writes(part)}
        reset = [part for part, write in self._of_program if part and write.origin in resetting] if resetting else []
        is_reset = any(map(self._has_other_writers, assigned))
        inputs = [name for part in assigned for write in self._writes[part] for name in write.inputs]
        decisive = frozenset(map(str, [*(part[-1] for part in (*assigned, *reset)), *inputs]))
        checks_process = () in own and Use.NEW_PROCESS in self._uses(())
        is_memo = own.get(()) is False and Use.MEMO in self._uses(()) and not checks_process
        return Verdict(own, is_made, checks_process, is_memo, assigned, decisive, is_reset)

    def _uses(self, part: Part) -> set[Use]:
        return {write.use for write in self._writes.get(part, ())}

    def _judge_part(self, part: Part) -> bool | None:
        """Return None if the part follows the program, or else whether the program's change deserves a notice."""
        uses = self._uses(part)
        values = list(module_parts.find(self._subject.value, part).values()) if part else [self._subject.value]
        if part and not (values and is_data(self._subject.value, True)):
            return None
        if Use.NEW_PROCESS in uses:
            return type(values[0]) in PLAIN and self._has_other_writers(part)  # as in `_owner = None`, to start over
        if self._is_made_with_library_object(part):
            return False
        if Use.MEMO in uses and Use.ADD not in uses:
            if not part and Use.FIRST_USE not in uses and not self._has_other_writers(part):
                return False
            return True if isinstance(values[0], set) and Use.FIRST_USE not in uses else None
        is_stored_by_tasks = Use.STORE in uses and not self._has_other_writers(part)
        if uses & _TALLIES or is_stored_by_tasks or self._guards_tally(part):
            return True
        return None

    def _widened(self, part: Part) -> Part:
        """Return the outermost holder of a part that tasks replace or add items to, or else the part."""
        for length in range(len(part)):
            holder = part[:length]
            values = module_parts.find(self._subject.value, holder).values() if holder else [self._subject.value]
            makes_items = part[length] is None and any(isinstance(value, COUNTERS) for value in values)
            if makes_items or self._uses(holder) - {Use.FIRST_USE}:
                while holder and holder[-1] is None:
                    holder = holder[:-1]
                return holder
        return part

    def _made_beside(self, part: Part) -> set[Step]:
        return {step for write in self._writes[part] if write.use is Use.FIRST_USE for step in write.beside}

    def _is_made_with_library_object(self, part: Part) -> bool:
        beside = self._made_beside(part)
        things = [self._search.things.get(step, ABSENT) for step in beside]
        if not any(thing is not ABSENT and not is_data(thing, True) for thing in things):
            return False
        names = {step.name for step in beside if step.name}
        writes = self._subject.writes_of_program(names | _names_of(self._subject), self._budget)
        others = [write for write in writes if self._is_by_other(write)]
        for name in names:
            if outside.is_named_by_script(name, lambda value: not beside.isdisjoint(value.trail)):
                return False
            if outside.is_named_without_script(name):
                return False
        return not self._budget.is_spent and all(beside.isdisjoint(write.trail) for write in others)

    def _guards_tally(self, part: Part) -> bool:
        """Return whether a flag or a bound stands for work on data of each process, so that each must do that work."""
        if not any(write.is_guard and not write.target for write in self._writes[part]):
            return False
        tallied = {write.trail[-1] for write in self._latest if write.use in _TALLIES and write.trail}
        return not tallied.isdisjoint(self._made_beside(part))

    def _is_list_of_instances(self) -> bool:
        subject = self._subject
        name = subject.name
        users = subject.own.functions_naming({name}) if type(subject.value) is list else []
        if not users or any(code.co_name not in CONSTRUCTORS for code in users):
            return False
        names = _names_of(subject)
        if any(own.functions_naming(names) != (users if own is subject.own else []) for own in outside.modules()):
            return False
        writes = [write for part, write in self._of_program if not part]
        is_appended = [write.use is Use.ADD and write.origin.name.endswith(CONSTRUCTORS) for write in writes]
        return bool(writes) and all(is_appended) and not self._budget.is_spent

    # -- the rest of the program --------------------------------------------------------------------------------------
    @functools.cached_property
    def _of_program(self) -> list[tuple[Part, Write]]:
        writes = self._subject.writes_of_program(_names_of(self._subject), self._budget)
        return _writes_to(self._subject, writes)

    def _is_by_other(self, write: Write) -> bool:
        is_own_import = write.origin == Origin(self._subject.own.spec.name, "")
        return write.use is not Use.LEND and write.origin not in self._submitted.origins and not is_own_import

    def _other_writes(self, part: Part) -> list[Write]:
        return [write for other, write in self._of_program if overlap(part, other) and self._is_by_other(write)]

    def _has_other_writers(self, part: Part) -> bool:
        return bool(self._other_writes(part)) or self._budget.is_spent

    def _is_assigned_elsewhere(self, part: Part) -> bool:
        """Return whether another module, in code that is not submitted, assigns the part or one that holds it."""
        home = self._subject.own.spec.name
        for other, write in self._of_program:
            is_assignment = not write.target and write.use not in READS and other == part[: len(other)]
            is_of_subject = other or write.trail[-1:] == (self._subject.step,)
            if is_assignment and is_of_subject and write.origin.module != home and self._is_by_other(write):
                return not other or not _defines_holder(self._subject, other, write)
        return False


def _without_named_parts(subject: Subject, verdict: Verdict) -> Verdict:
    own = dict(verdict.own)
    for part in verdict.own:
        if any(name and subject.is_named(name, or_a_field=name == part[-1]) for name in part):
            del own[part]
    return verdict._replace(own=own)


def _defines_holder(subject: Subject, part: Part, write: Write) -> bool:
    """Return whether a write of a field stands in a module that defines the class of its object, or a base of it."""
    holders = module_parts.find(subject.value, part[:-1]).values() if part[:-1] else [subject.value]
    return any(cls.__module__ == write.origin.module for holder in holders for cls in type(holder).__mro__)


def _runs_only_at_import(origin: Origin) -> bool:
    """Return whether this is the top level of a module, or a function that nothing but such top levels names."""
    name = origin.name
    if origin.module in MAIN_MODULES or "." in name:
        return False
    if not name:
        return True
    if name in script.current().mentioned or not script.current().body:
        return False
    return not any(own.functions_naming({name}) for own in outside.modules())


def _sharing_rows(subject: Subject, tables: Iterable[Any]) -> Iterator[Subject]:
    """Yield the other globals that are rows of these tables, or collections of their rows."""
    rows = {id(row) for table in tables for row in entries_of(table) if type(row) not in PLAIN}
    for own in outside.modules() if rows else ():
        for name, value in vars(own.module).copy().items():
            entries = entries_of(value) if is_collection(value) and name[:2] != "__" else [value]
            if value is not subject.value and (id(value) in rows or not rows.isdisjoint(map(id, entries))):
                yield Subject(own, (name,), Step(id(vars(own.module)), name), value)


def _writes_to(subject: Subject, writes: Iterable[Write]) -> list[tuple[Part, Write]]:
    found = [(subject.part_at(write.trail, write.target), write) for write in writes]
    return [(part, write) for part, write in found if part is not None]


def overlap(part: Part, other: Part) -> bool:
    return all(None in pair or pair[0] == pair[1] for pair in zip(part, other, strict=False))


def _names_of(subject: Subject) -> set[str]:
    """Return the names under which the own modules have the value."""
    names = {subject.name}
    if type(subject.value) not in PLAIN:
        for own in outside.modules():
            names.update(name for name, value in vars(own.module).copy().items() if value is subject.value)
    return names


def _is_typed_in(subject: Subject) -> bool:
    """Return whether statements that zcluster cannot read may name the value: it is public, and they have its owner."""
    if subject.name.startswith("_") or not outside.is_source_hidden():
        return False
    owner = vars(subject.own.module).get(str(subject.path[0]))
    package = sys.modules.get(subject.own.spec.name.partition(".")[0])
    owners = [subject.own.module, package, *([owner] if isinstance(owner, type | types.FunctionType) else [])]
    return any(value is one for value in script.namespace().copy().values() for one in owners)
