"""The events of `run.aio.receive` and `run.aio.result`: waits for something that arrives from outside the run.

Such an event is a sleep that can end early. It takes nothing from the store until its turn has come and its task goes
on, so a cancellation loses nothing. While steps are in flight, the run looks at the job's signals now and then.
Otherwise it is suspended until any of them is set.
"""

from __future__ import annotations

import heapq
import itertools
import math
import time
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import records
from zcluster.jobs.model.records import Wait
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.workflow.branches.events import Event

if TYPE_CHECKING:
    import asyncio

    from zcluster.jobs.workflow.arrival import Arrival
    from zcluster.jobs.workflow.run_state import RunState

POLL_MIN_S: Final = 0.05
POLL_MAX_S: Final = 1.0
POLL_SHARE: Final = 0.1
"""The time between two looks, as a share of the time since something last arrived or began to be awaited."""
SIGNALS_MAX: Final = 100
"""A job's record names no more signals. The run looks for the others every OVERFLOW_INTERVAL."""
OVERFLOW_INTERVAL: Final = 5 * SECOND


class Listeners:
    """The events of one run that wait for an arrival.

    Attributes:
        look_at: when to look at the job's signals again, on the loop's clock.
    """

    def __init__(self, journal: RunState, loop: asyncio.AbstractEventLoop) -> None:
        self.look_at = math.inf
        self._journal = journal
        self._loop = loop
        self._arrivals: dict[Event, Arrival] = {}
        self._unchecked: dict[Event, None] = {}  # something may have arrived for them
        self._arrived: list[tuple[int, int, Event]] = []  # a heap, by the time of arrival
        self._known: set[Event] = set()  # those in that heap
        self._muted: dict[Event, None] = {}
        self._order = itertools.count()
        self._changed_at = 0.0

    def __bool__(self) -> bool:
        return bool(self._arrivals)

    def add(self, event: Event, arrival: Arrival, *, is_muted: bool) -> None:
        """Listen for an event. A muted one waits for its timeout, and hears nothing until `unmute`."""
        self._arrivals[event] = arrival
        if is_muted:
            self._muted[event] = None
        else:
            self._unchecked[event] = None
        self._note_change()

    def remove(self, event: Event) -> None:
        arrival = self._arrivals.pop(event, None)
        self._unchecked.pop(event, None)
        self._muted.pop(event, None)
        self._known.discard(event)
        if arrival is not None and not records.is_for_child(arrival.wait):  # it may have deleted its rivals' signal
            self._unchecked |= dict.fromkeys(self._listening_for(arrival.wait.signal))
        self._note_change()

    def unmute(self) -> bool:
        """Listen for the events whose timeout has not cancelled them. Return whether there were any."""
        muted, self._muted = self._muted, {}
        self._unchecked |= muted
        return bool(muted)

    def _listening_for(self, signal: str) -> list[Event]:
        """Return the events that wait for messages of one name, oldest first."""
        events = (event for event, arrival in self._arrivals.items() if arrival.wait.signal == signal)
        return [event for event in events if event not in self._muted]

    def _note_change(self) -> None:
        self._changed_at = self._loop.time()
        self.look_at = min(self.look_at, self._changed_at + POLL_MIN_S) if self._arrivals else math.inf

    def look(self) -> None:
        """Read the job's signals, so that `first_arrived` finds what has come since the events began."""
        present = self._journal.signals()
        for event, arrival in self._arrivals.items():
            if (arrival.wait.signal in present or arrival.poll_interval) and event not in self._muted:
                self._unchecked[event] = None
        now = self._loop.time()
        self.look_at = now + min(max(POLL_SHARE * (now - self._changed_at), POLL_MIN_S), POLL_MAX_S)

    def first_arrived(self) -> Event | None:
        """Return the event whose message or result has come first, if any has."""
        unchecked, self._unchecked = self._unchecked, {}
        unknown = [event for event in unchecked if event not in self._known]
        for event in unknown:
            if (at := self._arrivals[event].arrived_at()) is not None:
                heapq.heappush(self._arrived, (at, next(self._order), event))
                self._known.add(event)
        while self._arrived:
            *_, event = heapq.heappop(self._arrived)
            if event in self._known:
                self._known.discard(event)
                if event in unknown or self._arrivals[event].arrived_at() is not None:  # a rival may have taken it
                    return self._longest_waiting(event)
        return None

    def _longest_waiting(self, event: Event) -> Event:
        """Return the event that gets the message which this one has found. An earlier one may not have looked yet."""
        wait = self._arrivals[event].wait
        if records.is_for_child(wait):
            return event
        return self._listening_for(wait.signal)[0]

    def waking(self, wait: Wait) -> Wait:
        """Return the wait of a suspension, with the signals of all events, and a time to look for those without one."""
        arrivals = list(self._arrivals.values())
        if not arrivals:
            return wait
        signals = list(dict.fromkeys(arrival.wait.signal for arrival in arrivals))
        intervals = [arrival.poll_interval for arrival in arrivals if arrival.poll_interval]
        if later := self._journal.fan_out.later_waking():
            signals = [signal for signal in signals if not signal.startswith(records.CHILD_SIGNALS)] + [later.signal]
            intervals.append(later.interval)
            if records.is_for_child(wait):
                wait = replace(wait, signal=later.signal)
        signals = [signal for signal in signals if signal != wait.signal]
        if len(signals) > SIGNALS_MAX:
            signals.sort(key=lambda signal: signal.startswith(records.CHILD_SIGNALS))
            signals = [*signals[: SIGNALS_MAX - 1], signals[-1]]
            intervals.append(OVERFLOW_INTERVAL)
        wait = replace(wait, signals=tuple(signals), is_awaited=True)
        if intervals and (look_at := time.time_ns() + min(intervals)) < (wait.until or NEVER):
            wait = replace(wait, until=look_at, deadline=wait.deadline or wait.until or NEVER)
        return wait
