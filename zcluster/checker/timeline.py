"""Preprocess one key's operations for `linearize`: the precondition, effect and time span of each.

**States.** States are small integers that stand for the key's value. Each operation has a need and an effect:

    get -> v              needs v                     keeps
    cas(e, w) -> true     needs e                     sets w
    cas(e, w) -> false    needs anything but e        keeps
    put(v)                needs nothing               sets v
    delete -> true        needs a value               sets ABSENT
    delete -> false       needs ABSENT                keeps
    delete                needs nothing               sets ABSENT
    append(a) -> o        needs o without its end a   sets o        (if o = a: needs ABSENT or "")
    append(a)             needs nothing               appends a
    increment(n) -> m     needs m - n                 sets m        (if m = n: needs ABSENT or "0")

A value matters only if some operation can tell it from others: if it is *mentioned* (an operation needs it, or
anything but it) or, where appends without a response may extend it, is a prefix of one that is. All other values behave
the same and are one state, OTHER: no operation needs exactly one of them, `anything but e` holds for all of them, and
appending to one gives one again. So states are few, and a long value is an offset in a mentioned text.

**Time.** Events are the calls and returns of operations with an outcome, in time; a *position* counts them. An
operation with an outcome gets a *place*, a bit that no other has while it runs, so that sets of running operations are
small numbers; an unknown one, which may take effect for ever, gets a bit of its own in another set of numbers.

A timeline is built once and never changed. `linearize` decides which operation takes effect when. The numbered
rules that are cited here are in its docstring.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from zcluster.checker.history import Operation

State = int
ABSENT: Final[State] = 0
OTHER: Final[State] = 1

NOTHING, EXACTLY, NOT, AT_FIRST, NEVER_HOLDS = range(5)
"""Kinds of need: none; `argument`; anything but `argument`; ABSENT or `argument`; one that no state meets."""
KEEP, SET, APPEND = range(3)
"""Kinds of effect: none; set the state to `result`; append `data`."""


class States:
    """The states of one key.

    Args:
        mentioned: the values that some operation can distinguish from all others.
        prefixes: whether their prefixes are states too.
    """

    def __init__(self, mentioned: Iterable[str], *, prefixes: bool) -> None:
        self._texts = sorted(set(mentioned))
        self._prefixes = prefixes
        # A prefix is identified by (number of the first mentioned text that has it, length), so equal prefixes are
        # equal.
        self._places: list[tuple[int, int]] = [(-1, 0), (-1, 0)]
        self._states: dict[tuple[int, int], State] = {}
        self._appended: dict[tuple[State, str], State] = {}
        self.empty = self.of("")

    def of(self, value: str | None) -> State:
        """Return the state of a key with this value (None: absent)."""
        if value is None:
            return ABSENT
        first = bisect_left(self._texts, value)
        if first == len(self._texts):
            return OTHER
        text = self._texts[first]
        if text == value or (self._prefixes and text.startswith(value)):
            return self._at((first, len(value)))
        return OTHER

    def _at(self, place: tuple[int, int]) -> State:
        """Return the state for (number of a mentioned text, length of its prefix), creating it if it is new."""
        state = self._states.get(place)
        if state is None:
            state = self._states[place] = len(self._places)
            self._places.append(place)
        return state

    def text(self, state: State) -> str:
        """Return the value of a state other than ABSENT and OTHER."""
        first, length = self._places[state]
        return self._texts[first][:length]

    def beginning_with(self, state: State) -> tuple[int, int]:
        """Return the numbers of the mentioned texts that a state other than ABSENT and OTHER can still become."""
        first, length = self._places[state]
        if not self._prefixes:
            return first, first + 1
        text = self._texts[first][:length]
        return first, bisect_right(self._texts, text, lo=first, key=lambda other: other[:length])

    def append(self, state: State, data: str) -> State:
        """Return the state after an append. An absent key counts as empty."""
        if state == OTHER:
            return OTHER
        known = self._appended.get((state, data))
        if known is None:
            known = self._appended[state, data] = self._append(state, data)
        return known

    def _append(self, state: State, data: str) -> State:
        if state == ABSENT:
            return self.of(data)
        first, length = self._places[state]
        # Texts with a common prefix are adjacent. So if the first of them continues with `data`, it is also the first
        # with the longer prefix. Otherwise search for that one.
        if self._texts[first].startswith(data, length):
            return self._at((first, length + len(data)))
        return self.of(self._texts[first][:length] + data)

    def before_append(self, state: State, data: str) -> list[State]:
        """Return the states from which an append gives this one, which must not be ABSENT or OTHER."""
        first, length = self._places[state]
        text = self._texts[first]
        if not text.endswith(data, 0, length) or len(data) > length:
            return []
        before = [self.of(text[: length - len(data)])]
        if len(data) == length:
            return [ABSENT, *before]
        return before

    def ending(self, state: State, length: int) -> str | None:
        """Return the last characters of a state's value; None if it is shorter, or the state is ABSENT or OTHER."""
        first, size = self._places[state]
        if first < 0 or length > size:
            return None
        return self._texts[first][size - length : size]

    def rest(self, state: State, longer: State) -> str | None:
        """Return the text to append to `state` to get `longer`, or None if there is none."""
        first, size = self._places[longer]
        if first < 0 or state == OTHER:
            return None
        if state == ABSENT:
            return self._texts[first][:size]
        beginning, length = self._places[state]
        if length > size or not self._texts[first].startswith(self._texts[beginning][:length]):
            return None
        return self._texts[first][length:size]


