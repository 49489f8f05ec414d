"""Leases: keys that live as long as the program that holds them.

    lease = client.lease(ttl=10)  -->  kept alive in the background  -->  revoked, dropped, or lost with its program

The holder counts a lease's ttl from the moment it sends the request. The cluster counts from the later moment at which
it answers. So the holder always considers the lease expired before the cluster ends it, regardless of delays and
pauses.
"""

import math
import threading
from collections.abc import Callable, Generator
from types import TracebackType
from typing import Any, Final, Protocol, Self

from zcluster.base import wire
from zcluster.base.internals import HidesInternals
from zcluster.base.types import MS, Nanoseconds
from zcluster.base.wire import TTL_MS_MAX, TTL_MS_MIN
from zcluster.client.lookup import random_number
from zcluster.client.requests import Op
from zcluster.client.shield import shielded
from zcluster.errors import Error, InvalidInput, LeaseExpired, Timeout, WrongType
from zcluster.host.platform.clock import monotonic_ns
from zcluster.transport import liveness

GRANT_BYTES: Final = 32
"""The approximate size of a grant or a revoke."""
END_TIMEOUT_S = 10.0
"""The longest wait for the revoke at the end of a `with` block. If the revoke fails, the lease expires."""


def ttl_ms(ttl: float) -> int:
    """Check a ttl in seconds, and convert it to milliseconds, rounding up."""
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not TTL_MS_MIN <= ttl * 1000 <= TTL_MS_MAX:
        raise InvalidInput(f"ttl: seconds, from {TTL_MS_MIN / 1000:g} to {TTL_MS_MAX // 1000} (30 days), not {ttl!r}")
    return math.ceil(ttl * 1000)


def _call_now(function: Callable[[], object]) -> None:
    function()


class HeldLease(metaclass=HidesInternals):
    """The holder's view of a lease. It belongs to the process that took it; a forked child does not hold it.

    Attributes:
        id: The lease's id in the cluster.
        ttl: The seconds for which the lease's keys can outlive the holder. A change of leader can add to this time.
        ttl_ns: The ttl in nanoseconds.
        valid_until: The monotonic time before which the cluster will not end the lease.
        ended: The lease was lost or revoked.
        call_soon: Schedules the `on_lost` callbacks. A backend that reports lost leases while it holds a lock replaces
            this function, so that the callbacks run outside that lock.
    """

    _INTERNAL: tuple[str, ...] = ("confirm", "granted", "receive", "renew_at", "request")

    def __init__(self, ttl: float) -> None:
        self._ttl_ms = ttl_ms(ttl)
        self.id = random_number()
        self.ttl = self._ttl_ms / 1000
        self.ttl_ns: Nanoseconds = self._ttl_ms * MS
        self.valid_until: Nanoseconds = 0
        self.ended = False
        self._revoked = False
        self._forks = liveness.forks
        self._callbacks: list[Callable[[], object]] = []
        self.call_soon: Callable[[Callable[[], object]], object] = _call_now

    @property
    def alive(self) -> bool:
        """Whether the cluster certainly still has the lease. After the grant, a False value stays False."""
        return not self.ended and monotonic_ns() < self.valid_until and self._forks == liveness.forks

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call `callback` once if the lease ends without being revoked, or at once if the lease is already lost.

        Closing a cluster's client stops the renewal, and the later expiry does not call `callback`.
        """
        self._callbacks.append(callback)
        if not self._revoked and self.valid_until and not self.alive and self._forks == liveness.forks:
            self._call_back()

    def _call_back(self) -> None:
        while self._callbacks:
            callback = self._callbacks.pop(0)
            try:
                callback()
            except Exception:
                from logging import getLogger

                getLogger("zcluster").exception("on_lost: a callback raised an exception")

    # -- the grant ----------------------------------------------------------------------------------------------------
    def request(self) -> Op:
        """Return the operation that grants this lease."""
        return (wire.OP_GRANT, self.id, self._ttl_ms)

    def granted(self, asked_at: Nanoseconds) -> Self:
        """Start keeping the lease alive after its grant, which was requested at `asked_at`.

        Raises:
            Timeout: The lease has already expired.
        """
        self.confirm(asked_at)
        if not self.alive:
            raise Timeout("the cluster took longer to grant the lease than its ttl; ask for a longer one")
        self._keep_alive()
        return self

    def _keep_alive(self) -> None:
        """Hand the lease to its backend for renewal."""

    # -- renewal ------------------------------------------------------------------------------------------------------
    @property
    def renew_at(self) -> Nanoseconds:
        """The time of the next renewal: a third of the ttl after the last confirmed request."""
        return self.valid_until - 2 * self.ttl_ns // 3

    def confirm(self, asked_at: Nanoseconds) -> None:
        """Note that the cluster restarted the ttl in answer to a request sent at `asked_at`."""
        self.valid_until = max(self.valid_until, asked_at + self.ttl_ns)

    def receive(self, answer: None) -> None:
        """Note that the lease was lost."""
        self.ended = True

    def _end(self) -> None:
        """Mark the lease as revoked locally, which stops its renewal. This sends nothing and calls no callback."""
        self.ended = self._revoked = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}, ttl {self.ttl:g} s{'' if self.alive else ', over'}>"


def live_lease_id(lease: object) -> int:
    """Return the id of a lease that can still hold keys.

    Raises:
        WrongType: `lease` is not a lease.
        InvalidInput: It has not been granted yet.
        LeaseExpired: It has ended.
    """
    if not isinstance(lease, HeldLease):
        raise WrongType(f"lease must be a lease from client.lease(), not {type(lease).__name__}")
    if not lease.valid_until:
        raise InvalidInput("this lease was not granted yet: `await` it, or use it with `async with`")
    if not lease.alive:
        raise LeaseExpired(f"this lease of {lease.ttl:g} s is over; take a new one with client.lease()")
    return lease.id


class LeaseBackend(Protocol):
    """The part of a backend that a lease uses. An async backend's `write` returns an awaitable."""

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any: ...

    def keep_alive(self, lease: HeldLease) -> None: ...


