"""The gate that a run passes before a function with a `rate` is called.

The scheduler spaces its claims, but a claim may wait for a worker or for imports, and the next job runner does not know
of it. So the limit itself is kept here: a run reserves a start time in the store, and calls the function at that time.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from zcluster.base.types import SECOND
from zcluster.jobs.model.records import RATES

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV

TOLERANCE: Final = 50
"""A run may start up to one fiftieth of the period late. Starts are spaced that much wider."""
LEAD_MIN: Final = SECOND // 500
LEAD_MAX: Final = 2 * SECOND
"""A start time is reserved this far ahead, more if the store turns out to be slow."""
SLEEP_MAX: Final = SECOND // 40
"""A run that would have to wait longer than this gives its worker back."""


def start_interval(rate: tuple[int, int]) -> int:
    """Return the nanoseconds between two starts."""
    starts, period = rate
    return (period + period // TOLERANCE) // starts + 1


def wait_for_start(kv: KV, function: str, rate: tuple[int, int]) -> int:
    """Return 0 when the function may be called, or else the time at which to try again.

    The store's errors are passed on. A start time whose reservation is in doubt goes unused.
    """
    key, interval, lead = RATES + function, start_interval(rate), LEAD_MIN
    while True:
        stored, now = kv.get(key), time.time_ns()
        latest = int(stored) if stored is not None and stored.isdigit() else 0
        if latest > now + LEAD_MAX + SLEEP_MAX + SECOND:  # the clock was set back
            kv.cas(key, stored, b"%d" % now)
            continue
        start = max(latest + interval, now + lead)
        if start > now + lead + SLEEP_MAX:
            return start - SLEEP_MAX
        if kv.cas(key, stored, b"%d" % start):
            early = start - time.time_ns()
            if early > lead + SLEEP_MAX:  # the clock was set back
                continue
            time.sleep(max(0, early) / SECOND)
            late = time.time_ns() - start
            if late <= rate[1] // TOLERANCE:
                return 0
            lead = min(2 * lead + late, LEAD_MAX)
