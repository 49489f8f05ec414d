"""When a leader waits for more frames before it proposes an entry. Pure.

An entry costs the replicas as much processor time as several calls cost their clients. If callers outnumber the
processors, those that an entry has answered run one after another, and their next frames trickle in. A leader that
proposes each few of them at once takes the processors away from the rest. So it pauses, while all of this holds:

    callers are due     several that were answered a moment ago have not called again
    they are held up    several threads wait for a processor, so a pause leaves none idle
    frames keep coming  at least one for each pause so far
    the disk is fast    during a slow sync, frames gather anyway
    time is left        the first frame waits no longer than `wait_max`

A few callers fail the first test. Callers that sleep between calls, or have enough processors, fail the second.

Small frames also wait while an entry is in flight, however many callers there are. They then share the next entry.

Safety does not depend on any of this: a waiting frame is like one that is still on its way.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.node.requests import Waiter

FRAMES_PER_DUE_CALLER: Final = 4
"""More frames do not wait for each caller that is due. The last callers then run while the entry is replicated."""
SLOW_SYNC: Final[Nanoseconds] = 3 * MS
GATHERED_BYTES_MAX: Final = 64 << 10
"""Frames of this total size are worth an entry, however few they are."""
SMALL_FRAME_BYTES: Final = 1 << 10
"""A larger frame comes from a client that batches its calls. Its entries gain more from being in flight together."""


class GatheringLimits(NamedTuple):
    """The numbers of the rule.

    Attributes:
        callers_min: The fewest callers to pause for. They keep the processors busy for about one pause.
        pause: The time between two decisions. A long one overflows a queue of ten datagrams, Linux's default.
        wait_max: The longest delay of a frame.
        due_for: A caller is expected back for this long after its answer.
        follow_for: Small frames wait this long at most for an entry in flight, so a slow network gets several at once.
    """

    callers_min: int = 4
    pause: Nanoseconds = MS // 2
    wait_max: Nanoseconds = 5 * MS
    due_for: Nanoseconds = 30 * MS
    follow_for: Nanoseconds = 10 * MS


def no_run_queue() -> int:
    return 0


class Gathering:
    """Decides for one replica whether its waiting frames wait for more.

    Args:
        run_queue: Returns the number of the machine's threads that wait for a processor.

    Attributes:
        last_sync: The duration of the log's latest sync. The loop keeps this up to date.
        pause_ends: When to call `holds` again, or NEVER if no frames are held. The loop may ignore input until then.
        follows_until: When to call `follows_entry` again, or NEVER if no frames wait for an entry in flight.
        proposed_at: The time of the latest entry. The replica keeps this up to date.
    """

    def __init__(self, run_queue: Callable[[], int] = no_run_queue, limits: GatheringLimits | None = None) -> None:
        self.pause_ends: Nanoseconds = NEVER
        self.follows_until: Nanoseconds = NEVER
        self.proposed_at: Nanoseconds = 0
        self.last_sync: Nanoseconds = 0
        self._run_queue = run_queue
        self._limits = limits or GatheringLimits()
        self._due_until: OrderedDict[bytes, Nanoseconds] = OrderedDict()  # by client, earliest first
        self._wait_ends: Nanoseconds = NEVER
        self._pauses = 0

    def answered(self, waiters: Iterable[Waiter], now: Nanoseconds) -> None:
        """Expect the clients back whose writes were just answered."""
        until = now + self._limits.due_for
        for client, _ in waiters:
            self._due_until.setdefault(client, until)

    def returned(self, client: bytes) -> None:
        """Record a client's request of any kind."""
        self._due_until.pop(client, None)

    def follows_entry(self, is_in_flight: bool, frames: int, size_bytes: int, now: Nanoseconds) -> bool:
        """Return whether the waiting frames must wait for the commit of an entry in flight."""
        until = self.proposed_at + self._limits.follow_for
        follows = is_in_flight and now < until and size_bytes < min(frames * SMALL_FRAME_BYTES, GATHERED_BYTES_MAX)
        self.follows_until = until if follows else NEVER
        return follows

    def holds(self, frames: int, size_bytes: int, now: Nanoseconds) -> bool:
        """Return whether the waiting frames must wait on. After False, they are not held again until `reset`."""
        if now < self.pause_ends < NEVER:
            return True
        if self._wait_ends == NEVER:
            self._wait_ends = now + self._limits.wait_max
        if self._pause_pays(frames, now) and now < self._wait_ends and size_bytes < GATHERED_BYTES_MAX:
            self._pauses += 1
            self.pause_ends = min(now + self._limits.pause, self._wait_ends)
            return True
        self._wait_ends = now
        self.pause_ends = NEVER
        return False

    def reset(self) -> None:
        """Record that no frame waits any more."""
        self.pause_ends = self.follows_until = self._wait_ends = NEVER
        self._pauses = 0

    def _pause_pays(self, frames: int, now: Nanoseconds) -> bool:
        due_until = self._due_until
        if len(due_until) < self._limits.callers_min:
            return False
        while due_until and next(iter(due_until.values())) <= now:
            due_until.popitem(last=False)
        if frames <= self._pauses or len(due_until) < max(self._limits.callers_min, frames // FRAMES_PER_DUE_CALLER):
            return False
        return self.last_sync < SLOW_SYNC and self._run_queue() >= self._limits.callers_min
