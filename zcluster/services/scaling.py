"""How many replicas a load needs. Pure."""

import math
from typing import Final, NamedTuple

SUSTAINED_S: Final = 1.0
"""A replica is added when the load has needed it for this long. The first one is added at once."""


class Scaling(NamedTuple):
    """The options of `service` that govern the number of replicas."""

    fewest: int
    most: int
    calls_per_replica: int
    idle_s: float


class Scaler:
    """Follows the load within a range, starting with `count` replicas. Times are seconds on any one clock.

    Attributes:
        count: the number of replicas that there should be.
    """

    def __init__(self, scaling: Scaling, count: int, now: float) -> None:
        self._scaling = scaling
        self.count = self._within_range(count)
        self._needed_at = [now] * self.count  # for each replica, when the load has last needed it
        self._short_since: float | None = None
        self._least_needed = 0  # since then

    def observe(self, load: float, now: float) -> None:
        """Take the mean number of unanswered calls since the last observation, and update `count`."""
        needed = self._within_range(math.ceil(load / self._scaling.calls_per_replica))
        count = max(self.count, min(needed, 1))
        if needed <= count:
            self._short_since = None
        elif self._short_since is None:
            self._short_since, self._least_needed = now, needed
        else:
            self._least_needed = min(self._least_needed, needed)
            if now - self._short_since >= SUSTAINED_S:
                count, self._short_since = self._least_needed, None
        in_use = min(needed, count)
        self._needed_at[:in_use] = [now] * in_use
        while len(self._needed_at) > in_use and now - self._needed_at[-1] >= self._scaling.idle_s:
            self._needed_at.pop()
        self.count = len(self._needed_at)

    def restart_idle_time(self, now: float) -> None:
        """Count all replicas as needed now. The time that a constructor takes is not idle time."""
        self._needed_at = [now] * self.count

    def _within_range(self, count: int) -> int:
        return min(max(count, self._scaling.fewest), self._scaling.most)
