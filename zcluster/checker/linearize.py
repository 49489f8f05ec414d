"""The fast search: find an order of one key's operations that explains all their outcomes.

The order must respect real time: an operation that returned before another was called comes first. Each `ok` operation
appears exactly once, with its outcome; each `unknown` one at most once, anywhere after its call. The algorithm is that
of Wing and Gong (1993), with Lowe's (2017) memoization of configurations, in his "just in time" form: it walks through
the calls and returns, and orders operations only when one returns that has not taken effect. A configuration is

    position    the next event
    state       the value of the key, see `timeline`
    must        running operations that have yet to take effect before they return
    may         running operations that can still take effect; contains `must`
    used        unknown operations that took effect

In a naive search the number of configurations is exponential in the number of unknown operations and of concurrent
writes. Seven rules keep it small in practice, and none of them loses an order. Let s be the current state; a
*completion* of a configuration is an order of operations that takes it to the end of the history.

1  Unchanged. If an operation may take effect in s and leaves s as it is, it takes effect at once: in any completion it
   can be moved to the front, since it changes nothing for the others and all that precede it are in place already. If
   it needs nothing, it becomes optional instead (in `may`, no longer in `must`): it is placed, but remains usable.
2  Buried. When y takes effect, and its result does not depend on the previous state, every running operation p
   that needs nothing, and after which y would still be possible, becomes optional: directly before y, it is never seen.
   (All of them together fit there: see `_bury`.)
3  Needed. Before the operation x that is about to return, another one, c, is ordered only for a reason. Let c be first
   in a completion, and y follow it.
   * y is possible in s, too, and leaves a fixed state: dropping c changes nothing. If c was optional, drop it; if not,
     y buries it (rule 2). Only an operation with a need of its own can be lost that way, so those are always tried.
   * y is possible in s and keeps the state: then rule 1 has taken it before.
   * y is not possible in s: c makes a state that y needs. `Moves` finds all such states, also those from which unknown
     operations lead to one that is needed, or back to s while s is needed (so c is buried). If y keeps the state and
     only must not see s, it can wait for the first operation that leaves s; so it is a reason only when it returns
     itself, or one does that comes back to s.
   * y appends: its result depends on c. As long as an append without a response must take effect, everything
     is tried, except for c that leads to OTHER: y after c then gives OTHER, as c after y would.
4  Alike. Of operations with the same effect the one that returns first is taken, of unknown ones the one called first:
   the other can do whatever that one could have done later. Values that are no longer mentioned are alike too.
5  Dominated. A configuration is dropped if a visited one, with the same position and state, had no more obligations,
   no fewer options, and had used no more unknown operations: that one can follow every completion of this one.
6  Hope. A configuration is dropped if an operation that must take effect, or one that is yet to be called, needs a
   state other than s that no remaining operation can produce.
7  Reasons. Once every move from a configuration has failed, only the reason is remembered: the obligations, lost
   options and used operations that contributed to the failure. The reason refutes every configuration with that
   position and state to which it applies, however they differ otherwise. See `Reason`.

The search expands the configuration that is furthest ahead, with a penalty of some events per unknown operation used.
It thus tries alternatives before it spends one: another order may not need it, and a later operation may.

The search does not recurse. It keeps visited configurations, so its memory grows with the number of dead ends.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

from zcluster.checker.history import Operation
from zcluster.checker.timeline import (
    ABSENT,
    APPEND,
    AT_FIRST,
    EXACTLY,
    KEEP,
    NEVER,
    NEVER_HOLDS,
    NOT,
    NOTHING,
    OTHER,
    SET,
    Configuration,
    Group,
    Path,
    State,
    Step,
    Timeline,
)
from zcluster.host.platform.clock import monotonic

_CLOCK_EVERY: Final = 64
_STUCK_KEPT: Final = 200
THRIFT: Final = 10
"""The default penalty for using an unknown operation, in events."""


class OutOfTime(Exception):
    """The search did not finish before its deadline.

    `near` says where a violation is likely, if there is one: the operation at whose return the search was furthest, and
    the first and last operation for which rule 6 dropped a configuration there.
    """

    def __init__(self, near: list[Operation]) -> None:
        super().__init__()
        self.near = near


def in_time[T](items: Iterable[T], deadline: float) -> Iterator[T]:
    """Yield the items, and raise OutOfTime at the deadline."""
    for item in items:
        if monotonic() > deadline:
            raise OutOfTime([])
        yield item


class SearchResult(NamedTuple):
    """The result of a search.

    If `linearizable`, `order` is a complete order that proves it. Otherwise `stuck` is an operation that cannot take
    effect before it returns, in any order of the operations called earlier (or, with look-ahead, one after whose return
    a later operation cannot). `order` is then one of the longest orders that lead there, and `orders` holds several of
    them.
    """

    linearizable: bool
    order: list[Operation]
    stuck: Operation | None = None
    orders: tuple[list[Operation], ...] = ()


class Search:
    """The search on one key.

    Args:
        operations: the operations on one key, in any order.
        deadline: a `time.monotonic()` value, after which the search raises OutOfTime.
        look_ahead: apply rule 6. Without it the search is slower, but stops only where it must.
    """

    def __init__(
        self, operations: Sequence[Operation], deadline: float = float("inf"), *, look_ahead: bool = True
    ) -> None:
        self._look_ahead = look_ahead
        self._deadline = deadline
        self._timeline = timeline = Timeline(operations)
        self._moves = Moves(timeline)
        self._states, self._steps, self._events = timeline.states, timeline.steps, timeline.events
        self._learned = Learned(timeline, self._moves)
        self._queue: list[tuple[int, int, Opened, Configuration, Step | None]] = []
        self._stuck: list[Configuration] = []
        self._missed: list[int] = []  # calls of operations that need a lost state, since `_stuck` last advanced
        self._thrift = THRIFT
        self._pushed = 0

    def run(self, *, from_start: bool = True, thrift: int = THRIFT, patience: int = NEVER) -> SearchResult:
        """Search from the absent key or, without `from_start`, from every state.

        Args:
            thrift: the penalty, in events, for each unknown operation used when choosing the next configuration.
            patience: raise OutOfTime after this many moves without progress; a second allows about 20,000.

        Raises:
            OutOfTime: The deadline has passed, or `patience` is used up.
        """
        self._learned = Learned(self._timeline, self._moves)
        self._queue, self._stuck, self._thrift = [], [], thrift
        self._missed.clear()
        starts = (ABSENT,) if from_start else self._timeline.first_states()
        root = Opened(Configuration(0, ABSENT, 0, 0, 0, None), None, 0, 0)
        self._push(root, [(Configuration(0, state, 0, 0, 0, None), None) for state in reversed(starts)])
        pops = last = furthest = 0
        while self._queue:
            pops += 1
            if pops - last > patience or (pops % _CLOCK_EVERY == 0 and monotonic() > self._deadline):
                missed = [self._missed[0], max(self._missed)] if self._missed else []
                near = [self._events[position][0].operation for position in (self._stuck[0].position, *missed)]
                raise OutOfTime(near)
            _, _, opened, before, step = heappop(self._queue)
            at = self._follow(opened, before, step)
            if at is not None and at.position == len(self._events):
                return SearchResult(True, self._order(at.path))
            if at is not None and at.position > furthest:
                furthest, last = at.position, pops
        self._stuck.sort(key=lambda at: (at.must.bit_count(), at.used.bit_count()))
        orders = tuple(self._order(at.path) for at in self._stuck)
        return SearchResult(False, orders[0], self._events[self._stuck[0].position][0].operation, orders)

    def _push(self, opened: Opened, moves: list[tuple[Configuration, Step | None]]) -> None:
        """Queue a configuration's moves, or fail it if it has none. Of equal priorities, the last is tried first."""
        opened.left = len(moves)
        for before, step in moves:
            self._pushed += 1
            used = before.used.bit_count() + (step is not None and step.optional)
            heappush(self._queue, (self._thrift * used - before.position, -self._pushed, opened, before, step))
        if not moves:
            opened.left = 1
            opened.fail()

    def _follow(self, opened: Opened, before: Configuration, step: Step | None) -> Configuration | None:
        """Try one move, and open the resulting configuration. Returns None if that is refuted immediately."""
        bit = step.bit if step is not None and step.optional else 0
        after = before if step is None else self._take(before, step)
        reason = None if step is None else self._lost(before.state, after)
        at = None
        if reason is not None:
            self._missed.append(self._timeline.last_exact[before.state])
        else:
            at, passed = self._advance(after)
            opened.lacks |= passed & opened.absent
            if at.position == len(self._events):
                return at
            if not self._stuck or at.position > self._stuck[0].position:
                self._stuck = [at]
                self._missed.clear()
            elif at.position == self._stuck[0].position and len(self._stuck) < _STUCK_KEPT:
                self._stuck.append(at)
            reason = self._learned.refuted(at) or self._hopeless(at)
        if reason is not None:
            opened.add(reason, bit)
            opened.fail()
        elif at is not None:
            self._open(at, opened, bit)
        return at

    def _open(self, at: Configuration, parent: Opened, bit: int) -> None:
        """Remember a configuration, and queue all its moves."""
        opened = self._learned.open(at, parent, bit)
        moves: list[tuple[Configuration, Step | None]] = [(at, move) for move in reversed(self._moves.choose(at))]
        opened.must, opened.lacks, opened.used = self._moves.must, self._moves.lacks, self._moves.used
        returning = self._events[at.position][0].bit
        if at.must & returning:
            opened.must |= returning
        else:
            moves.append((at._replace(position=at.position + 1, may=at.may & ~returning), None))
        self._push(opened, moves)

    # -- taking effect ------------------------------------------------------------------------------------------------
    def _advance(self, at: Configuration) -> tuple[Configuration, int]:
        """Advance to the next return of an operation that must or may take effect first, or to the end.

        Returns:
            Also the operations whose return was passed because they had already taken effect, and which could otherwise
            have been useful there, at their last chance.
        """
        position, state, must, may, used, path = at
        events, states, end = self._events, self._states, len(self._events)
        passed = 0
        while position < end:
            step, returns = events[position]
            bit = step.bit
            if returns:
                if may & bit:
                    break
                if step.effect == APPEND or (step.effect == SET and (step.result != state or must)):
                    passed |= bit
            elif step.effect == KEEP and step.holds(state):
                path = (path, step.number)
            else:
                may |= bit
                if step.need == NOTHING and step.after(state, states) == state:
                    path = (path, ~step.number)
                else:
                    must |= bit
            position += 1
        if position == at.position:
            return at, 0
        return self._settle(Configuration(position, state, must, may, used, path)), passed

    def _take(self, at: Configuration, step: Step) -> Configuration:
        """Let `step` take effect, and apply rules 1 and 2."""
        position, state, must, may, used, path = at
        after = step.after(state, self._states)
        if step.optional:
            used |= step.bit
        else:
            must &= ~step.bit
            may &= ~step.bit
        if step.effect == SET:
            must, path = self._bury(at, step, must, path)
        return self._settle(Configuration(position, after, must, may, used, (path, step.number)))

    def _bury(self, at: Configuration, step: Step, must: int, path: Path) -> tuple[int, Path]:
        """Apply rule 2. Operations that each fit before `step` also fit there together, in any order.

        The last of them decides. A put or delete produces the same state wherever it stands. If the last one is an
        append, then `step` needs one of these: nothing; some value, which every append produces; ABSENT or "", in which
        case all the appends are empty; or exactly s, in which case they are empty too.
        """
        for other in self._timeline.running(must, at.position):
            if other.need == NOTHING and step.holds(other.after(at.state, self._states)):
                must &= ~other.bit
                path = (path, ~other.number)
        return must, path

    def _settle(self, at: Configuration) -> Configuration:
        """Apply rule 1 to all running operations."""
        position, state, must, may, used, path = at
        timeline = self._timeline
        rest: list[Step] = []
        for step in timeline.running(must, position):
            if step.effect == KEEP and step.holds(state):
                must &= ~step.bit
                may &= ~step.bit
                path = (path, step.number)
            else:
                rest.append(step)
        needed = timeline.needed(rest)
        state = timeline.now(state, position, needed)
        for step in rest:
            if step.need == NOTHING and timeline.now(step.after(state, self._states), position, needed) == state:
                must &= ~step.bit
                path = (path, ~step.number)
        return Configuration(position, state, must, may, used, path)

    # -- giving up ----------------------------------------------------------------------------------------------------
    def _hopeless(self, at: Configuration) -> Reason | None:
        """Apply rule 6: an operation that must take effect needs a state that can no longer occur."""
        if not self._look_ahead:
            return None
        for step in self._timeline.running(at.must, at.position):
            if step.need == NEVER_HOLDS:
                return Reason(step.bit, 0, 0)
            if step.need == EXACTLY and step.argument != at.state:
                reason = self._cannot_come(step.argument, at)
                if reason is not None:
                    return reason._replace(must=step.bit)
        return None

    def _lost(self, state: State, at: Configuration) -> Reason | None:
        """Apply rule 6: an operation not yet called needs a state that was left and cannot occur again."""
        if not self._look_ahead or state == at.state or self._timeline.last_exact.get(state, -1) < at.position:
            return None
        return self._cannot_come(state, at)

    def _cannot_come(self, state: State, at: Configuration) -> Reason | None:
        """Return None if an operation that can take effect now or later may produce this state, by a quick estimate."""
        lacks = used = 0
        for step in self._timeline.makers(state):
            if step.optional:
                if not at.used & step.bit:
                    return None
                used |= step.bit
            elif step.called > at.position or (step.returned >= at.position and at.may & step.bit):
                return None
            elif step.returned < at.position:
                break  # so have all the following ones
            else:
                lacks |= step.bit
        return Reason(0, lacks, used)

    # -- the order ----------------------------------------------------------------------------------------------------
    def _order(self, path: Path) -> list[Operation]:
        """Turn a path into an order. An operation stays where it became optional, unless it took effect later."""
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


