"""The general search: for keys that transactions join, and for counters with increments that got no response.

`linearize` handles one key and a few kinds of effects. This search executes arbitrary operations on the values of all
keys of a component. Otherwise it works the same way: it walks through the calls and returns, lets each operation take
effect just in time, and remembers what it has visited. A configuration is

    position    the next event
    values      the values of the keys
    must        running operations that have yet to take effect before they return
    may         running operations that can still take effect; contains `must`
    used        unknown operations that have taken effect

These rules keep the number of configurations small without losing any order:

1  In place. A running operation that can take effect now and changes nothing is placed here. It stays in `may` unless
   it can never change anything.
2  Buried. A put or delete is also placed directly before an operation that overwrites it without reading it.
3  Connected. Only operations that share keys with the returning operation, directly or through others, are ordered
   before it; the rest can just as well follow it.
4  Seen. A put or delete is ordered before another operation only if some operation reads the written value, or must
   not see the current one.
5  Alike. Among equal unknown operations, the one called first is taken.
6  Dominated. A configuration is dropped if a visited one, with the same position and values, had no more obligations,
   no fewer options, and had used no more unknown operations.
7  Hope. A configuration is also dropped if an operation needs a value that no remaining operation can write.

Every order that the search finds is verified against the definition before it is returned.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from heapq import heappop, heappush
from typing import Final, NamedTuple

from zcluster.checker.history import Operation
from zcluster.checker.linearize import OutOfTime, SearchResult, in_time
from zcluster.checker.timeline import NEVER, Path
from zcluster.host.platform.clock import monotonic


class Special(Enum):
    """ANY: an initial value that has not been read yet. OTHER: a value that no operation can distinguish any more."""

    ANY = 0
    OTHER = 1


ANY: Final = Special.ANY
OTHER: Final = Special.OTHER
Value = str | None | Special
Values = tuple[Value, ...]

THRIFT: Final = 10
_CLOCK_EVERY: Final = 64
_STUCK_KEPT: Final = 20
_NUMBER: Final = re.compile(r"-?[0-9]{1,19}")


class Impossible(Exception):
    """The operation cannot have its outcome in this state. For an unknown operation: it has no effect here."""


# -- what operations do -----------------------------------------------------------------------------------------------


def number_of(value: Value) -> int | None:
    """Return the number that an increment reads from a value, or None if the value is not a number."""
    if value is None:
        return 0
    return int(value) if isinstance(value, str) and _NUMBER.fullmatch(value) else None


def value_after(operation: Operation, before: Value) -> Value:
    """Execute an operation on one key, and return the key's new value.

    Raises:
        Impossible: The operation cannot have its outcome on the value `before`.
    """
    known = operation.status == "ok"
    output = operation.output
    possible = True
    after: Value = before
    match operation.kind:
        case "get":
            assert not isinstance(output, bool)
            after = output if known else before
            possible = before in (ANY, after)
        case "put":
            after = operation.value
        case "delete":
            after = None
            possible = not known or output is None or before is ANY or (before is not None) is output
        case "cas":
            fits = before in (ANY, operation.expect)
            if known and output is False:
                possible = before is ANY or not fits
            else:
                possible = fits
                after = operation.value
        case "append":
            after = _appended(operation, before)
        case "increment":
            after = _incremented(operation, before)
    if not possible:
        raise Impossible
    return after


def _appended(operation: Operation, before: Value) -> Value:
    """Execute an append for `value_after`."""
    data = operation.value or ""
    after = before
    if not isinstance(before, Special):
        after = (before or "") + data
    output = operation.output
    if operation.status != "ok" or output is None:
        return after
    assert not isinstance(output, bool)
    if output == after or (before is ANY and output.endswith(data)):
        return output
    raise Impossible


def _incremented(operation: Operation, before: Value) -> Value:
    """Execute an increment for `value_after`."""
    assert operation.value is not None
    known = operation.status == "ok"
    if before is ANY:
        return str(operation.output) if known else ANY
    number = number_of(before)
    if number is None:
        raise Impossible
    after = str(number + int(operation.value))
    if known and str(operation.output) != after:
        raise Impossible
    return after


EXACTLY, PERHAPS, NOT = range(3)


class Look(NamedTuple):
    """A dependency of an operation's outcome on whether the key at `place` has `value`.

    The key must have that value, may have it as one of two, or must have a different one.
    """

    place: int
    value: Value
    need: int


class Step:
    """An operation on the keys of a component.

    Attributes:
        called, returned: positions in the list of events.
        blind: a put or delete that reads nothing.
        keeps: the operation never changes anything.
        looks: everything that its outcome depends on.
        together: the outcome depends on several keys jointly.
        writes: the values that it may write, by place.
        changes: its appends and increments whose result depends on the previous value.
        unclear: the keys for which neither is known.
    """

    together = False

    def __init__(self, operation: Operation, number: int, places: dict[str, int]) -> None:
        self.operation = operation
        self.number = number
        self.optional = operation.status != "ok"
        self.called = 0
        self.returned = NEVER
        self.keys = frozenset(places[key] for key in operation.keys)
        self.looks: list[Look] = []
        self.writes: list[tuple[int, Value]] = []
        self.changes: list[tuple[int, Operation]] = []
        self.unclear: set[int] = set()
        silent = operation.kind == "delete" and (self.optional or operation.output is None)
        self.blind = operation.kind == "put" or silent
        self._prepare(places)
        self.keeps = not (self.writes or self.changes or self.unclear)

    def _prepare(self, places: dict[str, int]) -> None:
        self._place = places[self.operation.key]
        self._note_values(self.operation, self._place)

    def run(self, values: Values) -> Values:
        """Execute the step, and return the new values of all keys.

        Raises:
            Impossible: The step cannot have its outcome on these values.
        """
        at = self._place
        return (*values[:at], value_after(self.operation, values[at]), *values[at + 1 :])

    def _note_values(self, operation: Operation, at: int) -> None:
        """Record the values that the operation reads and writes."""
        known = operation.status == "ok"
        output = operation.output
        match operation.kind:
            case "get" if known:
                assert not isinstance(output, bool)
                self.looks.append(Look(at, output, EXACTLY))
            case "put":
                self.writes.append((at, operation.value))
            case "delete":
                if known and output is not None:
                    self.looks.append(Look(at, None, NOT if output else EXACTLY))
                if output is not False:
                    self.writes.append((at, None))
            case "cas":
                if known and output is False:
                    self.looks.append(Look(at, operation.expect, NOT))
                else:
                    self.looks.append(Look(at, operation.expect, EXACTLY))
                    self.writes.append((at, operation.value))
            case "append" | "increment":
                if known and isinstance(output, str):
                    self.writes.append((at, output))
                    self._look_before(operation, output, at)
                else:
                    self.changes.append((at, operation))

    def _look_before(self, operation: Operation, output: str, at: int) -> None:
        """Record the value that an append or increment with this response must have seen."""
        data = operation.value or ""
        if operation.kind == "increment":
            before = str(int(output) - int(data))
            first = before == "0"
        else:
            before = output[: len(output) - len(data)]
            first = not before
        self.looks.append(Look(at, before, PERHAPS if first else EXACTLY))
        if first:
            self.looks.append(Look(at, None, PERHAPS))


class TransactionStep(Step):
    """A transaction. A comparison with a revision becomes a comparison with the value reported for that revision."""

    def __init__(self, operation: Operation, number: int, places: dict[str, int], revisions: Revisions) -> None:
        self._revisions = revisions
        super().__init__(operation, number, places)

    def _prepare(self, places: dict[str, int]) -> None:
        """Record the values that the comparisons and the possible branches read and write."""
        operation = self.operation
        self._places = places
        self._compare = [(places[key], key, operand) for key, operand in operation.compare]
        failed = not self.optional and not operation.output
        self.together = failed and len(operation.compare) > 1
        needs: tuple[int, ...] = (EXACTLY,)
        if self.optional and operation.otherwise:
            needs = (PERHAPS, NOT)  # either result of a comparison has an effect
        elif failed:
            needs = (NOT,)
        for place, key, operand in self._compare:
            value = self._known(key, operand)
            if value is not ANY:
                self.looks += [Look(place, value, need) for need in needs]
        self._size: int | None = None  # the number of existing keys, as a count or delete_prefix reported it
        if not self.optional and operation.key_range is not None and operation.key_range.size is not None:
            self._size = operation.key_range.size - (operation.key_range.others or 0)
        if self._size is not None:
            self.together = True
            for place in sorted(self.keys):
                self.looks += [Look(place, None, PERHAPS), Look(place, None, NOT)]
        if self.optional:
            self._look_at_parts(operation.then)
            self._look_at_parts(operation.otherwise)
        else:
            self._look_at_parts(operation.applied)

    def _look_at_parts(self, parts: Iterable[Operation]) -> None:
        """Record what a branch reads and writes. After its write of a key, only a put has a clear effect there."""
        done: set[int] = set()
        for part in parts:
            place = self._places[part.key]
            if place not in done or part.kind == "put":
                self._note_values(part, place)
            elif part.kind != "get":
                self.unclear.add(place)
            if part.kind != "get":
                done.add(place)

    def run(self, values: Values) -> Values:
        operation = self.operation
        before = list(values)
        held = [self._holds(before[place], key, operand) for place, key, operand in self._compare]
        if self.optional:
            return self._run_either(before, held)
        if operation.output and False in held:
            raise Impossible
        if not operation.output and all(held):
            raise Impossible
        if self._size is not None:
            counted = [before[place] for place in self.keys if before[place] is not None]
            if not len(counted) - counted.count(ANY) <= self._size <= len(counted):
                raise Impossible
        if operation.output:
            for place, key, operand in self._compare:
                if before[place] is ANY:
                    before[place] = self._known(key, operand)
        return self._apply(operation.applied, before)

    def _run_either(self, before: list[Value], held: Sequence[bool | None]) -> Values:
        """Execute an unknown transaction: take the branch that the comparisons select; if undecidable, write ANY."""
        if False in held:
            return self._apply(self.operation.otherwise, before)
        after = self._apply(self.operation.then, list(before))
        if None not in held or not self.operation.otherwise:
            return after
        other = self._apply(self.operation.otherwise, before)
        return tuple(one if one == two else ANY for one, two in zip(after, other, strict=True))

    def _apply(self, parts: Iterable[Operation], values: list[Value]) -> Values:
        for part in parts:
            place = self._places[part.key]
            values[place] = value_after(part, values[place])
        return tuple(values)

    def _known(self, key: str, operand: str | int | None) -> Value:
        """Return the value to compare with; ANY if no response reported a value for that revision."""
        if not isinstance(operand, int):
            return operand
        if operand == 0:  # revision 0 means that the key is absent
            return None
        return self._revisions.get((key, operand), ANY)

    def _holds(self, value: Value, key: str, operand: str | int | None) -> bool | None:
        """Evaluate a comparison; None if the result is unknown."""
        wanted = self._known(key, operand)
        if value is ANY or wanted is ANY:
            return None
        if value != wanted:
            return False
        if isinstance(operand, int) and operand != 0:
            return None  # the same value may have been written again, with another revision
        return True


Revisions = dict[tuple[str, int], str]
"""(key, revision) -> the value, if a response reported it"""


def revisions_of(operations: Iterable[Operation]) -> Revisions:
    values_by_revision: Revisions = {}
    for operation in operations:
        for one in (operation, *operation.applied):
            value = one.output if one.kind == "get" else one.value
            if one.revision and isinstance(value, str):
                values_by_revision[one.key, one.revision] = value
    return values_by_revision


# -- the operations of a component in time ----------------------------------------------------------------------------


class StepMaker:
    """Builds the steps for a component with these keys and operations."""

    def __init__(self, keys: Sequence[str], operations: Sequence[Operation]) -> None:
        self._places = {key: place for place, key in enumerate(keys)}
        self._revisions = revisions_of(operations)

    def __call__(self, operation: Operation, number: int) -> Step:
        if operation.kind == "transact":
            return TransactionStep(operation, number, self._places, self._revisions)
        return Step(operation, number, self._places)


class Component:
    """The operations of some keys, given in any order. events: (step, is a return). keys: the names, by place."""

    def __init__(self, operations: Sequence[Operation], deadline: float = float("inf")) -> None:
        alive = [operation for operation in operations if operation.status != "fail"]
        self.keys = sorted({key for operation in alive for key in operation.keys})
        self.new_step = StepMaker(self.keys, alive)
        self.steps = [self.new_step(operation, number) for number, operation in in_time(enumerate(alive), deadline)]
        self.events = self._order_events()
        self.groups = self._group()
        self.wanted = [LastLooks() for _ in self.keys]  # indexed by place, like all that follow
        self.avoided = [LastLooks() for _ in self.keys]
        # value -> last call of an operation that needs exactly it
        self.needed: list[dict[Value, int]] = [{} for _ in self.keys]
        self.compared = [-1] * len(self.keys)  # last return of a transaction that reads several keys jointly
        self.changes: list[list[tuple[Step, Operation]]] = [[] for _ in self.keys]
        self.makers: list[dict[Value, list[Step]]] = [{} for _ in self.keys]  # value -> the steps that may write it
        for step in in_time(self.steps, deadline):
            self._note(step)
        for values in self.makers:
            for steps in values.values():
                steps.sort(key=lambda step: -step.returned)
        self._open_odd_numbers(alive)

    def _order_events(self) -> list[tuple[Step, bool]]:
        """Sort the events by time. At equal times calls come first, since those operations overlap."""
        moments: list[tuple[int, bool, int]] = []
        for step in self.steps:
            moments.append((step.operation.call, False, step.number))
            if not step.optional:
                assert step.operation.returned is not None
                moments.append((step.operation.returned, True, step.number))
        events: list[tuple[Step, bool]] = []
        for _, returns, number in sorted(moments):
            step = self.steps[number]
            if returns:
                step.returned = len(events)
                events.append((step, True))
            elif step.optional:
                step.called = len(events) - 1  # between two events: called once the earlier ones have happened
            else:
                step.called = len(events)
                events.append((step, False))
        return events

    def _group(self) -> list[list[Step]]:
        """Group equal unknown operations, in call order."""
        groups: dict[object, list[Step]] = {}
        for step in sorted((step for step in self.steps if step.optional and not step.keeps), key=lambda s: s.called):
            o = step.operation
            parts = [[(part.kind, part.key, part.value) for part in branch] for branch in (o.then, o.otherwise)]
            groups.setdefault((o.kind, o.key, o.value, o.expect, o.compare, str(parts)), []).append(step)
        return list(groups.values())

    def _note(self, step: Step) -> None:
        """Add a step's reads and writes to the indexes by key."""
        for place, value, need in step.looks:
            if need == NOT:
                self.avoided[place].add(value, step.returned)
            else:
                self.wanted[place].add(value, step.returned)
            if need == EXACTLY and not step.optional:
                self.needed[place][value] = max(self.needed[place].get(value, -1), step.called)
        for place, change in step.changes:
            self.changes[place].append((step, change))
            self.wanted[place].changes.add(change.kind)
            self.avoided[place].changes.add(change.kind)
        for at, written in step.writes:
            self.makers[at].setdefault(written, []).append(step)
        for place in step.unclear:
            self.wanted[place].add(None, step.returned)
            self.wanted[place].odd = self.avoided[place].odd = True
        if step.together:
            for place in step.keys:
                self.compared[place] = max(self.compared[place], step.returned)

    def _open_odd_numbers(self, operations: Iterable[Operation]) -> None:
        """Widen what increments read if values like "007" can occur, which count as 7 but differ from "7"."""
        single = [one for operation in operations for one in (operation, *operation.then, *operation.otherwise)]
        counted = {operation.key for operation in single if operation.kind == "increment"}
        for operation in single:
            if operation.key in counted and is_odd_number(operation):
                place = self.keys.index(operation.key)
                self.wanted[place].odd = self.avoided[place].odd = True

    def blurred(self, values: Values, position: int) -> Values:
        """Replace each value that no remaining operation reads by OTHER."""
        return tuple(
            OTHER if isinstance(value, str) and self.last_look(place, value) < position else value
            for place, value in enumerate(values)
        )

    def is_worth(self, place: int, value: Value, before: Value, position: int) -> bool:
        """Whether writing `value` over `before` can matter to any operation (rule 4)."""
        last = (self.wanted[place].until(value), self.avoided[place].until(before), self.compared[place])
        return max(last) >= position

    def last_look(self, place: int, value: Value) -> int:
        """Return the last position at which an operation needs the key at `place` to have, or not to have, `value`."""
        return max(self.wanted[place].until(value), self.avoided[place].until(value))


