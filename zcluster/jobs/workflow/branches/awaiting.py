"""The body's side of an event: awaiting a step, a sleep, an arrival or a call on another thread."""

import asyncio
import inspect
import math
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import records
from zcluster.jobs.model.records import Wait
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.values import NONE, decode_plain
from zcluster.jobs.workflow import deadlines, waits
from zcluster.jobs.workflow.arrival import Arrival
from zcluster.jobs.workflow.branches.events import Event, Gate, State
from zcluster.jobs.workflow.branches.shielding import CoroutineProxy, ShieldedStep
from zcluster.jobs.workflow.branches.timeline import Timeline
from zcluster.jobs.workflow.branches.timers import DELAY_MAX_S, TOGETHER_S, loop_time
from zcluster.jobs.workflow.branches.turns import FAILURE_PATIENCE_S, refuse_uncancelled
from zcluster.jobs.workflow.call_site import Use
from zcluster.jobs.workflow.deadlines import Span
from zcluster.jobs.workflow.journal import LOGGER, Suspend, enclosing_step
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.steps import StepCall
from zcluster.tasks import interrupt


# -- steps ------------------------------------------------------------------------------------------------------------
async def step(call: StepCall) -> Any:
    """Run or replay the step of an `async def`."""
    journal = call.journal
    journal.check_going()
    timeline, began = journal.timeline, time.monotonic()
    try:
        with call.answering():
            if timeline is None or not timeline.is_in_body():
                return await _unordered_step(call)
            timeline.wait_for_kept()
            if call.is_retried is not None:
                _repeat_folded_failure(call, call.is_retried)
            elif timeline.is_alone() and call.event_name not in timeline.history.begun:
                return await _unordered_step(call)
            return await _OrderedStep(timeline, call).run()
    except asyncio.CancelledError:
        call.free_name()
        journal.cancelled_after[call.name] = time.monotonic() - began, _has_timed_out(journal)
        if _has_timed_out(journal):
            journal.fallbacks.note_timeout(call.name, call.event_name, time.monotonic() - began)
        raise


def _repeat_folded_failure(call: StepCall, is_retried: Callable[[Exception], bool]) -> None:
    """Raise the stored exception of a folded try at once, unless it is the last and so has a turn."""
    try:
        call.repeat_failure()
    except Exception as error:
        if is_retried(error):
            call.free_name()
            raise


def _has_timed_out(journal: RunState) -> bool:
    """Return whether a cancellation is due to a timeout. Without a history, each counts that follows no failure."""
    if journal.timeline is None:
        return not (enclosing_step.get() or interrupt.requested or journal.fallbacks.failures)
    return journal.timeline.is_in_body() and journal.timeline.history.is_after_timeout()


def _current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


async def _call_function(call: StepCall) -> Any:
    with call.calling():
        return await ShieldedStep(call.limit(call.function), call.journal, _current_task())


def _store_on_a_thread(call: StepCall, result: object) -> asyncio.Future[None]:
    """Begin to store a result. The step is in flight until then, whatever becomes of its task."""

    def store() -> None:
        try:
            call.store(result)
        finally:
            call.journal.land(flight)

    flight = object()  # if `store` named itself, that cycle would keep the result
    call.journal.in_flight.add(flight)
    storing = Context().run(asyncio.get_running_loop().run_in_executor, None, store)
    storing.add_done_callback(lambda done: done.exception())  # its task may be gone
    return storing


def _cut_name(call: StepCall) -> str:
    """Return the name of the outcome for a cancellation that has no place in the history."""
    return f"cancelled {call.journal.epoch} {call.number} {call.name}"


def _cut_after(call: StepCall) -> float | None:
    """Return the seconds after which an earlier run has cancelled a step, if that is stored outside the history."""
    if cut := call.journal.outcomes.get(_cut_name(call)):
        return float(decode_plain(cut.value))
    success = call.later_success
    if success and success.cancelled_after is not None and call.failure_name not in call.journal.outcomes:
        return success.cancelled_after
    mark = call.journal.fallbacks.kept.get(call.event_name)
    return None if mark is None else mark.seconds