class Latest:
    """Finds the latest moment at which any text is mentioned that a state can still become.

    Args:
        moments: one for each mentioned text, in their order.
    """

    _BLOCK: Final = 128

    def __init__(self, states: States, moments: list[int]) -> None:
        self._states = states
        self._moments = moments
        self._blocks = [max(moments[i : i + self._BLOCK]) for i in range(0, len(moments), self._BLOCK)]
        self._known: dict[State, int] = {OTHER: -1}

    def of(self, state: State) -> int:
        known = self._known.get(state)
        if known is None:
            low, high = self._states.beginning_with(state)
            # The blocks from `first` up to `last` lie wholly in the range, and their maxima are precomputed.
            first = (low + self._BLOCK - 1) // self._BLOCK
            last = high // self._BLOCK
            if first < last:
                ends = self._moments[low : first * self._BLOCK] + self._moments[last * self._BLOCK : high]
                known = max(ends + self._blocks[first:last])
            else:
                known = max(self._moments[low:high])
            self._known[state] = known
        return known


@dataclass(slots=True, eq=False)
class Step:
    """An operation in terms of states.

    Attributes:
        need, argument: The kind of its precondition, and the state that this refers to.
        effect, result, data: The kind of its effect, and the state that it sets or the text that it appends.
        optional: Whether its outcome is unknown, so that it may never take effect.
        called, returned: Positions in the key's list of events.
        bit: Represents the step in sets of operations. It is unique among concurrent operations, and permanently unique
            for an optional one.
    """

    operation: Operation
    number: int
    need: int
    argument: State
    effect: int
    result: State
    data: str
    optional: bool
    called: int = 0
    returned: int = 0
    bit: int = 0

    def holds(self, state: State) -> bool:
        """Whether the operation can take effect in this state with its recorded outcome."""
        need = self.need
        if need == NOTHING:
            return True
        if need == EXACTLY:
            return state == self.argument
        if need == NOT:
            return state != self.argument
        return need == AT_FIRST and state in (ABSENT, self.argument)

    def after(self, state: State, states: States) -> State:
        """Return the state after the operation."""
        if self.effect == KEEP:
            return state
        if self.effect == SET:
            return self.result
        return states.append(state, self.data)


