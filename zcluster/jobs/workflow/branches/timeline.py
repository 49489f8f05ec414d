"""The tasks, events and timers of one run's body. `Turns` chooses the body's next event.

A timeline is passive until the job's first step or wait, so a job that is no workflow runs as on any loop. Its methods
belong to the loop's thread unless they say otherwise.
"""

from __future__ import annotations

import asyncio
import heapq
import inspect
import itertools
import threading
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from zcluster.jobs.workflow.branches import origin
from zcluster.jobs.workflow.branches.events import Event, State
from zcluster.jobs.workflow.branches.history import NO_TIMER, Begun, Deadline, History, Reached
from zcluster.jobs.workflow.branches.listening import Listeners
from zcluster.jobs.workflow.branches.pauses import Pauses
from zcluster.jobs.workflow.branches.timers import Timer, Timers
from zcluster.jobs.workflow.deadlines import Span, is_awaited, place_of
from zcluster.jobs.workflow.journal import enclosing_step
from zcluster.jobs.workflow.run_state import RunState

if TYPE_CHECKING:
    from zcluster.jobs.workflow.branches.turns import Turns

_Heap = list[tuple[float, int, Event]]
_order: Final = itertools.count()


class Timeline:
    """The state of one run's body.

    Attributes:
        turns: None while the timeline is passive.
        branches: each unfinished task of the body, other than the main one -> the task that has created it.
        durable_tasks: those that have made a step or a wait. The others may belong to a library, and outlast the run.
        new_tasks: those that were created in this turn, perhaps in another order than in earlier runs.
        held: the events in the state HELD.
        listeners: the events that wait for a message or a child.
        inserted: the steps that a deploy has added; see `is_inserted`.
        unawaited: the coroutines of steps and sleeps that have been handed out.
        dropped: a call for each sleep that the body has discarded, which makes up for the wait.
        kept: task -> the same for the sleeps that it has called since it last created a task, which might await them.
        threads: the number of the body's calls that are in progress on other threads.
        has_scheduled: a callback of the body has been scheduled since `Turns` last looked.
        is_timing_out: the run is ending, but the current turn is a timer's, whose cancellation may reach a step.
        is_finishing: the job's function has ended, so no further step begins.
        has_untimed_waits: each run gives the timers their whole delay, and none ends a sleep; see `origin`.
        caught_up: is set once no stored event is left that could cancel a step.
        active_at: when a step or sleep last began or ended.
    """

    history: History
    listeners: Listeners
    pauses: Pauses
    unawaited: WeakSet[Any]
    caught_up: threading.Event
    turns: Turns | None = None
    threads = 0
    has_scheduled = False
    is_timing_out = False
    is_finishing = False
    is_closed = False
    has_branched = False
    has_untimed_waits = False
    _reached = 0
    _was_alone = True
    active_at = 0.0

    def __init__(self, journal: RunState, main: asyncio.Task[Any], make_turns: Callable[[Timeline], Turns]) -> None:
        self.journal = journal
        self.main = main
        self.loop = main.get_loop()
        self.timers = Timers(self.loop, self._on_timer_due)
        self.branches: dict[asyncio.Task[Any], asyncio.Task[Any] | None] = {}
        self.durable_tasks: set[asyncio.Task[Any] | None] = set()
        self.new_tasks: set[asyncio.Task[Any]] = set()
        self.events: dict[str, Event] = {}
        self.held: dict[str, Event] = {}
        self.inserted: dict[str, Event] = {}
        self.dropped: list[Callable[[], None]] = []
        self.kept: dict[asyncio.Task[Any] | None, list[Callable[[], None]]] = {}
        self._ended: _Heap = []
        self._sleeps: _Heap = []
        self._make_turns = make_turns
        self._thread = threading.get_ident()
        self._activation = threading.Lock()

    def is_in_body(self) -> bool:
        """Return whether the caller is a task of the body. Any thread may ask."""
        return threading.get_ident() == self._thread and not enclosing_step.get() and not self.is_closed

    def enter(self) -> None:
        """Note that the job calls a step or a wait, on any thread."""
        with self._activation:
            if self.turns is None:
                self.history = History(self.journal)
                self.listeners = Listeners(self.journal, self.loop)
                self._prepare_timers()
                self.unawaited = WeakSet()
                self.caught_up = threading.Event()
                if self.is_closed or not (self.journal.steps or self.journal.outcomes):
                    self.caught_up.set()
                self.turns = self._make_turns(self)
        if self.is_in_body():
            self.durable_tasks.add(asyncio.current_task())
            self.note_activity()
            self.wait_for_dropped()

    def _prepare_timers(self) -> None:
        """Find out what the suspension before this run means for the timers."""
        journal, wait = self.journal, self.journal.record.wait
        self.has_untimed_waits = origin.has_untimed_waits(journal, self.is_in_body() and bool(self.timers.pending))
        if self.has_untimed_waits:
            self.history.deadlines.clear()  # release 0.6.0 may have stored some
        if not self.history.deadlines:
            return
        self.pauses = Pauses(journal)
        if wait is not None and not is_awaited(journal, wait):
            self.pauses.store_latest(self.history.left_at.get(place_of(wait)), has_listened=self.history.has_listened())
        elif wait is not None and wait.expired:
            self._reached = wait.until

    def wait_for_dropped(self) -> None:
        while self.dropped:
            self.dropped.pop(0)()

    def wait_for_kept(self) -> None:
        """Before an effect of the current task, wait for the sleeps that it has neither awaited nor passed on."""
        for make_up in self.kept.pop(asyncio.current_task(), ()):
            make_up()

    def note_call(self, name: str) -> None:
        """Note how far the body has come, so that a step which a deploy inserts before this call is recognized."""
        history = self.history
        if not history.position or history.upcoming() is not None:
            return
        is_alone = self.is_alone()
        if not history.last_call:
            history.add(Reached(name), can_wait=is_alone and self._was_alone)
        elif history.last_call == name or is_alone:
            history.last_call = ""
        self._was_alone = is_alone

    def begin_turn(self) -> None:
        """Pass an entry of the history."""
        self.history.position += 1
        self.timers.turn = self.history.position
        self.new_tasks.clear()
        self._was_alone = False

    def note_activity(self) -> None:
        self.timers.polls.clear()
        self.active_at = self.loop.time()

    def wake(self) -> None:
        """Have `Turns` look at the timeline. Any thread may call this."""
        if self.turns is None or self.is_closed:
            return
        if threading.get_ident() == self._thread:
            self.turns.schedule()
        else:
            self.loop.call_soon_threadsafe(self.turns.schedule, context=Context())

    def note_ending(self) -> None:
        """Note that the run's ending is being raised, on any thread."""
        self.is_timing_out = False
        self.wake()

    def close(self) -> None:
        """Let everything pass from now on, and store no more history."""
        self.is_closed = True
        self.timers.on_due = None
        if self.turns is None:
            self.journal.timeline = None  # a job that is no workflow leaves no cycle for the garbage collector
            return
        self.caught_up.set()
        for timer in list(self.timers.due.values()):
            self.timers.fire(timer)
        for event in list(self.events.values()):
            self.abort(event)

    # -- tasks and timers ---------------------------------------------------------------------------------------------
    def add_branch(self, task: asyncio.Task[Any]) -> None:
        self.has_branched = True
        self.new_tasks.add(task)
        self.branches[task] = asyncio.current_task(self.loop)
        self.kept.pop(self.branches[task], None)
        task.add_done_callback(self._on_branch_done)

    def _on_branch_done(self, task: asyncio.Task[Any]) -> None:
        del self.branches[task]
        self.kept.pop(task, None)
        self.new_tasks.discard(task)
        self.durable_tasks.discard(task)
        if self.journal.ending is not None and not task.cancelled():
            task.exception()  # asyncio would log "Task exception was never retrieved"
        self.wake()

    def _on_timer_due(self, timer: Timer) -> None:
        is_alone = not (self.branches or self.events or self.threads or timer.stored_deadline)
        if self.turns is None or (is_alone and len(self.timers.pending) == 1):
            self.timers.fire(timer)
        else:
            self.wake()

    def is_alone(self) -> bool:
        """Return whether nothing can happen in the body while its main task waits."""
        return self.is_only_task() and not self._is_being_cancelled()

    def is_only_task(self) -> bool:
        """Return whether the main task has no branch, event or timer beside it."""
        return not (self._has_branches() or self.timers.pending)

    def _is_being_cancelled(self) -> bool:
        """Return whether the main task cleans up after a timeout. AnyIO then cancels each further await, too."""
        return self.main.cancelling() > 0 and not self.has_untimed_waits

    def _has_branches(self) -> bool:
        is_in_branch = asyncio.current_task() is not self.main  # an eager task runs before it is listed
        return bool(is_in_branch or self.branches or self.events or self.threads)

    def is_inserted(self, event_name: str) -> bool:
        """Return whether an event turns up in the middle of a history that does not know it."""
        if event_name in self.history.begun:
            return False
        if self.history.upcoming() is not None:
            return True
        return bool(self.history.last_call) and asyncio.current_task() not in self.new_tasks

    def has_timeouts(self) -> bool:
        """Return whether asyncio or AnyIO has a timer for the body, as opposed to a client. Any thread may ask."""
        return any(timer.is_timeout for timer in list(self.timers.pending.values()))

    def is_under_timeout(self) -> bool:
        """Return whether the caller's task, or one that has led to it, has a timeout. For a thread, any task counts."""
        tasks = {timer.task for timer in list(self.timers.pending.values()) if timer.is_timeout and not timer.is_sleep}
        if threading.get_ident() != self._thread:
            return bool(tasks)
        return not tasks.isdisjoint(self._lineage(asyncio.current_task()))

    def has_other_branches(self) -> bool:
        """Return whether a step or a wait of the body goes on beside the caller's, or a task is about to begin."""
        if threading.get_ident() != self._thread:
            return bool(self.events)
        me = asyncio.current_task()
        ancestors = set(self._lineage(me))
        others = self.new_tasks | self.durable_tasks | {event.task for event in self.events.values()}
        return bool(others - ancestors)

    def has_busy_branches(self) -> bool:
        """Return whether a task that is not cancelled waits for a step, a sleep or a child."""
        busy = (event.task for event in self.events.values() if not event.name.startswith("receive "))
        return any(task is not None and not task.cancelling() for task in busy)

    def fire_timeout(self, delay: float) -> bool:
        """End the timeout around the current task whose delay is nearest to this. Return whether there is any."""
        tasks = set(self._lineage(asyncio.current_task()))
        timers = [timer for timer in self.timers.pending.values() if timer.task in tasks and not timer.is_sleep]
        if not timers:
            return False
        self.timers.make_due(min(timers, key=lambda timer: abs(timer.delay - delay)))
        return True

    def has_company(self) -> bool:
        """Return whether ending the run now would hold up a branch or a timeout, or one that is about to begin."""
        if self._has_branches() or self.has_timeouts():
            return True
        return any(inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED for coroutine in self.unawaited)

    # -- events -------------------------------------------------------------------------------------------------------
    def add(self, event: Event) -> None:
        """Note that the current task begins to wait for a step or a sleep."""
        event.task = asyncio.current_task()
        self.durable_tasks.add(event.task)
        self.events[event.name] = event
        if event.state is State.HELD:
            self.held[event.name] = event
        elif event.state is State.SLEEPING:
            heapq.heappush(self._sleeps, (event.when, next(_order), event))
        if not event.is_folded and event.name not in self.history.begun:
            if self.is_inserted(event.name):
                self.inserted[event.name] = event
            else:
                self.history.add(Begun(event.name), can_wait=True)
        self.note_activity()
        self.wake()

    def end(self, event: Event, at: int) -> None:
        """Put an event in line for its turn. `at` is the time at which it has happened."""
        event.state = State.ENDED
        self.held.pop(event.name, None)
        heapq.heappush(self._ended, (at, next(_order), event))
        self.wake()

    def first_ended(self) -> Event | None:
        return self._first(self._ended)

    def first_sleep(self) -> Event | None:
        return self._first(self._sleeps)

    def _first(self, heap: _Heap) -> Event | None:
        while heap:
            event = heap[0][2]
            if self.events.get(event.name) is event:
                return event
            heapq.heappop(heap)
        return None

    def start(self, event: Event) -> None:
        del self.held[event.name]
        event.state = State.RUNNING
        event.open()

    def remove(self, event: Event) -> None:
        for table in (self.events, self.held, self.inserted):
            table.pop(event.name, None)
        if self.listeners:
            self.listeners.remove(event)
        self.note_activity()
        self.wake()

    def abort(self, event: Event) -> None:
        """Let an event's task go on without it, because the run is over."""
        event.is_cancelled = True
        self.remove(event)
        event.open()

    # -- waits that block the whole body ------------------------------------------------------------------------------
    def reach(self, place: str) -> None:
        """Note a point at which an earlier run may have been suspended."""
        if deadlines := self.history.deadlines.pop(place, None):
            for timer in self.timers.restore(deadlines):
                self.timers.resume(timer, self.pauses, self._reached)

    def reach_blocking_wait(self, place: str) -> None:
        """Note a wait that no timer can end, on any thread."""
        if threading.get_ident() != self._thread or self.is_closed:
            return
        if self.is_in_body():
            self.reach(place)
        restored = [timer for timer in self.timers.pending.values() if timer.restored is not None]
        if restored and self.pauses.spans:
            self._count_in_other_branches(restored)

    def _count_in_other_branches(self, timers: list[Timer]) -> None:
        """Let the timers of other branches count while their own sleeps and steps go on, which they can still end."""
        blocked = set(self._lineage(asyncio.current_task()))
        spans: dict[asyncio.Task[Any] | None, set[Span]] = {}
        for event in self.events.values():
            kind, _, name = event.name.partition(" ")
            span = self.pauses.sleeps.get(name) if kind == "sleep" else event.span
            for task in self._lineage(event.task):
                is_unblocked = task not in blocked or (task is event.task and task is not asyncio.current_task())
                if span is not None and is_unblocked:
                    spans.setdefault(task, set()).add(span)
        for timer in timers:
            if added := spans.get(timer.task, set()) - timer.counted:
                timer.counted |= added
                self.timers.resume(timer, self.pauses, self._reached)

    def _lineage(self, task: asyncio.Task[Any] | None) -> Iterator[asyncio.Task[Any]]:
        """Yield a task, the task that has created it, and so on."""
        while task is not None:
            yield task
            task = self.branches.get(task)

    def refuse_late_wait(self) -> None:
        """Keep a branch that has outlived the job's function from suspending the job."""
        if self.is_finishing and (threading.get_ident() != self._thread or asyncio.current_task() in self.branches):
            raise asyncio.CancelledError

    def begin_blocking_wait(self, place: str) -> None:
        """Like `leave`, for a wait that no timer can end. Any thread may call this."""
        has_timers = bool(self.timers.pending) and not self.has_untimed_waits and not self.is_closed
        if has_timers and self.journal.in_flight and place not in self.history.left_at:
            self.history.add(Deadline(NO_TIMER, place, 0, 0))  # the pause begins now, and not when the steps end
        if self.is_in_body():
            self.leave(place)
        else:
            self.history.flush()

    def leave(self, place: str) -> None:
        """Store what the next run needs, before this one is suspended."""
        if not self.has_untimed_waits:
            self.timers.save(self.history, place)
        self.history.flush()
