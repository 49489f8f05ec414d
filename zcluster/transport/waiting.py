"""How an event loop waits: spinning for a moment before it sleeps."""

import os
from typing import Final

from zcluster.base.types import Nanoseconds
from zcluster.host.platform import Poller, allowed_processors
from zcluster.host.platform.clock import monotonic_ns

SPIN_NS: Final = 400_000
SOON_NS: Final = 500_000
CREDIT_MAX: Final = 8
EVENTS_MAX: Final = 256
"""The maximum number of events from one poll. Each call allocates a buffer for this many."""


class AdaptiveSpin:
    """Busy-polls briefly before it sleeps, if events tend to arrive sooner than a sleeping processor wakes.

    An idle processor goes to sleep, and waking it takes longer than a short task. This matters when one caller runs
    short tasks one after the other, because each process on their path waits once per task. So the event loop polls for
    up to SPIN_NS before it blocks, and yields the processor between polls.

    The loop spins only while it has a positive score (`_credit`). A successful spin adds one point, and a failed spin
    subtracts two. A blocking wait that ends within SOON_NS also adds one. So a loop that is idle, or whose waits are
    long, does not spin. A process that can use only one processor never spins.
    """

    def __init__(self) -> None:
        self._credit = 0
        self._alone = allowed_processors() < 2

    def poll(self, poller: Poller, wait_ns: Nanoseconds, began: Nanoseconds) -> list[tuple[int, int]]:
        """Like `poller.poll`, with a timeout of `wait_ns`. `began` must be the current time."""
        if self._alone:
            return poller.poll(wait_ns / 1e9, EVENTS_MAX)
        poll, now_ns = poller.poll, monotonic_ns
        if self._credit > 0:
            rest, until = os.sched_yield, began + min(wait_ns, SPIN_NS)
            while now_ns() < until:
                ready = poll(0, EVENTS_MAX)
                if ready:
                    self._credit = min(CREDIT_MAX, self._credit + 1)
                    return ready
                rest()
            self._credit -= 2
        ready = poll(wait_ns / 1e9, EVENTS_MAX)
        if now_ns() - began < SOON_NS:
            self._credit = min(CREDIT_MAX, self._credit + 1)
        return ready
