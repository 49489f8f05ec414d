"""The timers of a workflow's body: those of `wait_for`, `timeout`, `wait`, `asyncio.sleep` and the like.

A timer is named after the turn in which it was set, its kind and its delay. Its task is no part of the name,
because `as_completed` creates its tasks in an arbitrary order.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from typing import Any, Final

from zcluster.base.types import SECOND
from zcluster.jobs.workflow.branches.history import Deadline, Entry, History, StoredDeadline
from zcluster.jobs.workflow.branches.pauses import Pauses
from zcluster.jobs.workflow.deadlines import Span

TOGETHER_S: Final = 0.05
"""Timers with one name fire together if their deadlines are this close."""
POLLS_MAX: Final = 10
"""A task whose timers have fired this often, while no step or sleep began or ended, no longer wakes the workflow."""
DELAY_MAX_S: Final = 100 * 365 * 86_400.0


def package_of(callback: object) -> str:
    return str(getattr(callback, "__module__", "")).partition(".")[0]


def time_of_day(loop: asyncio.AbstractEventLoop, when: float) -> int:
    return time.time_ns() + round(min(when - loop.time(), DELAY_MAX_S) * SECOND)


def loop_time(loop: asyncio.AbstractEventLoop, at: int) -> float:
    return (at - time.time_ns()) / SECOND + loop.time()


class Timer(asyncio.TimerHandle):
    """The handle that the body gets. The loop only sees `alarm`, which reports that the timer is due.

    Attributes:
        stored_deadline: the time of day at which it is due, once the history has it.
        restored: what an earlier run has stored, before any pause.
        counted: the sleeps and steps during which it counts in spite of a pause.
    """

    def __init__(
        self, timers: Timers, when: float, callback: Callable[..., object], args: tuple[Any, ...], context: Context
    ) -> None:
        super().__init__(when, callback, args, timers.loop, context)
        self._timers = timers
        self.callback, self.args, self.context = callback, args, context
        self.task = asyncio.current_task()
        self.turn = timers.turn
        self.number = timers.count
        self.deadline = when
        self.delay = 0.0
        self.polls = 0
        self.stored_deadline = 0
        self.restored: StoredDeadline | None = None
        self.counted: set[Span] = set()
        self.alarm: asyncio.Handle | None = None

    @property
    def is_sleep(self) -> bool:
        return getattr(self.callback, "__module__", "") == "asyncio.futures"

    @property
    def is_timeout(self) -> bool:
        """Whether asyncio or AnyIO has set it, as opposed to a client."""
        return package_of(self.callback) in ("asyncio", "anyio")

    @property
    def name(self) -> str:
        kind = "sleep" if self.is_sleep else package_of(self.callback)  # the callback itself differs between Pythons
        return f"timer {self.turn} {kind} {self.delay:.4f}"

    def cancel(self) -> None:
        self._timers.withdraw(self)
        super().cancel()

    def call(self) -> None:
        if self.cancelled():
            return
        scope = getattr(self.callback, "__self__", None)
        if package_of(self.callback) == "anyio" and scope is not None and hasattr(scope, "deadline"):
            # A cancel scope checks the clock, and would ignore a timer that a replay fires early.
            scope.deadline = min(scope.deadline, self._timers.loop.time())
        else:
            self.callback(*self.args)


class Timers:
    """The pending timers of one body, in the order of their creation.

    Attributes:
        pending, due: by `id`, because handles compare by their values.
        on_due: decides when a timer that is due fires. Without it, timers fire at once.
        count: the number of timers that the body has set.
        turn: the position in the history after the latest event.
        polls: task -> its timers that have fired since a step or sleep began or ended.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_due: Callable[[Timer], None]) -> None:
        self.loop = loop
        self.pending: dict[int, Timer] = {}
        self.due: dict[int, Timer] = {}
        self.count = 0
        self.turn = 0
        self.polls: dict[object, int] = {}
        self.on_due: Callable[[Timer], None] | None = on_due

    def add(
        self, when: float, delay: float, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> Timer:
        timer = Timer(self, when, callback, args, copy_context() if context is None else context)
        self.count += 1
        timer.delay = delay
        timer.polls = self.polls.get(timer.task, 0)
        self.pending[id(timer)] = timer
        timer.alarm = self.loop.call_at(when, self._ring, timer)
        return timer

    def _ring(self, timer: Timer) -> None:
        self.due[id(timer)] = timer
        (self.on_due or self.fire)(timer)

    def make_due(self, timer: Timer) -> None:
        timer.deadline = min(timer.deadline, self.loop.time())
        self.due[id(timer)] = timer

    def remove(self, timer: Timer) -> None:
        self.pending.pop(id(timer), None)
        self.due.pop(id(timer), None)
        if timer.alarm is not None:
            timer.alarm.cancel()

    def withdraw(self, timer: Timer) -> None:
        """Remove a cancelled timer. Those that are due may have waited to fire together with it."""
        self.remove(timer)
        if self.due:
            first = next(iter(self.due.values()))
            if first.alarm is not None:
                first.alarm.cancel()
            first.alarm = self.loop.call_at(self.loop.time(), self._ring, first)

    def fire(self, timer: Timer) -> None:
        self.remove(timer)
        self.loop.call_soon(timer.call, context=timer.context)

    def next_due(self) -> list[Timer]:
        """Return the timers that fire next, once all of them are due."""
        if not self.due:
            return []
        first = min(self.due.values(), key=lambda timer: timer.deadline)
        near = (timer for timer in self.pending.values() if timer.deadline <= first.deadline + TOGETHER_S)
        group = [timer for timer in near if timer.turn == first.turn and timer.name == first.name]
        return group if all(id(timer) in self.due for timer in group) else []

    def matching(self, entry: Entry) -> list[Timer]:
        return [timer for timer in self.pending.values() if timer.name == entry.name][: entry.timers]

    def nearest(self, entry: Entry) -> list[Timer]:
        """Like `matching`, for a delay that the body computes from the clock, or that a deploy has changed."""
        kind, _, delay = entry.name.rpartition(" ")
        similar = [timer for timer in self.pending.values() if timer.name.rpartition(" ")[0] == kind]
        return sorted(similar, key=lambda timer: abs(timer.delay - float(delay)))[: entry.timers]

    def waking(self) -> list[Timer]:
        """Return the timers for which a suspended workflow has to wake."""
        return [timer for timer in self.pending.values() if min(timer.polls, self.polls.get(timer.task, 0)) < POLLS_MAX]

    # -- across a suspension ------------------------------------------------------------------------------------------
    def _numbered(self) -> Iterator[tuple[Timer, int]]:
        counts: Counter[str] = Counter()
        for timer in list(self.pending.values()):
            yield timer, counts[timer.name]
            counts[timer.name] += 1

    @contextmanager
    def setting_aside(self, first_number: int, task: asyncio.Task[Any] | None) -> Iterator[None]:
        """Keep a task's latest timers from counting through a suspension in the block."""
        latest = [timer for timer in self.pending.values() if timer.task is task and timer.number >= first_number]
        aside = {id(timer): self.pending.pop(id(timer)) for timer in latest}
        try:
            yield
        finally:
            self.pending |= aside

    def save(self, history: History, place: str) -> None:
        """Add the deadlines that no earlier suspension has stored."""
        for timer, number in self._numbered():
            if not timer.stored_deadline:
                timer.stored_deadline = time_of_day(self.loop, timer.deadline)
                history.add(Deadline(timer.name, place, number, timer.stored_deadline))

    def restore(self, deadlines: dict[tuple[str, int], StoredDeadline]) -> list[Timer]:
        """Give the timers the deadlines that were stored at this place, and return those timers.

        A delay may differ slightly between runs, because AnyIO reads the clock again before it sets its timer.
        """
        found = {id(timer): deadlines.pop((timer.name, number), None) for timer, number in self._numbered()}
        restored = []
        for timer in self.pending.values():
            stored = found[id(timer)]
            if stored is None and timer.restored is None:
                similar = (key for key in deadlines if _is_similar(key[0], timer))
                stored = deadlines.pop(next(similar, ("", 0)), None)
            if stored is not None:
                timer.restored = stored
                restored.append(timer)
        return restored

    def resume(self, timer: Timer, pauses: Pauses, reached: int) -> None:
        """Set a restored timer to its deadline after the pauses. It is due if that is the time `reached` or earlier."""
        assert timer.restored is not None and timer.alarm is not None
        if reached > time.time_ns():  # a test has skipped the wait, also for timers that fire together with this one
            reached += round(TOGETHER_S * SECOND)
        delay = round(max(0, min(timer.delay, DELAY_MAX_S)) * SECOND)
        timer.stored_deadline = pauses.postpone(timer.restored, delay, timer.counted, is_timeout=timer.is_timeout)
        timer.deadline = loop_time(self.loop, timer.stored_deadline)
        timer.alarm.cancel()
        timer.alarm = self.loop.call_at(timer.deadline, self._ring, timer)
        if timer.stored_deadline <= max(reached, time.time_ns()):
            self.due[id(timer)] = timer


def _is_similar(name: str, timer: Timer) -> bool:
    kind, _, delay = name.rpartition(" ")
    return kind == timer.name.rpartition(" ")[0] and abs(float(delay) - timer.delay) < TOGETHER_S