def mentioned_by(operation: Operation) -> str | None:
    """Return the value that the operation's outcome depends on, if there is one."""
    if operation.kind == "cas":
        return operation.expect
    if operation.status != "ok":
        return None
    if operation.kind == "get" and isinstance(operation.output, str):
        return operation.output
    if operation.kind == "append" and isinstance(operation.output, str):
        data = operation.value or ""
        if operation.output.endswith(data):
            return operation.output.removesuffix(data)
    if operation.kind == "increment":
        return before_increment(operation)
    return None


def before_increment(operation: Operation) -> str:
    """Return the number, as text, that an increment with a response has seen; "0" also stands for the absent key."""
    assert isinstance(operation.output, str)
    assert operation.value is not None
    return str(int(operation.output) - int(operation.value))


def extends_unseen(operation: Operation) -> bool:
    """Whether the operation appends to a value that its own outcome does not reveal."""
    return operation.kind == "append" and (operation.status != "ok" or operation.output is None)


def make_step(operation: Operation, number: int, states: States) -> Step | None:
    """Build the step of an operation; None if it changes nothing and nothing depends on it."""
    if operation.status == "fail":
        return None
    known = operation.status == "ok"
    value = operation.value
    output = operation.output if known else None
    need = NOTHING
    argument = ABSENT
    effect = KEEP
    result = ABSENT
    data = ""
    match operation.kind:
        case "get":
            assert not isinstance(output, bool)
            need = EXACTLY
            argument = states.of(output)
        case "put":
            effect = SET
            result = states.of(value)
        case "delete":
            effect = SET
            if known and output is True:
                need = NOT
            elif known and output is False:
                need = EXACTLY
                effect = KEEP
        case "cas":
            need = EXACTLY
            argument = states.of(operation.expect)
            if known and output is False:
                need = NOT
            elif operation.expect != value:
                effect = SET
                result = states.of(value)
        case "append":
            data = value or ""
            if isinstance(output, str):
                need, argument, effect, result = _append_seen(output, data, states)
            else:
                effect = APPEND
        case "increment":
            assert isinstance(output, str), "`verdict.new_search` takes another search for these"
            before = before_increment(operation)
            need = AT_FIRST if before == "0" else EXACTLY
            argument = states.of(before)
            if need == AT_FIRST or output != before:
                effect = SET
                result = states.of(output)
    if not known and effect == KEEP:
        return None
    return Step(operation, number, need, argument, effect, result, data, not known)


def _append_seen(output: str, data: str, states: States) -> tuple[int, State, int, State]:
    """Return (need, argument, effect, result) for an append whose response is known."""
    if not output.endswith(data):
        return NEVER_HOLDS, ABSENT, KEEP, ABSENT
    if output == data:
        return AT_FIRST, states.empty, SET, states.of(output)
    if not data:
        return EXACTLY, states.of(output), KEEP, ABSENT
    return EXACTLY, states.of(output[: -len(data)]), SET, states.of(output)


NEVER: Final = 1 << 62

Path = tuple["Path", int] | None
"""The steps taken, last first: a number as in `Step.number`, or ~number where an operation became optional."""


class Configuration(NamedTuple):
    """The progress of an order, as described in `linearize`, and the path that led to it."""

    position: int
    state: State
    must: int
    may: int
    used: int
    path: Path