class LastLooks:
    """For each value of a key, the last return of an operation that reads it.

    changes: the kinds of unknown appends and increments, which can still turn one value into another.
    odd: numbers may occur in other spellings than an increment writes.
    """

    def __init__(self) -> None:
        self.changes: set[str] = set()
        self.odd = False
        self._last: dict[Value, int] = {}
        self._known: dict[Value, int] = {}
        self._texts: list[str] = []

    def add(self, value: Value, returned: int) -> None:
        self._last[value] = max(self._last.get(value, -1), returned)

    def until(self, value: Value) -> int:
        """Return the last position at which this value, or one that it can still become, is read."""
        if not self.changes and not self.odd:
            return self._last.get(value, -1)
        if self.odd or len(self.changes) == 2 or ("increment" in self.changes and number_of(value) is not None):
            value = ANY  # all of these are equivalent
        known = self._known.get(value)
        if known is None:
            known = max((self._last[text] for text in self._following(value)), default=-1)
            self._known[value] = known = max(known, self._last.get(value, -1))
        return known

    def _following(self, value: Value) -> Iterable[Value]:
        """Return the values that are read, and that unknown changes can still turn `value` into."""
        if value is ANY:
            return self._last
        if "increment" in self.changes or value is OTHER:
            return ()
        return self._beginning_with(value or "")

    def _beginning_with(self, beginning: str) -> Iterator[str]:
        if not self._texts:
            self._texts = sorted(text for text in self._last if isinstance(text, str))
        for place in range(bisect_left(self._texts, beginning), len(self._texts)):
            if not self._texts[place].startswith(beginning):
                return
            yield self._texts[place]