def _earlier_span(call: StepCall) -> Span | None:
    """Return the time during which an earlier run has made this call, if that is stored."""
    journal = call.journal
    if cut := journal.outcomes.get(_cut_name(call)):
        return Span(cut.at - round(decode_plain(cut.value) * SECOND), cut.at)
    stored = journal.outcomes.get(call.failure_name) or journal.steps.get(call.name)
    return None if stored is None else Span(stored.began, stored.at)


def _store_cut(call: StepCall, seconds: float) -> None:
    if not interrupt.requested and _cut_name(call) not in call.journal.outcomes:
        call.journal.store_outcome(_cut_name(call), "cancellation", records.encode(seconds))


async def _unordered_step(call: StepCall) -> Any:
    """Run a step that is alone, inside another step, or on a loop that has no timeline."""
    journal, loop = call.journal, asyncio.get_running_loop()
    if (seconds := _cut_after(call)) is not None:
        await asyncio.sleep(2 * seconds + FAILURE_PATIENCE_S)
        refuse_uncancelled(journal, call.event_name)
    if call.ended_at() is not None:
        return call.replay()
    if journal.timeline is None or not journal.timeline.is_in_body():
        call.warn_if_concurrent()
    began = loop.time()
    try:
        with journal.flying(call):
            result = await _call_function(call)
            storing = _store_on_a_thread(call, result)
        await asyncio.shield(storing)
    except asyncio.CancelledError:
        is_by_the_body = journal.timeline is None and journal.ending is None and not enclosing_step.get()
        if is_by_the_body and _current_task().cancelling():
            _store_cut(call, loop.time() - began)
        raise
    if not enclosing_step.get():
        journal.check_going()
    return result


class _OrderedStep:
    """A step whose end, be it a result, an exception or a cancellation, waits for its turn."""

    def __init__(self, timeline: Timeline, call: StepCall) -> None:
        self._timeline = timeline
        self._call = call
        self._event = Event(call.event_name, State.HELD, is_folded=call.is_retried is not None)
        self._cancellation = asyncio.CancelledError()

    async def run(self) -> Any:
        timeline, call, event = self._timeline, self._call, self._event
        entry = timeline.history.by_name.get(event.name)
        if (entry is not None and entry.is_cancelled) or _cut_after(call) is not None:
            event.state = State.CUT
        event.span = _earlier_span(call)
        timeline.add(event)
        try:
            if event.state is State.HELD:
                ended_at = call.ended_at()
                if ended_at is not None:
                    timeline.end(event, ended_at)
                elif timeline.caught_up.is_set() and not timeline.timers.due and not timeline.is_finishing:
                    timeline.start(event)
            if event.state is not State.RUNNING:
                await self._await_gate()
            if event.state is State.RUNNING:
                return await self._execute()
            return call.replay()
        finally:
            timeline.remove(event)
            event.gate = event.task = None  # both lead back to this step, and that cycle would keep its data

    async def _execute(self) -> Any:
        timeline, call, event = self._timeline, self._call, self._event
        began, requests = timeline.loop.time(), _current_task().cancelling()
        result, failure = None, None
        with call.journal.flying(call):
            try:
                result = await _call_function(call)
                event.storing = _store_on_a_thread(call, result)
                event.storing.add_done_callback(lambda _: timeline.wake())
            except asyncio.CancelledError as error:
                if timeline.is_closed or _current_task().cancelling() <= requests:
                    raise
                event.is_cancelled, self._cancellation = True, error
                if call.journal.is_draining() or event.name in timeline.inserted:
                    _store_cut(call, timeline.loop.time() - began)
            except Exception as error:
                if call.is_retried is not None and call.is_retried(error):
                    raise
                failure = error
        if not timeline.is_closed:
            timeline.end(event, CLOCK.read())
            await self._await_gate()
        if failure is not None:
            raise failure
        if event.storing is not None:
            await event.storing
        return result

    async def _await_gate(self) -> None:
        self._event.gate = Gate(self._note_cancellation)
        await self._event.gate
        self._call.journal.check_going()
        if self._event.is_cancelled:
            raise self._cancellation

    def _note_cancellation(self, message: Any) -> bool:
        event = self._event
        event.is_cancelled = True
        if message is not None:
            self._cancellation = asyncio.CancelledError(message)
        if event.state is not State.ENDED:
            self._timeline.end(event, 0)
        return True


