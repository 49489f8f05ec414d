"""The protocol of an awaited message or child's end, which blocking waits and those of a branch share."""

from collections.abc import Callable
from typing import Any, Protocol

from zcluster.jobs.model.records import Wait


class Arrival(Protocol):
    """One call that waits for something from outside: a message, or the end of a child.

    Attributes:
        name: the same for all calls that wait for the same thing.
        event_name: identifies the call in each run.
        poll_interval: if no signal will come, the nanoseconds after which to look again.
    """

    name: str
    event_name: str
    wait: Wait
    poll_interval: int

    def ended_at(self) -> int | None:
        """Return the time at which this call has ended in an earlier run, if it has."""

    def prepare(self) -> None:
        """Complete `wait` and `poll_interval`."""

    def arrived_at(self) -> int | None:
        """Look in the store, and return the time of the arrival, if there is one. This takes nothing."""

    def take(self, wait: Callable[[], None]) -> Any:
        """Store the call's outcome unless an earlier run has, and return or raise it.

        Args:
            wait: is called if nothing has arrived. It ends the run, or returns if the timeout is over.
        """