def may_leave(change: Operation, value: Value) -> bool:
    """Whether an append or increment without a response can produce this value."""
    if change.kind == "append":
        return isinstance(value, str) and value.endswith(change.value or "")
    return value is not None and number_of(value) is not None


def is_odd_number(operation: Operation) -> bool:
    """Whether the operation may write a number in a spelling that increments do not produce."""
    if operation.kind == "append":
        return True
    text = operation.value if operation.kind in ("put", "cas") else None
    return text is not None and _NUMBER.fullmatch(text) is not None and text != str(int(text))


# -- the search -------------------------------------------------------------------------------------------------------


class Configuration(NamedTuple):
    position: int
    values: Values
    must: frozenset[int]
    may: frozenset[int]
    used: frozenset[int]
    path: Path


class JointSearch:
    """The search on the keys of one component.

    Args:
        operations: the operations on these keys, in any order.
        deadline: a `time.monotonic()` value, after which the search raises OutOfTime.
        look_ahead: apply rule 7. Without it the search is slower, but stops only where it must.
    """

    def __init__(
        self, operations: Sequence[Operation], deadline: float = float("inf"), *, look_ahead: bool = True
    ) -> None:
        self._look_ahead = look_ahead
        self._deadline = deadline
        self._component = component = Component(operations, deadline)
        self._steps = component.steps
        self._events = component.events
        self._visited: dict[tuple[int, Values], list[Configuration]] = {}
        self._queue: list[tuple[int, int, Configuration]] = []
        self._stuck: list[Configuration] = []

    def run(self, *, from_start: bool = True, thrift: int = THRIFT, patience: int = NEVER) -> SearchResult:
        """Search from absent keys or, without `from_start`, from arbitrary values. See `linearize.Search.run`.

        Raises:
            OutOfTime: The deadline has passed, or `patience` is used up.
        """
        first: Value = None if from_start else ANY
        self._visited = {}
        self._queue = []
        self._stuck = []
        root = Configuration(0, (first,) * len(self._component.keys), frozenset(), frozenset(), frozenset(), None)
        pops = pops_at_progress = furthest = pushed = 0
        following = [root]
        while following or self._queue:
            for at in following:
                pushed += 1
                heappush(self._queue, (thrift * len(at.used) - at.position, -pushed, at))
            following = []
            if not self._queue:
                break
            pops += 1
            if pops - pops_at_progress > patience or (pops % _CLOCK_EVERY == 0 and monotonic() > self._deadline):
                raise OutOfTime([self._stuck_operation()] if self._stuck else [])
            at = self._advance(heappop(self._queue)[2])
            if at.position == len(self._events):
                order = self._order(at.path)
                self._check(order, root.values)
                return SearchResult(True, order)
            if at.position > furthest:
                furthest = at.position
                pops_at_progress = pops
            self._remember_stuck(at)
            if not self._dominated(at) and not self._hopeless(at):
                following = self._moves(at)
        self._stuck.sort(key=lambda at: (len(at.must), len(at.used)))
        orders = tuple(self._order(at.path) for at in self._stuck)
        return SearchResult(False, orders[0], self._stuck_operation(), orders)

    def _stuck_operation(self) -> Operation:
        """Return the operation at whose return the search has come furthest."""
        step, _ = self._events[self._stuck[0].position]
        return step.operation

    def _remember_stuck(self, at: Configuration) -> None:
        """Keep some of the configurations that have come furthest, to explain a failure."""
        if not self._stuck or at.position > self._stuck[0].position:
            self._stuck = [at]
        elif at.position == self._stuck[0].position and len(self._stuck) < _STUCK_KEPT:
            self._stuck.append(at)

    # -- taking effect ------------------------------------------------------------------------------------------------
    def _advance(self, at: Configuration) -> Configuration:
        """Advance to the next return of an operation that must or may take effect first, or to the end."""
        position, values, must, may, used, path = at
        events = self._events
        end = len(events)
        while position < end:
            step, returns = events[position]
            if returns and step.number in may:
                break
            if not returns:
                number = step.number
                try:
                    unchanged = step.run(values) == values
                except Impossible:
                    unchanged = False
                if unchanged:
                    path = (path, number if step.keeps else ~number)
                else:
                    must |= {number}
                if not unchanged or not step.keeps:
                    may |= {number}
            position += 1
        return Configuration(position, self._component.blurred(values, position), must, may, used, path)

    def _take(self, at: Configuration, step: Step) -> Configuration:
        """Let `step` take effect, and apply rules 1 and 2.

        Raises:
            Impossible: The step cannot have its outcome in this configuration.
        """
        position, before, must, may, used, path = at
        values = step.run(before)
        if step.optional:
            used |= {step.number}
        else:
            must -= {step.number}
            may -= {step.number}
        if not step.together:
            for number in sorted(must):
                if self._steps[number].blind and self._is_buried(self._steps[number], before, step, values):
                    must -= {number}
                    path = (path, ~number)
        path = (path, step.number)
        for number in sorted(must):
            other = self._steps[number]
            try:
                unchanged = other.run(values) == values
            except Impossible:
                continue
            if unchanged:
                must -= {number}
                if other.keeps:
                    may -= {number}
                    path = (path, number)
                else:
                    path = (path, ~number)  # it may still take effect later instead
        return Configuration(position, values, must, may, used, path)

    @staticmethod
    def _is_buried(blind: Step, before: Values, step: Step, after: Values) -> bool:
        """Apply rule 2. Operations that each fit before `step` also fit together: the last writer of a key decides."""
        try:
            return step.run(blind.run(before)) == after
        except Impossible:
            return False

    # -- what may be next ---------------------------------------------------------------------------------------------
    def _moves(self, at: Configuration) -> list[Configuration]:
        """Return the next configurations, the most promising last."""
        position, _, must, may, _, _ = at
        returning = self._events[position][0]
        number = returning.number
        ranked: list[tuple[tuple[bool, ...], Configuration]] = []
        candidates = [step for group in self._component.groups if (step := self._next(group, at)) is not None]
        running = sorted((self._steps[n] for n in may), key=lambda step: -step.returned)
        candidates += running
        for step in self._connected(returning, candidates):
            seen = step.changes or step.unclear or step is returning or not (step.blind or step.optional)
            if not seen and not self._is_worth(at, step.writes):
                continue
            try:
                after = self._take(at, step)
            except Impossible:
                continue
            if self._is_useful(step, at, after, step is returning) and not self._is_lost(at.values, after):
                lets_return = self._lets_return(returning, after)
                promise = (not step.optional or lets_return, not step.optional and bool(step.looks), lets_return)
                ranked.append((promise, after))
        ranked.sort(key=lambda move: move[0])
        following = [after for _, after in ranked]
        if number not in must:
            following.append(at._replace(position=position + 1, may=may - {number}))
        return following

    @staticmethod
    def _lets_return(returning: Step, after: Configuration) -> bool:
        """Whether the returning operation has taken effect, or can do so immediately."""
        if returning.number not in after.must:
            return True
        try:
            returning.run(after.values)
        except Impossible:
            return False
        return True

    def _next(self, group: list[Step], at: Configuration) -> Step | None:
        """Return the first unused step of a group of equal unknown operations, if it has been called (rule 5)."""
        for step in group:
            if step.called >= at.position:
                return None
            if step.number not in at.used:
                return step
        return None

    @staticmethod
    def _connected(returning: Step, candidates: list[Step]) -> list[Step]:
        """Return the candidates that share keys with the returning step, directly or through others (rule 3)."""
        keys = returning.keys
        size = 0
        while size != len(keys):
            size = len(keys)
            for step in candidates:
                if not keys.isdisjoint(step.keys):
                    keys |= step.keys
        return [step for step in candidates if not keys.isdisjoint(step.keys)]

    def _is_useful(self, step: Step, at: Configuration, after: Configuration, returns: bool) -> bool:
        """Apply rule 4. A step that buries others is useful too."""
        if (returns and step.number in at.must) or len(after.must) < len(at.must - {step.number}):
            return True
        if after.values == at.values:
            return step.number in at.must  # the step changes nothing that is read, so it can be placed here
        return not (step.blind or step.optional) or self._is_worth(at, enumerate(after.values))

    def _is_worth(self, at: Configuration, written: Iterable[tuple[int, Value]]) -> bool:
        """Return whether any of the written values can matter to an operation (rule 4)."""
        for place, value in written:
            before = at.values[place]
            if value != before and self._component.is_worth(place, value, before, at.position):
                return True
        return False

    # -- giving up ----------------------------------------------------------------------------------------------------
    def _dominated(self, at: Configuration) -> bool:
        """Return whether a visited configuration is at least as good (rule 6). If none is, remember this one."""
        visited = self._visited.setdefault((at.position, at.values), [])
        if any(o.must <= at.must and o.may >= at.may and o.used <= at.used for o in visited):
            return True
        visited.append(at)
        return False

    def _hopeless(self, at: Configuration) -> bool:
        """Return whether a running operation needs a value that can no longer be written (rule 7)."""
        if not self._look_ahead:
            return False
        for number in at.must:
            for place, value, need in self._steps[number].looks:
                is_missing = need == EXACTLY and at.values[place] not in (ANY, value)
                if is_missing and not self._may_come(place, value, at):
                    return True
        return False

    def _is_lost(self, before: Values, at: Configuration) -> bool:
        """Apply rule 7 to operations not yet called: whether a value that they need was overwritten for good."""
        if not self._look_ahead:
            return False
        return any(
            old is not new
            and old is not ANY
            and old != new
            and self._component.needed[place].get(old, -1) >= at.position
            and not self._may_come(place, old, at)
            for place, (old, new) in enumerate(zip(before, at.values, strict=True))
        )

    def _may_come(self, place: int, value: Value, at: Configuration) -> bool:
        """Whether an operation that can take effect now or later may write this value, by a quick estimate."""
        if self._component.wanted[place].odd:
            return True
        for step in self._component.makers[place].get(value, ()):
            if step.returned < at.position:
                break  # so have all the following ones
            if self._is_left(step, at):
                return True
        return any(
            may_leave(change, value) and self._is_left(step, at) for step, change in self._component.changes[place]
        )

    @staticmethod
    def _is_left(step: Step, at: Configuration) -> bool:
        """Whether the step can still take effect, now or later."""
        if step.optional:
            return step.number not in at.used
        return step.called >= at.position or step.number in at.may

    # -- the order ----------------------------------------------------------------------------------------------------
    def _order(self, path: Path) -> list[Operation]:
        """Turn a path into an order. An operation that was placed early stays there, unless it took effect later."""
        placed: set[int] = set()
        order: list[Operation] = []
        while path is not None:
            path, code = path
            number = code if code >= 0 else ~code
            if number not in placed:
                placed.add(number)
                order.append(self._steps[number].operation)
        order.reverse()
        return order

    def _check(self, order: Sequence[Operation], values: Values) -> None:
        """Replay an order from the start.

        Raises:
            Impossible: If it does not explain every response, which is a bug.
        """
        for operation in order:
            values = self._component.new_step(operation, 0).run(values)
