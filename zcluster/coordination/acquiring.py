"""One call of `acquire`, as steps: through the client's line and the store's queue, until a deadline."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import time_ns as time_of_day_ns
from typing import Any, Final

from zcluster.client.log import LOGGER
from zcluster.client.shield import run_users_code
from zcluster.client.steps import CALL_S_MIN, POLL_S, Change, Sleep, Steps, is_outage, retrying
from zcluster.coordination.line import Line
from zcluster.coordination.merging import UnderWay
from zcluster.coordination.queue import Claim, Entry, Queue, Ticket
from zcluster.errors import Closed, Error, LeaseExpired, Timeout, Unknown
from zcluster.host.platform.clock import monotonic

SHORT_LINE: Final = 32
"""In a line up to this length, each waiter whose time is up asks the store itself."""
FIRST_SLEEP_S: Final = 1.0
"""The first waiter checks its line this often: a holder that Ctrl-C interrupted may vanish without waking it."""
NAMES_MAX: Final = 5
NAMES_KEPT_S: Final = 1.0


class Taken(Timeout):
    """The lock was not free in time. Any other Timeout means that the cluster did not answer."""


def revoke(lease: Any) -> Steps[bool]:
    """Revoke a lease, and return whether the cluster answered. If it did not, the lease ends within its ttl."""
    try:
        yield lambda kv, _: lease.revoke(timeout=CALL_S_MIN)
    except Error:
        return False
    return True


def describe_holders(queue: Queue, line: Line) -> Steps[str]:
    """Name the holders, for the end of an error message. The waiters of a long line share one answer."""
    obstacles: list[Entry] = line.obstacles
    if len(line) <= SHORT_LINE or monotonic() > line.obstacles_at + NAMES_KEPT_S:
        line.obstacles_at = monotonic()
        with suppress(Error):
            obstacles = line.obstacles = yield from queue.obstacles()
    if not obstacles:
        return ""
    more = f" and {len(obstacles) - NAMES_MAX} more" if len(obstacles) > NAMES_MAX else ""
    return f"; it is held by {', '.join(repr(entry.value) for entry in obstacles[:NAMES_MAX])}{more}"


class Acquisition:
    """`pipelines` is a `kv` or a Merger; `wakeup`, an event that suits the driver; `deadline`, monotonic seconds."""

    def __init__(self, pipelines: Any, queue: Queue, line: Line, wakeup: Any, deadline: float) -> None:
        self._pipelines = pipelines
        self._queue = queue
        self._line = line
        self._waiter = line.new_waiter(wakeup)
        self._deadline = deadline
        self._lease: Any = None
        self._unrevoked: list[Any] = []

    def steps(self, value: str, ttl: float) -> Steps[Claim]:
        """Join the queue and wait for a turn, starting again after an outage or a lost lease.

        Raises:
            Taken: The lock was not free before the deadline.
            Timeout: The cluster did not answer before the deadline.
        """
        warned = False
        try:
            while True:
                try:
                    return (yield from self._attempt(value, ttl))
                except GeneratorExit:
                    raise
                except Taken:
                    self._line.leave(self._waiter)  # at once, or the waiters behind would count this one
                    yield from self._withdraw()
                    raise
                except BaseException as error:
                    yield from self._withdraw()
                    if not (is_outage(error) or isinstance(error, Unknown | LeaseExpired)):
                        raise
                    if self._is_overdue():
                        raise Timeout(f"{self._queue.name} is not held: the cluster did not answer in time") from error
                    if isinstance(error, LeaseExpired):
                        continue
                    if not warned:
                        warned = True
                        run_users_code(LOGGER.warning, "still waiting for %s: %s", self._queue.name, error)
                    yield Sleep(POLL_S)
        finally:
            self._line.leave(self._waiter)

    def _attempt(self, value: str, ttl: float) -> Steps[Claim]:
        """Go once through the client's line and the store's queue, with a new lease, and return the claim."""
        line, waiter = self._line, self._waiter
        if self._is_overdue() and not self._unrevoked and (yield from self._queue.is_taken(self._pipelines.pipeline())):
            raise Taken
        line.enter(waiter)
        yield from self._sleep_until(lambda: line.may_join(waiter))
        ticket = yield from self._join(value, ttl)
        line.joined(waiter, ticket.token, self._queue.key_of(ticket))
        while self._unrevoked:  # a restarted cluster gives their keys a fresh ttl, ahead of this one
            yield from revoke(self._unrevoked.pop())
        if not ticket.admitted:
            yield from self._sleep_until(lambda: line.is_active(waiter))
            self._check_lease()
            if not line.is_cleared(ticket):
                wait = partial(self._wait_for_change, ticket)
                last = yield from retrying(self._queue.wait(ticket), self._must_stop, wait)
                line.clear_up_to(ticket, last)
        line.occupy(waiter, ticket.lease)
        claim = yield from self._queue.take(ticket)
        self._check_open()
        self._check_lease()
        return claim

    def _join(self, value: str, ttl: float) -> Steps[Ticket]:
        pipeline = self._pipelines.pipeline()
        self._lease = pipeline.lease(ttl)
        try:
            return (yield from self._queue.join(pipeline, self._lease, value, time_of_day_ns()))
        except BaseException as error:
            if isinstance(error, GeneratorExit | Exception) and not isinstance(error, UnderWay):
                raise
            with suppress(Error):  # the caller leaves while its put may be unsent: only a pipeline cannot overtake that
                following = self._pipelines.pipeline()
                following.revoke(self._lease)
                yield lambda kv, _: following.execute(CALL_S_MIN)
            raise

    def _withdraw(self) -> Steps[None]:
        """Give up this attempt's place by revoking its lease. If that fails, the next attempt revokes it again."""
        lease, self._lease = self._lease, None
        if lease is None:
            return
        try:
            if not (yield from revoke(lease)):
                self._unrevoked.append(lease)
        finally:
            self._line.vacate(lease)

    def _sleep_until(self, ready: Callable[[], bool]) -> Steps[None]:
        """Sleep in the client's line until `ready()`, or until the waiter has to ask the store out of turn.

        Past the deadline, the waiter stays only while the line moves, because the lock may well be free.

        Raises:
            Taken: The deadline has passed, and others are ahead.
        """
        line, waiter = self._line, self._waiter
        progress, stalled_at = -1, math.inf
        while True:
            waiter.wakeup.clear()
            self._check_open()
            if ready():
                return
            now = monotonic()
            if now < self._deadline:
                longest = math.inf if line.rank(waiter) else FIRST_SLEEP_S
                yield Sleep(min(self._deadline - now, longest), waiter.wakeup)
                continue
            if line.is_crowded(waiter):
                raise Taken
            if progress != line.progress:
                progress, stalled_at = line.progress, now + CALL_S_MIN
            if now >= stalled_at:
                return
            if not line.stay_overdue(waiter):
                if line.rank(waiter) > SHORT_LINE:
                    raise Taken
                return
            yield Sleep(stalled_at - now, waiter.wakeup)

    def _wait_for_change(self, ticket: Ticket, change: Change) -> Steps[None]:
        """Wait for a change in the store, with the line marked as blocked.

        Raises:
            Taken: The time is already up, and the change has not come.
        """
        remaining = self._deadline - monotonic()
        if remaining <= 0:
            with suppress(Error):
                if change.key_ahead and not (yield from self._queue.give_up(ticket, change.key_ahead)):
                    return
            raise Taken
        self._line.block(self._waiter)
        try:
            yield change._replace(seconds=min(change.seconds, remaining), stop=self._must_stop)
        finally:
            self._line.unblock(self._waiter)
        self._check_lease()

    def _is_overdue(self) -> bool:
        return monotonic() >= self._deadline

    def _must_stop(self) -> bool:
        return not self._lease.alive or self._is_overdue()

    def _check_open(self) -> None:
        if self._line.closed:
            raise Closed(f"the client was closed while it waited for {self._queue.name}")

    def _check_lease(self) -> None:
        if not self._lease.alive:
            raise LeaseExpired("the lease ended while its holder waited")