# -- sleeps -----------------------------------------------------------------------------------------------------------
def _set_deadline(timeline: Timeline, event: Event, wait: Wait, duration: int) -> None:
    journal = timeline.journal
    timeline.history.flush()
    deadline = deadlines.of(journal, wait, duration)
    deadlines.keep(journal, wait, deadline, deadlines.DISPLACED if wait.signal else deadlines.AWAITED)
    event.wait = replace(wait, until=deadline)
    if deadlines.has_expired(journal, wait):
        deadline = min(deadline, time.time_ns())
    event.when = loop_time(timeline.loop, deadline)


@dataclass
class SleepCall:
    """One call of `Run.sleep` in the body.

    Attributes:
        has_blocked: the workflow was alone at the call, so the time has already passed.
        is_made_up: the time has passed after the call, because the workflow has gone on without awaiting it.
    """

    timeline: Timeline
    name: str
    duration: int
    has_blocked: bool = False
    is_made_up: bool = False
    is_folded: bool = False

    def block(self) -> None:
        """Wait as a call without `await` does, and store the step."""
        waits.sleep(self.timeline.journal, self.name, self.duration)

    def begin(self, use: Use) -> Sleep:
        """Return the awaitable. A workflow that is alone waits at once, since it may never await the call."""
        if use is Use.DISCARDED or not self.timeline.has_company():
            if use is Use.OTHER and self.duration and self.name not in self.timeline.journal.steps:
                self._warn_of_holding_up()
            self.block()
            self.has_blocked = True
        return Sleep(self)

    async def wait(self) -> None:
        timeline, journal = self.timeline, self.timeline.journal
        journal.check_going()
        if self.is_made_up:
            return
        event = Event(
            f"sleep {self.name}", State.SLEEPING, gate=timeline.loop.create_future(), is_folded=self.is_folded
        )
        is_alone = timeline.is_only_task() if self.has_blocked else timeline.is_alone()
        is_alone = is_alone and event.name not in timeline.history.begun
        if is_alone or (timeline.is_inserted(event.name) and not self.is_folded) or not timeline.is_in_body():
            if not self.has_blocked:
                self.block()
            return
        stored = journal.steps.get(self.name)
        if event.name in journal.fallbacks.kept:
            self._outlast_timeouts(event)
        elif self.has_blocked and (stored is None or event.name in timeline.history.begun):
            self._serve_again(event, is_first=stored is None)
        elif stored is None:
            _set_deadline(self.timeline, event, Wait(self.name), self.duration)
        else:
            timeline.end(event, stored.at)
        timeline.add(event)
        assert event.gate is not None
        try:
            await event.gate
        except asyncio.CancelledError:
            if _has_timed_out(journal) and not self.has_blocked:
                journal.fallbacks.note_timeout(self.name, event.name)
            raise
        finally:
            timeline.remove(event)
        journal.check_going()
        if event.is_cancelled:
            raise asyncio.CancelledError
        if stored is None and not self.has_blocked:
            timeline.history.flush()
            journal.commit(journal.step_write(self.name, "sleep", NONE))

    def _outlast_timeouts(self, event: Event) -> None:
        """Make a sleep that has timed out in an earlier attempt end after the pending timeouts of this attempt."""
        record = self.timeline.journal.record
        delays = [timer.delay for timer in self.timeline.timers.pending.values()]
        self.duration += round(min(max(delays, default=0), DELAY_MAX_S) * SECOND)
        _set_deadline(self.timeline, event, Wait(self.name, call=record.attempt, retried=record.queued), self.duration)

    def _serve_again(self, event: Event, is_first: bool) -> None:
        """Let shorter timeouts and steps end before a sleep that has already passed at its call."""
        if is_first and self.duration and self.timeline.branches:
            self._warn_of_holding_up()
        event.is_served = True
        _set_deadline(self.timeline, event, Wait(self.name, call=1), self.duration)

    def _warn_of_holding_up(self) -> None:
        self.timeline.journal.warn_once(
            "early sleep",
            f"the sleep {self.name!r} passes at its call, and so holds up the branches or timeouts that begin after "
            "that; to let it run beside them, use run.aio.sleep",
        )

    def make_up(self, task: asyncio.Task[Any] | None, earlier_timers: int) -> None:
        """Wait for a sleep that `task` has not awaited, and stop that task. Its later timeouts skip the wait."""
        self.is_made_up = True
        try:
            with self.timeline.timers.setting_aside(earlier_timers, task):
                self.block()
        except Suspend:
            LOGGER.warning(
                "the sleep %r is not awaited, so the code up to the next step has run early; await run.aio.sleep",
                self.name,
            )
            if task is not None and task is not asyncio.current_task():
                task.cancel()
            raise