def find_order(operations: Sequence[Operation], *, deadline: float = float("inf")) -> SearchResult:
    """Search for an order of the operations of one key, which is absent at first.

    Raises:
        OutOfTime: The deadline has passed.
    """
    return Search(operations, deadline).run()


# -- which operation may take effect next -----------------------------------------------------------------------------


Kind = tuple[int, State, int, State, str, bool]
"""Operations with equal values are interchangeable here. The last field: whether the operation must take effect."""


class _Situation(NamedTuple):
    """A configuration at the return of `forced`, unpacked for the rules."""

    at: Configuration
    forced: Step
    running: list[Step]  # the steps in `may`, earliest return first
    obliged: list[Step]  # the steps in `must`
    needed: set[State]  # the states that `obliged` need
    appending: list[Step]  # appends without a response that must take effect
    another: bool  # whether any state other than the current one would help
    wanted: dict[State, int] | None  # see `_wanted`; None: every state may help


class Moves:
    """Chooses the next operations to try in a configuration (rules 3 and 4), and records why, for rule 7.

    After `choose`, these attributes hold the facts on which the choice depends:

    must    operations chosen in place of equal ones, because both must take effect and these return first
    lacks   running operations that would have been chosen if they had not already taken effect
    used    unknown operations whose group was needed but exhausted
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._states = timeline.states
        self._unknown = timeline.unknown
        self.must = self.lacks = self.used = 0

    def choose(self, at: Configuration) -> list[Step]:
        """Return the steps worth trying, the most promising first."""
        self.must = self.lacks = self.used = 0
        now, dead = self._situation(at), self._timeline.dead(at.position)
        steps: list[Step] = []
        alike: dict[Kind, Step] = {}  # -> the chosen step
        for step in (*now.running, *self._unknown_moves(now)):
            if not step.holds(at.state):
                continue
            after = self._after(step, now)
            obliged = not step.optional and step.bit & at.must > 0
            kind = (step.need, step.argument, step.effect, after, step.data, obliged)
            if step.optional and step.bit & dead:
                kind = (NOTHING, ABSENT, SET, OTHER, "", False)
            if kind in alike:
                self.must |= alike[kind].bit if obliged else 0
            elif self._useful(step, after, obliged, now):
                alike[kind] = step
                steps.append(step)
        self._find_lacks(now, alike)
        steps.sort(key=lambda step: self._order(step, now))
        return steps

    def _order(self, step: Step, now: _Situation) -> tuple[int, ...]:
        """Return a step's sort key. Operations that need exactly this state come first, since it may not recur.

        Unknown operations come last: first those that need the fewest further ones, then those from the largest groups.
        """
        if not step.optional:
            return 0, step.need == NOTHING, step is not now.forced
        after = step.after(now.at.state, self._states)
        way = 0 if now.wanted is None else now.wanted.get(after, 0)
        return 1, way, -self._unknown.group_of[step.number].left(now.at.used, now.at.position)

    def _after(self, step: Step, now: _Situation) -> State:
        return self._timeline.now(step.after(now.at.state, self._states), now.at.position, now.needed)

    def _next(self, group: Group, at: Configuration) -> Step | None:
        """Return a group's next usable operation. Without one, record its used ones in `used` and return None."""
        unused = group.next(at.used, at.position)
        if unused is None:
            self.used |= at.used & group.mask
        return unused

    def _find_lacks(self, now: _Situation, alike: dict[Kind, Step]) -> None:
        """Find running operations that have taken effect and would otherwise be chosen, now or later in a chain.

        Operations that equal a chosen one with an earlier return are excluded (rule 4).
        """
        at = now.at
        for step in self._timeline.running(self._timeline.active[at.position] & ~at.may, at.position):
            if step.effect == KEEP:
                continue
            leads = step.effect == SET and step.need != NOTHING and now.wanted is not None and step.result in now.wanted
            if step.effect == APPEND or leads or self._is_blurred(step, at, now.needed):
                self.lacks |= step.bit
            elif step.holds(at.state):
                after = self._after(step, now)
                kinds = ((step.need, step.argument, step.effect, after, step.data, must) for must in (False, True))
                earlier = any(kind in alike and alike[kind].returned < step.returned for kind in kinds)
                if not earlier and self._useful(step, after, False, now):
                    self.lacks |= step.bit

    def blurred(self, at: Configuration) -> int:
        """Return the running operations that have taken effect and could otherwise use a state that is now OTHER.

        No other operation mentions that state, so a conclusion about OTHER holds only while these are unavailable.
        """
        timeline = self._timeline
        needed = timeline.needed(timeline.running(at.must, at.position))
        absent = timeline.running(timeline.active[at.position] & ~at.may, at.position)
        return sum(step.bit for step in absent if self._is_blurred(step, at, needed))

    def _is_blurred(self, step: Step, at: Configuration, needed: set[State]) -> bool:
        """Return whether `step` changes the state and needs a particular one, which by now counts as OTHER."""
        if step.effect != SET or step.need not in (EXACTLY, AT_FIRST):
            return False
        return self._timeline.now(step.argument, at.position, needed) == OTHER

    # -- what is of use (rule 3) --------------------------------------------------------------------------------------
    def _situation(self, at: Configuration) -> _Situation:
        """Work out what the rules need to know of a configuration that stands at an operation's return."""
        timeline = self._timeline
        forced = timeline.events[at.position][0]
        running = sorted(timeline.running(at.may, at.position), key=lambda step: step.returned)
        obliged = [step for step in running if step.bit & at.must]
        appending = [step for step in running if step.effect == APPEND and (step.bit & at.must or step is forced)]
        comes_back = forced.effect != KEEP and forced.after(at.state, self._states) == at.state
        another = any(
            step.need == NOT and step.argument == at.state and (step is forced or comes_back or step.effect != KEEP)
            for step in obliged
        )
        wanted = None if another or appending else self._wanted(at, running, obliged)
        return _Situation(at, forced, running, obliged, timeline.needed(obliged), appending, another, wanted)

    def _wanted(self, at: Configuration, running: Sequence[Step], obliged: Sequence[Step]) -> dict[State, int]:
        """Map each useful state to its distance from a state that an operation in `must` needs.

        The distance counts the optional appends and unknown operations on the way. The current state is included while
        operations that need nothing must still leave it: leaving and returning now buries them, whereas later they
        would destroy it.
        """
        states, unknown = self._states, self._unknown
        wanted: dict[State, int] = {}
        work: list[State] = []

        def want(length: int, *needed: State) -> None:
            for state in needed:
                if state not in wanted:
                    wanted[state] = length
                    work.append(state)

        leaving = any(step.need == NOTHING for step in obliged)
        for step in obliged:
            holds = step.holds(at.state)
            if holds and not leaving:
                continue
            if step.need == EXACTLY:
                want(0, step.argument)
            elif step.need == AT_FIRST:
                want(0, ABSENT, step.argument)
            elif holds and step.need == NOT:
                want(0, at.state)
        appends = [step.data for step in running if step.effect == APPEND]
        for target in work:  # the list grows during the loop
            length = wanted[target] + 1
            for expected, group in unknown.swaps_to.get(target, ()):
                if self._next(group, at):
                    want(length, expected)
            if target <= OTHER:
                continue
            endings = (states.ending(target, size) for size in unknown.append_lengths)
            called = [data for data in endings if data in unknown.appends and self._next(unknown.appends[data], at)]
            for data in appends + called:
                want(length, *states.before_append(target, data))
        return wanted

    def _unknown_moves(self, now: _Situation) -> Iterator[Step]:
        """Return the unknown operations that may lead to a wanted state (any, if None), or that leave this state."""
        unknown, state = self._unknown, now.at.state
        groups: Iterable[Group | None] = unknown.groups
        if now.wanted is not None:
            groups = [
                *(unknown.writes.get(target) for target in (state, *now.wanted)),
                *(group for result, group in unknown.swaps_from.get(state, ()) if result in now.wanted),
                *(unknown.appends.get(rest) for t in now.wanted if (rest := self._states.rest(state, t)) is not None),
            ]
        for group in groups:
            step = self._next(group, now.at) if group is not None else None
            if step is not None:
                yield step

    def _useful(self, step: Step, after: State, obliged: bool, now: _Situation) -> bool:
        """Whether there is a reason to let an operation take effect now (rule 3)."""
        state = now.at.state
        if obliged and (step is now.forced or step.need != NOTHING):
            return True
        if self._buries_in_time(step, after, now):
            return True
        if step is now.forced and after == state:
            return any(other.need == NOTHING for other in now.obliged)  # its last chance to bury them
        if after == state:
            return False
        if step is now.forced:
            return after != OTHER or self._better_other(now)
        if now.wanted is not None:
            return after in now.wanted
        if now.another or after != OTHER:
            return True
        if step.effect == SET:
            return step.need != NOTHING
        # An append that leads to OTHER matters before another append only if the opposite order leads elsewhere.
        append = self._states.append
        return any(append(append(state, o.data), step.data) != OTHER for o in now.appending if o is not step)

    def _buries_in_time(self, step: Step, after: State, now: _Situation) -> bool:
        """Whether `step` must bury an operation that the next operation could not bury.

        The next operation is possible without `step`: it needs exactly this state, or appends to it.
        """
        if step.effect != SET or step.need != NOTHING or after == OTHER:
            return False
        if not any(other.need == NOTHING and other is not step for other in now.obliged):
            return False
        state = now.at.state
        guarded = [other for other in now.obliged if other.effect == SET and other.holds(state)]
        if any(other.need == AT_FIRST and other.holds(after) for other in guarded):
            return True
        if after != state:
            return False
        appends = self._unknown.appends or any(other.effect == APPEND for other in now.running)
        return bool(appends) or state in self._unknown.swaps_from or any(o.need == EXACTLY for o in guarded)

    def _better_other(self, now: _Situation) -> bool:
        """Whether OTHER may be more useful than this state and those that puts would produce instead.

        That is so only if an operation needs any state except one of these.
        """
        if self._timeline.prefixes:
            return True
        states = {now.at.state, *(step.result for step in now.obliged if step.need == NOTHING)}
        if any(self._timeline.last_exclusion.get(state, -1) >= now.at.position for state in states):
            return True
        return any(step.need == NOT and step.argument in states for step in now.obliged)


