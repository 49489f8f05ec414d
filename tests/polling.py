"""Waiting for a state that no event announces."""

from __future__ import annotations

import time
from collections.abc import Callable

PAUSE_MIN_S = 0.003
PAUSE_MAX_S = 0.1
PAUSE_PER_CPU_SECOND = 5


class Polling:
    """The time limit and the pace of a loop that repeats a check.

        polling = Polling()
        while (status := cluster.status())["state"] != "healthy":
            polling.pause(status)

    A loop without pauses would take a processor away from the cluster that it waits for.
    """

    def __init__(self, timeout_s: float = 60.0) -> None:
        self._deadline = time.monotonic() + timeout_s
        self._cpu_s = time.thread_time()

    def pause(self, complaint: object = "the state did not come") -> None:
        """Sleep, and the longer the more the last check has cost. After the time limit, fail with `complaint`."""
        assert time.monotonic() < self._deadline, complaint
        cost_s = time.thread_time() - self._cpu_s
        time.sleep(min(max(cost_s * PAUSE_PER_CPU_SECOND, PAUSE_MIN_S), PAUSE_MAX_S))
        self._cpu_s = time.thread_time()


def until(condition: Callable[[], object], timeout_s: float = 60.0) -> None:
    """Wait until `condition()` is true."""
    polling = Polling(timeout_s)
    while not condition():
        polling.pause()
