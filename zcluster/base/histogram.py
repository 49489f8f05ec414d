"""Durations in fixed buckets: what servers count beside their work, for `zcluster.metrics`."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any, Final

from zcluster.base.types import MS, Nanoseconds

REQUESTS_MS: Final = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000)
TASKS_MS: Final = (0.1, 0.5, 1, 5, 10, 50, 100, 500, 1_000, 5_000, 10_000, 60_000, 600_000, 3_600_000)


class Histogram:
    """How many durations fell into each bucket, and their sum.

    Args:
        bounds_ms: upper ends of the buckets, rising; one more takes what is longer.

    >>> found = Histogram((1, 10))
    >>> found.add(10 * MS), found.add(11 * MS, times=2)
    (None, None)
    >>> found.describe()
    {'bounds_ms': (1, 10), 'counts': [0, 1, 2], 'sum_ns': 32000000}
    """

    __slots__ = ("_bounds_ms", "counts", "ends", "sum")

    def __init__(self, bounds_ms: Sequence[float] = REQUESTS_MS) -> None:
        self._bounds_ms = bounds_ms
        self.ends = [round(bound * MS) for bound in bounds_ms]
        self.counts = [0] * (len(bounds_ms) + 1)
        self.sum: Nanoseconds = 0

    def add(self, duration: Nanoseconds, times: int = 1) -> None:
        self.counts[bisect_left(self.ends, duration)] += times
        self.sum += duration * times

    def add_each(self, durations: Sequence[Nanoseconds]) -> None:
        counts, ends = self.counts, self.ends
        for duration in durations:
            counts[bisect_left(ends, duration)] += 1
        self.sum += sum(durations)

    def describe(self) -> dict[str, Any]:
        return {"bounds_ms": self._bounds_ms, "counts": self.counts, "sum_ns": self.sum}