class Group:
    """Equal unknown operations, in call order. They are used in that order (rule 4)."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self.calls: list[int] = []
        self.mask = 0

    def add(self, step: Step) -> None:
        self.steps.append(step)
        self.calls.append(step.called)
        self.mask |= step.bit

    def next(self, used: int, position: int) -> Step | None:
        """Return the first unused operation, if it has been called."""
        index = (used & self.mask).bit_count()
        if index < len(self.steps) and self.calls[index] < position:
            return self.steps[index]
        return None

    def left(self, used: int, position: int) -> int:
        """Return the number of operations that have been called and are unused."""
        return bisect_left(self.calls, position) - (used & self.mask).bit_count()


class Unknown:
    """The unknown operations of a key, indexed by their effects."""

    def __init__(self, steps: Iterable[Step]) -> None:
        self.group_of: dict[int, Group] = {}  # Step.number -> its group
        groups: dict[tuple[int, State, int, State, str], Group] = {}
        for number, step in enumerate(steps):
            step.bit = 1 << number
            group = groups.setdefault((step.need, step.argument, step.effect, step.result, step.data), Group())
            group.add(step)
            self.group_of[step.number] = group
        self.groups = list(groups.values())
        self.writes: dict[State, Group] = {}  # puts and deletes, by their resulting state
        self.swaps_from: dict[State, list[tuple[State, Group]]] = {}  # cas: expected -> (new, group)
        self.swaps_to: dict[State, list[tuple[State, Group]]] = {}  # cas: new -> (expected, group)
        self.appends: dict[str, Group] = {}
        for (need, argument, effect, result, data), group in groups.items():
            if effect == APPEND:
                self.appends[data] = group
            elif need == NOTHING:
                self.writes[result] = group
            else:
                self.swaps_from.setdefault(argument, []).append((result, group))
                self.swaps_to.setdefault(result, []).append((argument, group))
        self.append_lengths = sorted({len(data) for data in self.appends})


class Timeline:
    """The preprocessed operations of one key, given in any order.

    Attributes:
        events: (step, whether this is its return).
        active: for each event, the places of the operations that are running just before it.
        last_exact, last_exclusion: state -> the last call of an operation that needs exactly it, or anything but it.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        alive = [operation for operation in operations if operation.status != "fail"]
        self.prefixes = any(extends_unseen(operation) for operation in alive)
        mentions = []
        for operation in alive:
            text = mentioned_by(operation)
            if text is not None:
                mentions.append((operation, text))
        self._mentioned = sorted({text for _, text in mentions})
        self.states = States(self._mentioned, prefixes=self.prefixes)
        made = (make_step(operation, number, self.states) for number, operation in enumerate(operations))
        self.steps = {step.number: step for step in made if step is not None}
        self.events = self._order_events()
        self.active = self._assign_places()
        self.unknown = Unknown(sorted((s for s in self.steps.values() if s.optional), key=lambda step: step.called))
        self._last_call, self._last_return = self._find_mentions(mentions)
        self.last_exact: dict[State, int] = {}
        self.last_exclusion: dict[State, int] = {}
        self._setting: dict[State, list[Step]] = {}
        self._adding: dict[str, list[Step]] = {}
        self._makers: dict[State, list[Step]] = {}
        for step in self.steps.values():
            if step.effect == SET:
                self._setting.setdefault(step.result, []).append(step)
            elif step.effect == APPEND:
                self._adding.setdefault(step.data, []).append(step)
            if step.need == EXACTLY and not step.optional:
                self.last_exact[step.argument] = max(self.last_exact.get(step.argument, -1), step.called)
            if step.need == NOT:
                self.last_exclusion[step.argument] = max(self.last_exclusion.get(step.argument, -1), step.called)
        self._dead_from, self._dead_masks = self._find_dead()

    # -- preparation --------------------------------------------------------------------------------------------------
    def _order_events(self) -> list[tuple[Step, bool]]:
        """Sort the events by time. At equal times calls come first, since those operations overlap."""
        moments: list[tuple[int, bool, int]] = []
        for step in self.steps.values():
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
                # A position between two events: it counts as called once everything before it has happened.
                step.called = len(events) - 1
                step.returned = NEVER
            else:
                step.called = len(events)
                events.append((step, False))
        return events

    def _assign_places(self) -> list[int]:
        """Give each operation with an outcome its place, and return the list `active`."""
        self._place_called: list[list[int]] = []  # place -> positions of the calls of its operations
        self._place_steps: list[list[Step]] = []
        free: list[int] = []
        active: list[int] = []
        running = 0
        for step, returns in self.events:
            active.append(running)
            if returns:
                free.append(step.bit.bit_length() - 1)
                running &= ~step.bit
                continue
            if not free:
                free.append(len(self._place_steps))
                self._place_called.append([])
                self._place_steps.append([])
            place = free.pop()
            step.bit = 1 << place
            running |= step.bit
            self._place_called[place].append(step.called)
            self._place_steps[place].append(step)
        return active

    def _find_mentions(self, mentions: Sequence[tuple[Operation, str]]) -> tuple[Latest, Latest]:
        """Find the last mention of each state: by the calls of operations, and by their returns."""
        steps = {id(step.operation): step for step in self.steps.values()}
        called = dict.fromkeys(self._mentioned, -1)
        returned = dict.fromkeys(self._mentioned, -1)
        for operation, text in mentions:
            step = steps.get(id(operation))
            if step is not None:
                called[text] = max(called[text], NEVER if step.optional else step.called)
                returned[text] = max(returned[text], step.returned)
        return Latest(self.states, list(called.values())), Latest(self.states, list(returned.values()))

    def _find_dead(self) -> tuple[list[int], list[int]]:
        """Find the unknown puts and appends that, from some position on, can only produce unmentioned values.

        These dead operations are interchangeable (rule 4 of `linearize`).

        Returns:
            The ascending positions at which an operation dies, and for each the set of operations dead from there on.
        """
        ends: list[tuple[int, int]] = []
        texts = {text: self._last_return.of(self.states.of(text)) for text in self._mentioned}
        for step in self.steps.values():
            if not step.optional or step.need != NOTHING or (step.effect == SET and step.result == ABSENT):
                continue
            if step.effect == SET:
                ends.append((self._last_return.of(step.result), step.bit))
            else:
                ends.append((max((at for text, at in texts.items() if step.data in text), default=-1), step.bit))
        ends.sort()
        masks = []
        mask = 0
        for _, bit in ends:
            mask |= bit
            masks.append(mask)
        return [position for position, _ in ends], masks

    # -- questions ----------------------------------------------------------------------------------------------------
    def dead(self, position: int) -> int:
        """Return the set of unknown operations whose values are no longer mentioned at a position."""
        index = bisect_right(self._dead_from, position - 1)
        if index == 0:
            return 0
        return self._dead_masks[index - 1]

    def running(self, mask: int, position: int) -> Iterator[Step]:
        """Return the operations that occupy a set of places at a position."""
        while mask:
            lowest = mask & -mask
            place = lowest.bit_length() - 1
            mask ^= lowest
            yield self._place_steps[place][bisect_right(self._place_called[place], position) - 1]

    def needed(self, must: Iterable[Step]) -> set[State]:
        """Return the states that the operations mention."""
        return {step.argument for step in must if step.need != NOTHING}

    def now(self, state: State, position: int, needed: set[State]) -> State:
        """Return the state, or OTHER if no pending or future operation mentions it (rule 4).

        Args:
            needed: the states mentioned by the operations in `must`.
        """
        if state <= OTHER or state in needed or self._last_call.of(state) >= position:
            return state
        if self.prefixes and any(self.states.rest(state, longer) is not None for longer in needed):
            return state
        return OTHER

    def makers(self, state: State) -> list[Step]:
        """Return all operations that can produce a state: unknown ones first, then by latest return."""
        known = self._makers.get(state)
        if known is None:
            known = list(self._setting.get(state, ()))
            if state > OTHER:
                text = self.states.text(state)
                for data, steps in self._adding.items():
                    if text.endswith(data):
                        known += steps
            known.sort(key=lambda step: -step.returned)
            self._makers[state] = known
        return known

    def first_states(self) -> list[State]:
        """Return every state that the operations can distinguish from all others."""
        reachable = [ABSENT, OTHER, *(self.states.of(text) for text in self._mentioned)]
        seen = set(reachable)
        data = {step.data for step in self.steps.values() if step.effect == APPEND}
        for state in reachable:  # the list grows during the loop
            if state > OTHER:
                for text in sorted(data):
                    new = [before for before in self.states.before_append(state, text) if before not in seen]
                    seen.update(new)
                    reachable += new
        return list(dict.fromkeys(reachable))
