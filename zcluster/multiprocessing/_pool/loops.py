"""Recognize a loop of `apply_async` calls, and decide how long its calls wait for the next ones.

A *loop* is a series of calls in which each closely follows the previous one, with no wait for a result in between.
Workers keep up with a loop of quick calls, so each call would wake several processes. The calls are therefore *held*
for a moment, and then leave together: as shares (`shares`), or else in one message to the router.

Rules:
  * A call is pickled at once, whether it is held or not.
  * A loop's first call for each worker is not held.
  * The hold ends when the program waits for a result, asks whether one is ready, submits another kind of request, or
    closes the pool.
  * A program may also wait by other means, such as a queue. So calls are held for HOLD_NS only if the previous loop
    ended with a wait for a result. Otherwise they are held at most as long as their loop has already taken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zcluster.base.types import MS, Nanoseconds
from zcluster.client.shield import shielded
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.multiprocessing._pool.traffic import PoolSubmitter, PoolTask

GAP_NS: Final = MS // 5
"""A loop ends if the program takes longer than this between two calls."""
HOLD_NS: Final = 4 * MS
HOLD_NS_MIN: Final = 1 * MS
"""The channel's timers cannot end a shorter hold in time."""


class Loop:
    """The latest loop of one pool. Threads may race on its attributes, which decide only when calls leave."""

    def __init__(self, traffic: PoolSubmitter) -> None:
        self._traffic = traffic
        self._began: Nanoseconds = 0
        self._goes_on_until: Nanoseconds = 0
        self._calls = 0
        self._is_awaited = False  # the loop has ended with a prompt wait for a result
        self._was_awaited = self._was_long = False  # of the previous loop

    def send(self, task: PoolTask, called_at: Nanoseconds) -> None:
        """Send the pickled task of an `apply_async` that began at `called_at`. The caller must be `@shielded`."""
        traffic = self._traffic
        if called_at > self._goes_on_until and not traffic.dealer.due_at:
            self._was_awaited, self._was_long = self._is_awaited, self._calls > 1
            self._began, self._calls, self._is_awaited = called_at, 0, False
        self._calls += 1
        hold_ns = 0
        task.flags |= p.WANTS_LOAN
        if task.buffers is None and not task.trace and len(task.payload) < p.INLINE_BYTES_MAX:
            # A single call needs no share, and a loan of one worker is enough for it.
            task.may_share = self._calls > 1 or self._was_long or bool(traffic.link.calls)
            if self._calls > traffic.link.sender.workers:
                hold_ns = HOLD_NS if self._was_awaited else min(called_at - self._began, HOLD_NS)
        traffic.send(task, False, hold_ns if hold_ns >= HOLD_NS_MIN else 0)
        self._goes_on_until = monotonic_ns() + GAP_NS

    def end(self) -> None:
        """End the loop and send all buffered tasks, because the program needs a result. Any thread may call this."""
        if self._goes_on_until:
            self._is_awaited, self._goes_on_until = monotonic_ns() <= self._goes_on_until, 0
            if self._traffic.dealer.due_at or self._traffic.link.outbox:
                self._flush()

    @shielded
    def _flush(self) -> None:
        link = self._traffic.link
        if link.forks == liveness.forks and not link.channel.is_entered():  # otherwise the timers send the tasks
            with link.channel.lock:
                self._traffic.dealer.advance()