class Facade(Protocol):
    @property
    def backend(self) -> LeaseBackend: ...


class Lease(HeldLease):
    """A lease from `client.lease()`. The client's background thread keeps it alive until it is revoked or dropped.

    >>> with client.lease(ttl=10) as lease:                    # doctest: +SKIP
    ...     client.kv.put("workers/7", b"busy", lease=lease)
    """

    _INTERNAL = ("grant",)

    def __init__(self, kv: LeaseBackend | Facade, ttl: float) -> None:
        """Prepare a lease on a `KV` or on its backend; `grant` requests it."""
        super().__init__(ttl)
        # This reference keeps the backend open: a backend closes when it is dropped.
        self._backend = kv.backend if hasattr(kv, "backend") else kv

    def grant(self, timeout: float) -> Lease:
        """Request the lease from the cluster, and start keeping it alive."""
        asked_at = monotonic_ns()
        self._backend.write(self.request(), GRANT_BYTES, timeout)
        return self.granted(asked_at)

    def _keep_alive(self) -> None:
        self._backend.keep_alive(self)

    def revoke(self, *, timeout: float = 10) -> bool:
        """End the lease and delete its keys. Return whether the cluster still had it."""
        self._end()
        existed: bool = self._backend.write((wire.OP_REVOKE, self.id), GRANT_BYTES, timeout)
        return existed

    def receive(self, answer: None) -> None:
        super().receive(answer)
        if self._callbacks:
            self.call_soon(self._begin_callbacks)

    def _begin_callbacks(self) -> None:
        """Run the callbacks in a thread of their own, so that a slow one does not delay the client."""
        try:
            threading.Thread(target=self._call_back, name="zcluster-lease-lost", daemon=True).start()
        except RuntimeError, MemoryError:  # no more threads
            self._call_back()

    def __enter__(self) -> Lease:
        return self

    @shielded
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Revoke the lease. If that fails, it expires after its ttl."""
        if self.alive:
            try:
                self.revoke(timeout=min(self.ttl, END_TIMEOUT_S))
            except Error:
                pass


class AsyncLease(HeldLease):
    """A lease from `client.aio.lease()`, kept alive by the event loop. `await` it, or use `async with`."""

    def __init__(self, backend: LeaseBackend, ttl: float, timeout: float) -> None:
        super().__init__(ttl)
        self._backend = backend
        self._timeout = timeout

    def __await__(self) -> Generator[Any, None, AsyncLease]:
        return self._grant().__await__()

    async def _grant(self) -> AsyncLease:
        if self.valid_until:
            return self
        asked_at = monotonic_ns()
        await self._backend.write(self.request(), GRANT_BYTES, self._timeout)
        return self.granted(asked_at)

    def _keep_alive(self) -> None:
        self._backend.keep_alive(self)

    async def revoke(self, *, timeout: float = 10) -> bool:
        """See Lease.revoke."""
        self._end()
        existed: bool = await self._backend.write((wire.OP_REVOKE, self.id), GRANT_BYTES, timeout)
        return existed

    def receive(self, answer: None) -> None:
        super().receive(answer)
        if self._callbacks:
            self.call_soon(self._call_back)

    async def __aenter__(self) -> AsyncLease:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """See Lease.__exit__."""
        if self.alive:
            try:
                await self.revoke(timeout=min(self.ttl, END_TIMEOUT_S))
            except Error:
                pass
