"""The locks that one client holds, and the guard that looks after them.

The guard is a thread, or a task in an event loop, that runs while the client holds anything. It keeps the locks and
their client from being garbage collected, notices a key that was deleted, and releases the locks of threads and tasks
that have ended. It starts late, so that a short turn costs no request.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from zcluster.client.log import LOGGER
from zcluster.client.steps import (
    CALL_S,
    POLL_S,
    Change,
    Sleep,
    Steps,
    current_revision,
    is_outage,
    run,
    run_async,
)
from zcluster.coordination.acquiring import revoke
from zcluster.coordination.line import Line
from zcluster.coordination.merging import Merger
from zcluster.coordination.owners import Owner, calling_task, calling_thread, has_ended
from zcluster.coordination.queue import BATCH_KEYS, Claim, Queue, in_order
from zcluster.errors import Closed, Error
from zcluster.host.platform.clock import monotonic, monotonic_ns
from zcluster.transport import liveness

ROUND_S: Final = 0.05
ROUND_S_PER_LOCK: Final = 0.0001
"""The guard reads the held keys at most once in ROUND_S plus this much for each of them."""
CLOSE_S: Final = 2.0


class Holding:
    """One turn, from `acquire` to `release`.

    Attributes:
        handle: weak reference to the object that acquired it.
        ended: it was released or lost.
    """

    def __init__(self, holdings: Holdings, queue: Queue, line: Line, claim: Claim, owner: Owner, handle: Any) -> None:
        self.holdings = holdings
        self.queue = queue
        self.line = line
        self.claim = claim
        self.owner = owner
        self.handle = weakref.ref(handle)
        self.began_at = monotonic()
        self.ended = False
        self._lost = False
        self._callbacks: list[Callable[[], object]] = []

    @property
    def held(self) -> bool:
        return not self.ended and self.claim.lease.alive

    def on_lost(self, callback: Callable[[], object]) -> None:
        self._callbacks.append(callback)
        if self._lost or not self.held:
            self.report_loss()

    def lose(self) -> None:
        """End the turn in this client and call its `on_lost` callbacks, unless it has ended already."""
        if self.holdings.remove(self):
            self.report_loss()

    def report_loss(self) -> None:
        """Call each callback once."""
        self._lost = True
        while True:
            try:
                callback = self._callbacks.pop(0)
            except IndexError:
                return
            try:
                callback()
            except Exception:
                LOGGER.exception("on_lost: a callback raised an exception")


class Holdings:
    """The holders and waiters of one client, among the threads of one process or the tasks of one event loop."""

    def __init__(self, client: Any, kv: Any, loop: asyncio.AbstractEventLoop | None) -> None:
        self.kv = kv
        self._queued_max: int | None = kv.backend.queued_waiters_max
        self.loop = loop
        self.pipelines = kv if loop is None else Merger(kv)
        self._client = client  # a client that is dropped is closed
        self._mutex = threading.RLock()
        self._lines: weakref.WeakValueDictionary[tuple[str, float], Line] = weakref.WeakValueDictionary()
        self._by_owner: dict[tuple[Owner, str], list[Holding]] = {}  # and by the queue's prefix
        self._changes = 0
        self._guard: threading.Thread | asyncio.Task[None] | None = None

    def line(self, queue: Queue) -> Line:
        with self._mutex:
            line = self._lines.get((queue.prefix, queue.capacity))
            if line is None:
                line = self._lines[queue.prefix, queue.capacity] = Line(queue.capacity, self._queued_max)
            return line

    def of(self, owner: Owner, prefix: str) -> list[Holding]:
        return [holding for holding in tuple(self._by_owner.get((owner, prefix), ())) if holding.held]

    def all(self) -> list[Holding]:
        with self._mutex:
            return [holding for owned in self._by_owner.values() for holding in owned]

    def close_lines(self) -> list[str]:
        """Let no waiter get its turn any more.

        Returns:
            The waiters' keys.
        """
        with self._mutex:
            return [key for line in list(self._lines.values()) for key in line.close()]

    def add(self, holding: Holding) -> None:
        """Record a new turn, start the guard if none runs, and end the turn when its lease is lost."""
        with self._mutex:
            self._start_guard()
            self._by_owner.setdefault((holding.owner, holding.queue.prefix), []).append(holding)
            self._changes += 1
        holding.claim.lease.on_lost(holding.lose)

    def remove(self, holding: Holding, *, vacate: bool = True) -> bool:
        """End a holding; with `vacate`, wake this client's next waiter.

        Returns:
            False if it had ended before.
        """
        with self._mutex:
            if holding.ended:
                return False
            holding.ended = True
            if vacate:
                holding.line.vacate(holding.claim.lease)
            self._changes += 1
            owned = self._by_owner[holding.owner, holding.queue.prefix]
            owned.remove(holding)
            if not owned:
                del self._by_owner[holding.owner, holding.queue.prefix]
            return True

    def release(self, holdings: Sequence[Holding]) -> Steps[bool]:
        """End these turns, and return whether all were held to the end.

        If the cluster does not answer, they end within their ttl.
        """
        removed = [self.remove(holding, vacate=False) for holding in holdings]
        intact = all(removed) and all(holding.claim.lease.alive for holding in holdings)
        if isinstance(self._guard, asyncio.Task) and not self._by_owner and self._guard is not calling_task():
            self._guard.cancel()  # it ends during the request below, before the caller can close the loop
            self._guard = None
        claims = [holding.claim for holding in holdings]
        pipeline = self.pipelines.pipeline()
        for claim in claims:
            pipeline.get(claim.key, meta=True)
            pipeline.revoke(claim.lease)
        seconds = min(CALL_S, max(claim.lease.ttl for claim in claims))
        try:
            results = yield lambda kv, _: pipeline.execute(seconds)
        except Error:
            return intact
        except asyncio.CancelledError:  # the loop may be ending, and cancel the batch as well
            yield from revoke(claims[0].lease)
            raise
        finally:
            for holding in holdings:
                holding.line.vacate(holding.claim.lease)
        return intact and not any(map(_was_removed, claims, results[::2], results[1::2]))

    # -- the guard ----------------------------------------------------------------------------------------------------
    def _start_guard(self) -> None:
        if self._guard is not None:
            return
        if self.loop is None:
            thread = threading.Thread(target=run, args=(self.kv, self._rounds()), name="zcluster-locks", daemon=True)
            thread.start()
            self._guard = thread
        else:
            self._guard = self.loop.create_task(self._guard_in_loop(), name="zcluster-locks")

    async def _guard_in_loop(self) -> None:
        try:
            await run_async(self.kv, self._rounds())
        except asyncio.CancelledError:
            if self._guard is calling_task():  # cancelled along with all tasks, as at the end of asyncio.run
                self._guard = None
                await self._wind_down()
            raise

    async def _wind_down(self) -> None:
        """Release the locks of tasks that end now. If the loop goes on with other holders, so does a new guard."""
        try:
            cancelled = {task for task, _ in self._by_owner if isinstance(task, asyncio.Task) and task.cancelling()}
            if cancelled:
                await asyncio.wait(cancelled, timeout=CLOSE_S)
            await run_async(self.kv, self._release_abandoned(report=False))
        finally:
            asyncio.get_running_loop().call_later(ROUND_S, self._resume_guard)

    def _resume_guard(self) -> None:
        if self._by_owner:
            self._start_guard()

    def _rounds(self) -> Steps[None]:
        """Run the guard until nothing is held: release the locks of ended owners, and notice deleted keys."""
        next_round = monotonic() + ROUND_S
        while True:
            yield Sleep(max(0.0, next_round - monotonic()))
            with self._mutex:
                if not self._by_owner:
                    self._guard = None
                    return
                starts = [holding.began_at for holding in self.all()]
            next_round = min(starts) + ROUND_S
            if next_round > monotonic():  # only short turns so far
                continue
            next_round = monotonic() + ROUND_S + ROUND_S_PER_LOCK * len(starts)
            try:
                yield from self._release_abandoned(report=True)
                yield from self._check_keys()
            except Closed:
                for holding in self.all():
                    self._lose(holding, report=threading.main_thread().is_alive())  # not while the program exits
            except Exception as error:  # if an outage lasts, the leases report the loss
                if not is_outage(error):
                    LOGGER.warning("cannot check the keys of held locks: %r", error)
                yield Sleep(POLL_S)

    def _release_abandoned(self, *, report: bool) -> Steps[None]:
        """Release the locks of owners that have ended. With `report`, call `on_lost`, for work they left running."""
        while abandoned := [holding for holding in self.all() if has_ended(holding.owner)][:BATCH_KEYS]:
            for holding in abandoned:
                LOGGER.warning("releasing %s: the thread or task that held it has ended", holding.queue.name)
                if (handle := holding.handle()) is not None:
                    handle._forget(holding)
                if report:
                    self._report_loss(holding)
            yield from self.release(abandoned)

    def _check_keys(self) -> Steps[None]:
        """Compare the held keys with the store, then wait until they or their owners may have changed."""
        changes, holdings = self._changes, self.all()
        if not holdings:
            return
        keys = [holding.claim.key for holding in holdings]
        revision = yield from current_revision()
        tokens = {entry.key: entry.token for entry in (yield from in_order(keys))}
        for holding in holdings:
            if tokens.get(holding.claim.key) != holding.claim.token:
                self._lose(holding)

        def is_outdated() -> bool:
            return self._changes != changes or any(has_ended(holding.owner) for holding in holdings)

        if not is_outdated():
            yield Change(_common_prefix(keys), revision, stop=is_outdated, stop_check_s=POLL_S)

    def _lose(self, holding: Holding, *, report: bool = True) -> None:
        if self.remove(holding) and report:
            self._report_loss(holding)

    def _report_loss(self, holding: Holding) -> None:
        """Run the callbacks outside the guard, which they must not hold up."""
        if self.loop is not None:
            self.loop.call_soon(holding.report_loss)
            return
        try:
            threading.Thread(target=holding.report_loss, name="zcluster-lock-lost", daemon=True).start()
        except RuntimeError, MemoryError:  # no more threads
            holding.report_loss()


def _was_removed(claim: Claim, stored: Any, lease_existed: Any) -> bool:
    """Whether a release found its key changed, other than by a ttl that ran out while the release was on its way."""
    if isinstance(stored, Error) or stored.revision == claim.token:
        return False
    return lease_existed is True or monotonic_ns() < claim.lease.valid_until


def _common_prefix(keys: Sequence[str]) -> str:
    first, last = min(keys), max(keys)
    return first[: next((i for i, letter in enumerate(first) if letter != last[i]), len(first))]


_registry: weakref.WeakValueDictionary[tuple[int, int], Holdings] = weakref.WeakValueDictionary()
_registry_mutex = threading.RLock()


def _reset_after_fork() -> None:
    global _registry, _registry_mutex
    _registry, _registry_mutex = weakref.WeakValueDictionary(), threading.RLock()


liveness.after_fork(_reset_after_fork)


def holdings_of(client: Any, loop: asyncio.AbstractEventLoop | None) -> Holdings:
    """Return a client's holdings for its threads, or for one event loop.

    Raises:
        Closed: The client has been closed.
    """
    kv = client.kv
    with _registry_mutex:
        holdings = _registry.get((id(kv), id(loop)))
        if holdings is None:
            holdings = _registry[id(kv), id(loop)] = Holdings(client, kv, loop)
            kv.has_locks = True
        return holdings


def release_at_close(stores: Sequence[object], blocking_kv: Callable[[], Any]) -> None:
    """Free the locks and queue places of a client that is about to close. Holders other than the caller lose theirs.

    Args:
        stores: the client's `kv`, that of its `aio`, or both.
        blocking_kv: returns the client's `kv`.
    """
    with _registry_mutex:
        closing = [holdings for holdings in _registry.values() if any(holdings.kv is kv for kv in stores)]
    keys = []
    for holdings in closing:
        keys += holdings.close_lines()
        for holding in holdings.all():
            keys.append(holding.claim.key)
            if holding.owner in (calling_thread(), calling_task()) or has_ended(holding.owner):
                holdings.remove(holding)
            else:
                holding.lose()
    with suppress(Error):  # then they end with their ttl
        for start in range(0, len(keys), BATCH_KEYS):
            pipeline = blocking_kv().pipeline()
            for key in keys[start : start + BATCH_KEYS]:
                pipeline.delete(key)
            pipeline.execute(CLOSE_S)