def _call_unless_begun(coroutine: Coroutine[Any, Any, None], make_up: Callable[[], None]) -> None:
    if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        make_up()


class Sleep(CoroutineProxy):
    """The result of `Run.sleep`. If its caller does not await it, the workflow waits before its next step."""

    def __init__(self, call: SleepCall) -> None:
        super().__init__(call.wait())
        self._call = call
        self._task = asyncio.current_task()
        self._turn = call.timeline.timers.turn
        self._make_up = partial(call.make_up, self._task, call.timeline.timers.count)
        call.timeline.unawaited.add(self._coroutine)
        if not call.has_blocked:
            kept = call.timeline.kept.setdefault(self._task, [])
            kept.append(partial(_call_unless_begun, self._coroutine, self._make_up))

    def __del__(self) -> None:
        if inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
            return
        call, timeline = self._call, self._call.timeline
        self._coroutine.close()
        if call.has_blocked or call.is_made_up or timeline.journal.ending is not None:
            return
        is_in_same_turn = timeline.is_in_body() and timeline.timers.turn == self._turn
        if is_in_same_turn and asyncio.current_task(timeline.loop) is self._task:
            timeline.dropped.append(self._make_up)
            timeline.wake()
        else:
            LOGGER.warning(
                "the sleep %r was never awaited, so job %s has skipped it; await run.aio.sleep",
                call.name,
                timeline.journal.id,
            )


# -- messages and children --------------------------------------------------------------------------------------------
def timeline_for_wait(journal: RunState, name: str) -> Timeline | None:
    """Return the timeline on which a wait of `run.aio` is an event, or None if the wait has to block."""
    if journal.timeline is not None:
        return journal.timeline if journal.timeline.is_in_body() else None
    if len(asyncio.all_tasks()) > 1:
        journal.warn_once(
            "holds up",
            f"the wait for {name!r} holds up the other tasks of job {journal.id}, because they run on another "
            "event loop. To let them go on, make the job function an `async def`, on asyncio's loop or on uvloop",
        )
    return None


