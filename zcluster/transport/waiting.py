"""How an event loop waits: spinning for a moment before it sleeps."""

from __future__ import annotations

import os
from typing import Final

from zcluster.base.types import Nanoseconds
from zcluster.platform import Poller, allowed_processors
from zcluster.platform.clock import monotonic_ns

SPIN_NS: Final = 400_000
SOON_NS: Final = 500_000
CREDIT_MAX: Final = 8
EVENTS_MAX: Final = 256
"""Events in one poll. Room for them is allocated on each call."""


class AdaptiveSpin:
    """Polls again and again for a moment before it sleeps, where sleeping costs more than what is waited for.

    A processor with nothing to do goes to sleep, and to wake it takes longer than a short task. So a loop that is a
    link in a quick chain (one caller, one short task after the other) polls for up to SPIN_NS before it sleeps for
    real, and offers its processor to other processes between two polls. Whether that pays is learned: success earns
    credit, spinning in vain spends it twice as fast, and only waits that ended soon earn it back. So a loop whose waits
    are long, or that is idle, never spins. Neither does one on a machine with a single processor.
    """

    def __init__(self) -> None:
        self._credit = 0
        self._alone = allowed_processors() < 2

    def poll(self, poller: Poller, wait_ns: Nanoseconds, began: Nanoseconds) -> list[tuple[int, int]]:
        """Like `poller.poll`, for at most `wait_ns` from `began`, which is now."""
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