# -- what has been learned where the search failed --------------------------------------------------------------------


class Reason(NamedTuple):
    """The reason why a configuration has no completion (rule 7).

    No configuration with that position and state has a completion if all of `must` must take effect, none of `lacks`
    still can, and all of `used` are used.

    A reason combines: the returning operation, if it must take effect; the facts behind the choice of moves (`Moves`);
    the operations that had already taken effect when their return, their last chance to help, was passed; the
    operations that triggered rule 6; and the reasons of all successor configurations, as far as they concern the
    earlier state. A configuration that is still open refutes others with all of its fields.

    Soundness, at the end of a failed search: among all configurations that some reason wrongly covers, take the one
    with the shortest completion. Its first step leads to a configuration that another reason covers and that has a
    shorter completion, which is a contradiction.
    """

    must: int
    lacks: int
    used: int


class Opened:
    """A configuration with moves that have not failed yet, and the part of its reason that is known so far."""

    __slots__ = ("absent", "at", "bit", "lacks", "left", "must", "parent", "reason", "used")

    def __init__(self, at: Configuration, parent: Opened | None, bit: int, absent: int) -> None:
        self.at = at
        self.parent = parent
        self.bit = bit  # the unknown operation that led here from the parent, or 0
        self.absent = absent  # running operations that cannot take effect any more
        self.left = 0  # moves that have not failed yet
        self.must = self.lacks = self.used = 0
        self.reason = Reason(at.must, absent, at.used)

    def add(self, reason: Reason, bit: int) -> None:
        """Add the reason why a successor, reached by the unknown operation `bit`, failed."""
        self.must |= reason.must & self.at.must
        self.lacks |= reason.lacks & self.absent
        self.used |= reason.used & ~bit

    def fail(self) -> None:
        """Count a failed move. If it was the last one, this configuration fails too, and so on up to its ancestors."""
        opened = self
        opened.left -= 1
        while opened.left == 0 and opened.parent is not None:
            opened.reason = Reason(opened.must, opened.lacks, opened.used)
            opened.parent.add(opened.reason, opened.bit)
            opened = opened.parent
            opened.left -= 1