async def arrival(timeline: Timeline, awaited: Arrival, timeout: int | None) -> Any:
    """Wait in the body for a message or a child, and return the outcome."""
    journal, name = timeline.journal, awaited.event_name
    is_alone = timeline.is_alone() and name not in timeline.history.begun
    if is_alone or timeline.is_inserted(name) or timeline.has_untimed_waits:
        return waits.take(journal, awaited, timeout, is_awaited=True)
    event = Event(name, State.SLEEPING, gate=timeline.loop.create_future(), wait=awaited.wait, when=math.inf)
    journal.places.add(deadlines.place_of(awaited.wait))
    mark = journal.fallbacks.kept.get(name)
    is_muted = mark is not None and timeline.fire_timeout(mark.seconds)  # a retry keeps the fallback
    if not is_muted and (ended_at := awaited.ended_at()) is not None:
        timeline.end(event, ended_at)
    else:
        _listen(timeline, event, awaited, timeout, is_muted=is_muted)
    timeline.add(event)
    assert event.gate is not None
    try:
        await event.gate
    except asyncio.CancelledError:
        if timeline.is_in_body() and (delay := timeline.history.timeout_delay()) is not None:
            journal.fallbacks.note_timeout(awaited.name, name, delay, is_quiet=True)
        raise
    finally:
        timeline.remove(event)
    journal.check_going()
    if event.is_cancelled:
        raise asyncio.CancelledError
    timeline.history.flush()
    return awaited.take(lambda: None if timeout is not None else journal.suspend(awaited.wait))


def _listen(timeline: Timeline, event: Event, awaited: Arrival, timeout: int | None, *, is_muted: bool) -> None:
    awaited.prepare()
    event.wait = awaited.wait
    if timeout is not None:
        _set_deadline(timeline, event, awaited.wait, timeout)
    if is_muted:  # its own deadline may have passed since the earlier attempt, but the kept timeout comes first
        event.when = max(event.when, timeline.loop.time() + TOGETHER_S)
    timeline.listeners.add(event, awaited, is_muted=is_muted)


# -- threads ----------------------------------------------------------------------------------------------------------
class _ThreadState(threading.local):
    call: ThreadCall | None = None


_thread: Final = _ThreadState()


class ThreadCall:
    """A call of `run_in_executor` in the body. If it makes a step, its end is an event with the name of that step."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._outer: asyncio.Future[Any] = asyncio.Future(loop=timeline.loop)
        self._event_name = ""

    def run(self, function: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        _thread.call = self
        try:
            return function(*args)
        finally:
            _thread.call = None

    def before_step(self, call: StepCall) -> None:
        """Hold a new step back until the replay has shown that this call was not cancelled before it."""
        self._event_name = self._event_name or f"thread {call.number} {call.name}"
        timeline = self._timeline
        if call.ended_at() is None and self._event_name not in timeline.history.by_name:
            timeline.wake()
            timeline.caught_up.wait()
            if self._outer.cancelled():
                raise asyncio.CancelledError

    def follow(self, inner: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Return the future that the body gets in place of the executor's."""
        self._timeline.threads += 1
        self._timeline.active_at = self._timeline.loop.time()
        inner.add_done_callback(self._on_done)
        self._outer.add_done_callback(lambda _: inner.cancel())
        return self._outer

    def _on_done(self, inner: asyncio.Future[Any]) -> None:
        timeline = self._timeline
        timeline.threads -= 1
        timeline.wake()
        if not self._event_name or self._outer.done() or timeline.is_closed:
            self._pass_on(inner)
            return
        gate = timeline.loop.create_future()
        gate.add_done_callback(lambda _: self._pass_on(inner))
        event = timeline.events[self._event_name] = Event(self._event_name, State.ENDED, gate=gate)
        timeline.end(event, CLOCK.read())
        self._outer.add_done_callback(lambda _: timeline.remove(event))

    def _pass_on(self, inner: asyncio.Future[Any]) -> None:
        with suppress(asyncio.InvalidStateError):  # the body has cancelled the call
            if inner.cancelled():
                self._outer.cancel()
            elif (error := inner.exception()) is not None:
                self._outer.set_exception(error)
            else:
                self._outer.set_result(inner.result())


def before_blocking_step(timeline: Timeline, call: StepCall) -> None:
    if _thread.call is not None and not enclosing_step.get():
        _thread.call.before_step(call)
    elif timeline.is_in_body():
        timeline.wait_for_kept()
    else:
        call.warn_if_concurrent()
