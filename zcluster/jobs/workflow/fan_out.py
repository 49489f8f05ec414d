"""Waking a workflow less often while it collects the results of many children."""

import time
from typing import Final, NamedTuple

from zcluster.base.types import MS, SECOND
from zcluster.jobs.model import records
from zcluster.jobs.workflow.journal import Journal

FAN_OUT_MIN: Final = 4
"""A workflow that waits for fewer children is woken for each."""
COLLECTED_MIN: Final = 8
"""So is one that has taken fewer results, because it may need only a few."""
POLL_INTERVAL_MIN: Final = 100 * MS
POLL_INTERVAL_MAX: Final = 10 * SECOND


class LaterWaking(NamedTuple):
    """Wake a workflow at this signal, or after `interval`."""

    signal: str
    interval: int


class FanOut:
    """Spares a workflow that only collects the results of many children a run for each of them.

    Such a workflow waits for the last child that has not ended. It also looks at ever longer intervals, because a
    result or a failure may end the collecting.

    Attributes:
        is_collecting: the latest new thing that this run has done is to take a child's result.
    """

    def __init__(self, journal: Journal) -> None:
        self.is_collecting = False
        self._journal = journal
        self._collected = 0
        self._uncollected: dict[str, int] = {}  # step -> when it has enqueued its child

    def add(self, step: str) -> None:
        stored = self._journal.steps.get(step)
        self._uncollected[step] = time.time_ns() if stored is None else stored.at

    def remove(self, step: str, *, is_new: bool) -> None:
        self._collected += self._uncollected.pop(step, None) is not None
        self.is_collecting |= is_new

    def later_waking(self) -> LaterWaking | None:
        """Return how to wake the workflow, unless the end of the child for which it waits should do that."""
        journal = self._journal
        if not self.is_collecting or self._collected < COLLECTED_MIN or len(self._uncollected) < FAN_OUT_MIN:
            return None
        present = journal.signals()
        signals = [records.child_signal(step, journal.record.generation) for step in self._uncollected]
        awaited = [signal for signal in signals if signal not in present]
        if len(awaited) < FAN_OUT_MIN:
            return None
        age = time.time_ns() - max(self._uncollected.values())
        return LaterWaking(awaited[-1], min(max(age, POLL_INTERVAL_MIN), POLL_INTERVAL_MAX))
