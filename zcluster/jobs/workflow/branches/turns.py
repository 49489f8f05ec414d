"""Giving the body of a workflow one event at a time.

Whenever the body has nothing left to do, the first of these applies:

    the run is ending             let the steps in flight finish, and unwind everything else
    the history has an entry      replay it. If the body does not come to it, as after a deploy, skip it
    a step has ended              deliver it; so no timeout overtakes a step that has had its effect
    a message or result has come  deliver it; see `listening`
    a timer is beside a sleep     suspend the run, if the workflow began on release 0.5.0; see `origin`
    a timer or a sleep is due     deliver it
    steps are held                start them
    only waits are left           suspend the run
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Final, NoReturn

from msgspec.structs import replace

from zcluster.errors import Conflict
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.workflow.branches.events import Event, State
from zcluster.jobs.workflow.branches.history import Entry
from zcluster.jobs.workflow.branches.timers import Timer
from zcluster.jobs.workflow.journal import ENDINGS, LOGGER, Halt, Unfit
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.successes import success_of

if TYPE_CHECKING:
    from zcluster.jobs.workflow.branches.timeline import Timeline

SPINS_MAX: Final = 200
"""The rounds of the loop after which a body that never rests gets its next event anyway."""
PATIENCE_S: Final = 2.0
"""How long a task may await something that the timeline cannot see, before the others go on without it."""
GLANCE_S: Final = 0.05
"""Replaces PATIENCE_S if each task is known to wait for an event or has branches, and after GAPS_MAX gaps."""
GAPS_MAX: Final = 5
EXPLAIN_AFTER_S: Final = 60.0
FAILURE_PATIENCE_S: Final = 10.0
"""How long a function that has raised waits for the steps of its other branches, which a retry would repeat."""


def refuse_uncancelled(journal: RunState, event_name: str) -> NoReturn:
    """Fail the job for a step that an earlier run has cancelled, and this one does not."""
    journal.fallbacks.forget(event_name)
    step = event_name.split(" ", 2)[2]
    message = (
        f"an earlier run of job {journal.id!r} has cancelled the step {step!r}, but this run waits for it. Either the "
        "code has changed, or it depends on something outside its steps. A retry of the job runs that step again"
    )
    if (success := success_of(journal, step)) and success.cancelled_after is not None:
        message = f"the result of the step {step!r} belongs to a later call of that name; give this call another name"
    journal.end(Unfit(Conflict(message)))


class Turns:
    """Drives one active timeline."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._journal = timeline.journal
        self._history = timeline.history
        self._timers = timeline.timers
        self._loop = timeline.loop
        self._context = Context()
        self._is_scheduled = False
        self._alarm: asyncio.Handle | None = None
        self._alarm_at = math.inf
        self._turn_at = 0.0
        self._gaps = 0
        self._skipped: list[str] = []
        self._has_explained = False
        self._is_in_gap = False
        self._has_cancelled_main = False
        self._finished: asyncio.Future[None] | None = None
        self._steps_until = math.inf

    def schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._turn_when_idle, 0, context=self._context)

    def _turn_when_idle(self, spins: int) -> None:
        """Take a turn, after a whole round of the loop in which the body has scheduled nothing."""
        timeline = self._timeline
        if timeline.is_closed:
            return
        if timeline.has_scheduled and spins < SPINS_MAX and not timeline.dropped:
            timeline.has_scheduled = False
            self._loop.call_soon(self._turn_when_idle, spins + 1, context=self._context)
            return
        self._is_scheduled = timeline.is_timing_out = False
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm_at = math.inf
        with suppress(*ENDINGS):
            try:
                self._take_turn()
            except Exception as error:  # from the store; in a callback it would leave the body waiting for ever
                self._journal.end(Halt(error))
        if self._alarm_at < math.inf:
            self._alarm = self._loop.call_at(self._alarm_at, self.schedule, context=self._context)

    def _has_come(self, when: float) -> bool:
        """Return whether a time has come. If not, look again then."""
        if when <= self._loop.time() + 1e-6:
            return True
        self._alarm_at = min(self._alarm_at, when)
        return False

    def _has_rested(self, seconds: float) -> bool:
        return self._has_come(self._timeline.active_at + seconds)

    def _take_turn(self) -> None:
        timeline = self._timeline
        if timeline.dropped:
            self.schedule()
            timeline.wait_for_dropped()
        elif self._journal.ending is not None or self._finished is not None:
            self._wind_down()
        elif timeline.inserted:
            self._serve_inserted()
        else:
            if timeline.events:
                timeline.reach(self._place())
            if entry := self._history.upcoming():
                self._replay(entry)
            else:
                self._go_on()

    def _place(self) -> str:
        return f"turn {self._history.position}"

    # -- delivering ---------------------------------------------------------------------------------------------------
    def _pass_entry(self) -> None:
        self._timeline.begin_turn()
        self._turn_at = self._loop.time()
        self._is_in_gap = False

    def _deliver(self, event: Event) -> None:
        self._timeline.remove(event)
        event.open()

    def _fire(self, group: list[Timer]) -> None:
        for timer in group:
            self._timers.polls[timer.task] = self._timers.polls.get(timer.task, 0) + 1
            self._timers.fire(timer)
            self.schedule()

    def _fire_unrecorded(self, since_turn: int) -> None:
        """Serve the timers of code that the history does not describe. A restored timer must wait for its entry."""
        due = self._timers.due.values()
        self._fire([timer for timer in due if timer.turn >= since_turn and not timer.stored_deadline])

    # -- replaying ----------------------------------------------------------------------------------------------------
    def _serve_inserted(self) -> None:
        """Finish the steps that a deploy has added, so that their branches come to the entries that follow."""
        for event in list(self._timeline.inserted.values()):
            if event.is_ready():
                self._deliver(event)
                return
            if event.state is State.HELD:
                self._timeline.start(event)
            elif event.state is State.CUT and not self._timers.waking() and self._has_rested(PATIENCE_S):
                refuse_uncancelled(self._journal, event.name)
        self._fire_unrecorded(self._timers.turn)

    def _replay(self, entry: Entry) -> None:
        event = self._timeline.events.get(entry.name)
        if late := self._late_event():
            self._skipped.remove(late.name)
            self._deliver(late)
        elif entry.timers and (group := self._timers.matching(entry)):
            self._pass_entry()
            self._fire(group)
        elif event is None or event.state is State.CUT:
            self._bridge_gap(entry)
        elif event.state is State.HELD:  # its result was not kept, as after a rollback
            self._timeline.start(event)
        elif event.is_ready() or event.state is State.SLEEPING:
            event.is_cancelled = entry.is_cancelled
            self._pass_entry()
            self._deliver(event)

    def _late_event(self) -> Event | None:
        """Return a step that has ended after its entry was skipped. If it waited, a timeout might overtake it."""
        events = map(self._timeline.events.get, self._skipped)
        return next((event for event in events if event is not None and event.is_ready()), None)

    def _bridge_gap(self, entry: Entry) -> None:
        """Deal with an entry for which the body does not wait, at least not yet."""
        timeline = self._timeline
        if not timeline.events and not timeline.threads:
            self._fire_unrecorded(0)
            return
        group = self._timers.nearest(entry) if entry.timers else []
        has_slept = bool(group) and all(timer.is_sleep and id(timer) in self._timers.due for timer in group)
        if not self._is_in_gap and not has_slept:  # a sleep with jitter has another delay in each run
            patience = PATIENCE_S if self._gaps < GAPS_MAX else GLANCE_S
            if not self._has_come(max(self._turn_at, timeline.active_at) + patience):
                return
            self._gaps += 1
        if group:
            self._pass_entry()
            self._fire(group)
            return
        if not self._is_in_gap and self._gaps <= GAPS_MAX:
            LOGGER.warning(
                "job %s does not come to the event %r of an earlier run, and goes on without it. Unless a deploy has "
                "removed it, the branches may now take another path; await only steps and sleeps in them",
                self._journal.id,
                entry.name,
            )
        if not entry.timers:
            self._skipped.append(entry.name)
        self._pass_entry()
        self._is_in_gap = True
        self.schedule()

    # -- new events ---------------------------------------------------------------------------------------------------
    def _go_on(self) -> None:
        timeline = self._timeline
        if ended := timeline.first_ended():
            if ended.is_ready():
                self._record(ended)
            return
        sleep = timeline.first_sleep()
        timers = self._timers.next_due()
        if arrived := self._first_arrived(is_last_chance=bool(timers) or bool(sleep and self._has_come(sleep.when))):
            self._record(arrived)
        elif sleep and timeline.has_untimed_waits and self._timers.pending:
            self._sleep_past_timers(sleep)
        elif sleep and self._has_come(sleep.when) and not (timers and timers[0].deadline < sleep.when):
            self._record(sleep)
        elif timers:
            self._history.add(Entry(timers[0].name, timers=len(timers)))
            self._pass_entry()
            self._fire(timers)
        elif not self._timers.due:
            timeline.caught_up.set()
            for event in list(timeline.held.values()):
                timeline.start(event)
            if not self._has_steps_in_flight() and not timeline.threads:
                self._rest(sleep)

    def _first_arrived(self, *, is_last_chance: bool) -> Event | None:
        """Return an event for which something has arrived. `is_last_chance`: a timer or a sleep is about to end."""
        listeners = self._timeline.listeners
        if not listeners:
            return None
        if arrived := listeners.first_arrived():
            return arrived
        if is_last_chance or self._has_come(listeners.look_at):
            listeners.look()
            self._has_come(listeners.look_at)
        return listeners.first_arrived()

    def _sleep_past_timers(self, sleep: Event) -> None:
        """Suspend the run before a timer can end a sleep. The next run sets the timers anew."""
        if sleep.is_served or self._has_come(sleep.when):
            self._record(sleep)
            return
        if self._timeline.has_timeouts():
            LOGGER.warning(
                "job %s began on release 0.5.0 or earlier, so no timeout ends its %s, and other branches wait for it. "
                "A job that begins now can time out there",
                self._journal.id,
                sleep.name,
            )
        assert sleep.wait is not None
        self._timeline.leave(self._place())
        self._journal.suspend(sleep.wait)

    def _record(self, event: Event) -> None:
        is_late = event.name in self._history.by_name  # its entry was skipped
        if not is_late and not (event.is_folded and event.state is State.SLEEPING):
            self._history.add(Entry(event.name, event.is_cancelled))
            self._pass_entry()
        self._deliver(event)

    def _has_steps_in_flight(self) -> bool:
        if self._journal.in_flight:
            return True
        return any(event.state in (State.RUNNING, State.ENDED) for event in self._timeline.events.values())

    def _rest(self, sleep: Event | None) -> None:
        """With no step in flight, suspend the run until its first sleep or timer is due."""
        timeline = self._timeline
        if timeline.listeners.unmute():
            self.schedule()
            return
        timer = min(self._timers.waking(), key=lambda timer: timer.deadline, default=None)
        if sleep is None or sleep.wait is None:
            if timeline.events and timer is None and self._has_rested(FAILURE_PATIENCE_S):
                refuse_uncancelled(self._journal, next(iter(timeline.events)))
            return
        if timer is not None and timer.deadline >= sleep.when:
            timer = None
        if sleep.is_served and timer is None:
            self._record(sleep)
            return
        accounted = {event.task for event in timeline.events.values()} | set(timeline.branches.values())
        if not self._has_rested(GLANCE_S if timeline.branches.keys() <= accounted else PATIENCE_S):
            return
        timeline.leave(self._place())
        wait = replace(sleep.wait, backoff=min(self._journal.backoffs.values(), default=None))
        if timer is not None:
            wait = replace(wait, until=timer.stored_deadline, deadline=wait.until or NEVER)
        self._journal.suspend(timeline.listeners.waking(wait))

    # -- ending -------------------------------------------------------------------------------------------------------
    async def finish(self, has_failed: bool) -> None:
        """Wind down the branches that are left when the job's function has ended."""
        timeline = self._timeline
        timeline.durable_tasks.discard(timeline.main)
        if self._has_cancelled_main:
            timeline.main.uncancel()
        with suppress(*ENDINGS):
            timeline.wait_for_dropped()
            if not has_failed:
                timeline.wait_for_kept()
        if timeline.is_closed or not (timeline.branches or self._journal.in_flight):
            return
        self._steps_until = self._loop.time() + (FAILURE_PATIENCE_S if has_failed else 0)
        self._finished = self._loop.create_future()
        timeline.is_finishing = True
        timeline.note_activity()
        self.schedule()
        await self._finished

    def _wind_down(self) -> None:
        timeline = self._timeline
        timeline.caught_up.set()
        waiting = [event for event in timeline.events.values() if event.state is not State.RUNNING]
        waiting = [event for event in waiting if event.storing is None or event.storing.done()]
        for event in waiting:
            timeline.abort(event)
        if waiting:
            return
        if timers := self._timers.next_due():
            timeline.is_timing_out = True
            self._fire(timers)
        elif self._has_steps_in_flight() and (self._journal.is_draining() or not self._has_come(self._steps_until)):
            self._explain_delay()
        elif self._finished is not None:
            self._end_branches(self._finished)
        elif timeline.has_branched and not self._has_cancelled_main and self._has_rested(PATIENCE_S):
            self._has_cancelled_main = timeline.main.cancel()  # no ending has reached it, as in `Queue.join`

    def _explain_delay(self) -> None:
        if not self._has_explained and self._has_rested(EXPLAIN_AFTER_S):
            self._has_explained = True
            LOGGER.warning(
                "job %s cannot begin its wait until the steps in flight have ended: %s",
                self._journal.id,
                ", ".join(self._timeline.events) or "those of its threads",
            )

    def _end_branches(self, finished: asyncio.Future[None]) -> None:
        """Give the remaining branches a moment for their `finally` blocks, and then cancel them."""
        remaining = [task for task in self._timeline.branches if task in self._timeline.durable_tasks]
        patience = PATIENCE_S if self._journal.is_draining() else 0
        if remaining and not self._has_rested(patience):
            return
        self._timeline.close()
        for task in remaining:
            task.cancel()
        if not finished.done():
            finished.set_result(None)
