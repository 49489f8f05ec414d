"""The options of a function that reach beyond one queue: its `concurrency`, and the pause of its own queue. Pure.

A job runner has one scheduler for each queue in which its functions run. Each publishes a `QueueView`, and reads those
of the others, its *neighbours*. A view may be outdated, so a claim that relies on it has conditions:

  * The claim of a *limited* function, one with `concurrency`, swaps that function's turn key in its own queue, and
    compares it in all others. So it fails if any claim of that function was missed.
  * The claim of an adopted job (see `adoption`) compares the `paused` key of its function's queue.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple

from zcluster.jobs.model.backlog import Rank
from zcluster.jobs.model.records import QueueKeys
from zcluster.jobs.model.transitions import Write


class Usage(NamedTuple):
    """A limited function in one queue.

    Attributes:
        active: the number of its jobs that any job runner has.
        turn: the value of its turn key.
        owner: the job runner that claims its jobs, if that one obeys the limit across queues.
        next_rank: the rank of the job that this job runner would claim next, but for the limit.
    """

    active: int
    turn: bytes | None
    owner: str | None
    next_rank: Rank | None


class QueueView(NamedTuple):
    """A scheduler's knowledge of its queue. `usages` has each limited function."""

    is_paused: bool
    usages: Mapping[str, Usage]

    @property
    def is_waiting(self) -> bool:
        """Whether the end of a job in another queue may let one begin here."""
        return any(usage.next_rank is not None for usage in self.usages.values())


class Neighbours:
    """The views of the other queues at one moment.

    Args:
        views: by queue.
        are_complete: no queue is missing. Otherwise no limited function is claimed.
    """

    def __init__(self, views: Mapping[str, QueueView], are_complete: bool = True) -> None:
        self.views = views
        self._are_complete = are_complete

    def is_open(self, queue: str) -> bool:
        """Return whether a queue is known not to be paused."""
        return queue in self.views and not self.views[queue].is_paused

    def share(self, function: str, concurrency: int, rank: Rank, runners: Container[str]) -> int:
        """Return how much of a function's `concurrency` the other queues leave for a job of this rank.

        A more urgent job that waits elsewhere takes a place too, so that a busy queue cannot starve the others.

        Args:
            runners: the job runners that watch this queue. Any other would not see a claim here.
        """
        if not self._are_complete:
            return 0
        share = concurrency
        for view in self.views.values():
            usage = view.usages[function]
            if usage.owner is not None and usage.owner not in runners:
                return 0
            share -= usage.active
            if usage.next_rank is not None and usage.next_rank < rank:
                share -= 1
        return share

    def conditions(self, function: str) -> list[Write]:
        """Return the comparisons that fail if a view lacks a claim of this limited function."""
        return [
            Write(QueueKeys(queue).turns + function, view.usages[function].turn, None, is_check=True)
            for queue, view in self.views.items()
        ]