class Learned:
    """Every configuration that a search has opened, with the reason for its failure, as far as that is known.

    open --its moves fail, each for a reason--> failed, for all of these reasons; its parent may then fail too
    another configuration at that position and state, to which the reason applies --refuted--> not tried
    """

    def __init__(self, timeline: Timeline, moves: Moves) -> None:
        self._timeline = timeline
        self._moves = moves
        self._opened: dict[tuple[int, State], list[Opened]] = {}

    def open(self, at: Configuration, parent: Opened, bit: int) -> Opened:
        """Register a configuration whose moves will be tried. `bit`: as in `Opened`."""
        opened = Opened(at, parent, bit, self._timeline.active[at.position] & ~at.may)
        self._opened.setdefault((at.position, at.state), []).append(opened)
        return opened

    def refuted(self, at: Configuration) -> Reason | None:
        """Apply rules 5 and 7: return a known reason that refutes the configuration, if there is one."""
        must, may, used = at.must, at.may, at.used
        dead = self._timeline.dead(at.position)
        alive = used & ~dead
        for opened in self._opened.get((at.position, at.state), ()):
            reason = opened.reason
            if reason.must & ~must or reason.lacks & may or reason.used & ~dead & ~alive:
                continue
            count = (reason.used & dead).bit_count()
            if count <= (used & dead).bit_count():
                # Dead operations are interchangeable, so only their number counts; blame as many of those used here.
                lacks = reason.lacks | (self._moves.blurred(at) if at.state == OTHER else 0)
                return Reason(reason.must, lacks, reason.used & ~dead | _lowest(used & dead, count))
        return None


def _lowest(mask: int, count: int) -> int:
    """Return the given number of lowest set bits."""
    rest = mask
    for _ in range(count):
        rest &= rest - 1
    return mask & ~rest
