"""Waits that hold up the whole workflow, and what they have in common with those that do not."""

import time
from datetime import datetime, timedelta
from typing import Any

from msgspec.structs import replace

from zcluster.errors import InvalidInput
from zcluster.jobs.model import records
from zcluster.jobs.model.records import Wait
from zcluster.jobs.options import Duration, checked_duration, checked_time
from zcluster.jobs.values import NONE
from zcluster.jobs.workflow import deadlines
from zcluster.jobs.workflow.arrival import Arrival
from zcluster.jobs.workflow.journal import LOGGER, Unfit, enclosing_step
from zcluster.jobs.workflow.run_state import RunState


def remaining(what: str, value: Duration | datetime) -> int:
    """Return the nanoseconds of a wait. A time in the past is over: `date - now` has become negative on waking."""
    if isinstance(value, datetime):
        return max(0, checked_time(what, value) - time.time_ns())
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return 0 if isinstance(seconds, int | float) and seconds < 0 else checked_duration(what, value)


def remaining_timeout(timeout: Duration | datetime | None) -> int | None:
    return None if timeout is None else remaining("timeout", timeout)


def sleep(journal: RunState, name: str, duration: int) -> None:
    """End the run until a sleep is over, and then store its step."""
    _reach(journal, Wait(name))
    if name not in journal.steps:
        _wait(journal, Wait(name), duration)
        journal.commit(journal.step_write(name, "sleep", NONE))


def take(journal: RunState, arrival: Arrival, timeout: int | None, *, is_awaited: bool = False) -> Any:
    """Return the outcome of an arrival, or end the run to wait for it.

    Args:
        is_awaited: it is a wait of `run.aio` in the body, which blocks only because it is alone or new to the history.
    """

    def wait() -> None:
        awaited, interval = arrival.wait, arrival.poll_interval
        if timeout is None and not is_awaited:
            _halt_under_timeout(journal, awaited)
        if records.is_for_child(awaited) and not interval and (later := journal.fan_out.later_waking()):
            awaited, interval = replace(awaited, signal=later.signal), later.interval
        _wait(journal, awaited, timeout, interval)

    _reach(journal, arrival.wait)
    return arrival.take(wait)


def _halt_under_timeout(journal: RunState, wait: Wait) -> None:
    """Fail a job that is about to wait without a limit, although it has set one. Its compensations are kept."""
    timeline = journal.timeline
    if timeline is None or journal.provenance.is_early or not timeline.is_under_timeout():
        return
    timeline.refuse_late_wait()
    message = (
        f"the timeout around the wait for {wait.step!r} could never end it. Give that call a `timeout` of its own, or "
        f"{_advice(wait)}; then deploy, and retry the job"
    )
    journal.halt(InvalidInput(message), Unfit)


def _reach(journal: RunState, wait: Wait) -> None:
    """Note that the run has come to a wait, whether or not it is over."""
    place = deadlines.place_of(wait)
    journal.places.add(place)
    journal.flush_history()
    if journal.timeline is not None:
        journal.timeline.reach_blocking_wait(place)


def _wait(journal: RunState, wait: Wait, duration: int | None, interval: int = 0) -> None:
    """End the run in order to wait, unless the time of this wait is over. See `deadlines.remaining_wait`."""
    left = deadlines.remaining_wait(journal, wait, duration, interval)
    if left is None:
        return
    timeline = journal.timeline
    if timeline is not None:
        timeline.refuse_late_wait()
        timeline.begin_blocking_wait(deadlines.place_of(wait))
        name = records.retried_step(wait.step) or wait.step
        if timeline.has_timeouts():
            LOGGER.warning(
                "no timeout of asyncio can end the wait for %r, so timeouts stand still during it, unless it is a "
                "shorter receive that runs out. To limit it, %s%s",
                name,
                "use that call's own `timeout`, or " if wait.signal else "",
                _advice(wait),
            )
        elif timeline.has_other_branches() and (wait.signal or enclosing_step.get()):
            text = f"the wait for {name!r} holds up the other branches of job {journal.id}. To let them go on, "
            journal.warn_once("holds up", text + _advice(wait))
    journal.suspend(replace(left, backoff=journal.backoffs.get(wait.step)))


def _advice(wait: Wait) -> str:
    if records.retried_step(wait.step):
        return "make the function of that step an `async def`"
    call = "result(child)" if records.is_for_child(wait) else "receive(...)" if wait.signal else "sleep(...)"
    return f"await run.aio.{call}, outside any step"
