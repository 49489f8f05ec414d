"""Leases on etcd: their clock and their renewal.

etcd runs on other machines, which go on while this one is suspended. So a lease counts with CLOCK_BOOTTIME, which
includes that time; `time.monotonic` does not. Each lease is renewed on its own schedule, and no renewal waits for
another. An unanswered one is repeated at the next node, and its answer still counts if it arrives in time. But while
its node answers other renewals it is only slow, and a repetition would add to the load.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakSet

import grpc

from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.connection import CHANNEL_CLOSED, REACH_S, Connection
from zcluster.adapters.etcd.key_leases import is_key_lease
from zcluster.base.types import MS, Nanoseconds
from zcluster.client.kv.lease import AsyncLease, HeldLease, Lease
from zcluster.client.lookup import random_number
from zcluster.client.steps import Sleep, Steps
from zcluster.errors import Error
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic, monotonic_ns
from zcluster.transport import liveness

RETRY_NS: Final = 250 * MS
"""After a renewal that has failed."""
SOON_NS: Final = 50 * MS
"""Leases that are due within this time are renewed together."""
SLEEP_NS_MAX: Final = 1_000 * MS
"""Timers stand still during a suspend, so a keeper checks the clock at least this often."""


def boot_ns() -> Nanoseconds:
    return platform.boot_ns()


def _suspended_ns() -> Nanoseconds:
    """How far CLOCK_BOOTTIME is ahead of the monotonic clock; in this order of reading, never too much."""
    return boot_ns() - monotonic_ns()


class RemoteLease(HeldLease):
    """A lease whose time includes suspends.

    Attributes:
        deadline: `valid_until` on the clock of `boot_ns`.
        retry_at: no renewal is sent before this time, on the same clock.
        silent_node: the node that has not answered the last renewal.
        restores: the count of etcd's restores at the grant. After a further one, the lease's keys may be gone or back.
    """

    deadline: Nanoseconds = 0
    retry_at: Nanoseconds = 0
    silent_node: int | None = None
    restores = 0

    def __init__(self, *arguments: Any) -> None:
        self._suspended_at_first = _suspended_ns()
        super().__init__(*arguments)
        while is_key_lease(self.id):
            self.id = random_number()

    @property
    def valid_until(self) -> Nanoseconds:
        return self.deadline and self.deadline - _suspended_ns()

    @valid_until.setter
    def valid_until(self, until: Nanoseconds) -> None:
        """Set by the grant. A suspend since the lease was made may have come after the request, so it counts."""
        self.deadline = until and until + self._suspended_at_first

    @property
    def alive(self) -> bool:
        return not self.ended and boot_ns() < self.deadline and self._forks == liveness.forks

    @property
    def due_at(self) -> Nanoseconds:
        """The time of the next renewal: when two thirds of the ttl are left, but not before `retry_at`."""
        return max(self.deadline - 2 * self.ttl_ns // 3, self.retry_at)

    def seconds_left(self) -> float:
        return max(self.deadline - boot_ns(), MS) / 1e9

    def renewed(self, asked_at: Nanoseconds, granted_s: int) -> None:
        """Take etcd's answer to a renewal sent at `asked_at`. A lease that was over stays over."""
        self.silent_node = None
        if granted_s > 0 and self.alive:
            self.deadline = max(self.deadline, asked_at + self.ttl_ns)
        else:
            self.lose()

    def renewal_failed(self) -> None:
        self.silent_node = None
        self.retry_at = min(self.retry_at, boot_ns() + RETRY_NS)

    def lose(self) -> None:
        """End the lease in this process as lost, unless it has ended. Nothing is sent to etcd."""
        if not self.ended:
            self.receive(None)


class EtcdLease(RemoteLease, Lease):
    """A `Lease` on etcd's clock."""


class AsyncEtcdLease(RemoteLease, AsyncLease):
    """An `AsyncLease` on etcd's clock."""


class Renewals:
    """The leases of one connection. A dropped lease is forgotten, and ends by itself. Safe for many threads."""

    def __init__(self) -> None:
        self._leases: WeakSet[RemoteLease] = WeakSet()
        self._lock = threading.Lock()
        self._answered_at: dict[int, Nanoseconds] = {}  # by node

    def __bool__(self) -> bool:
        return bool(self._leases)

    def add(self, lease: RemoteLease) -> None:
        with self._lock:
            self._leases.add(lease)

    def answered(self, lease: RemoteLease, node: int, asked_at: Nanoseconds, granted_s: int) -> None:
        self._answered_at[node] = boot_ns()
        lease.renewed(asked_at, granted_s)

    def _is_only_slow(self, lease: RemoteLease, now: Nanoseconds) -> bool:
        """Return whether the node that owes this lease an answer has recently answered another renewal."""
        answered_at = None if lease.silent_node is None else self._answered_at.get(lease.silent_node)
        return answered_at is not None and now - answered_at < lease.ttl_ns // 6

    def turn(self, renew: Callable[[RemoteLease], object], restores: int = 0) -> float:
        """End the leases that have run out or predate a restore, and start `renew` for those that are due.

        Returns:
            Seconds to sleep.
        """
        with self._lock:
            leases = list(self._leases)
        wake_at = boot_ns() + SLEEP_NS_MAX
        for lease in leases:
            if not lease.alive or lease.restores < restores:
                lease.lose()
                with self._lock:
                    self._leases.discard(lease)
                continue
            if lease.due_at <= (now := boot_ns()) + SOON_NS:
                lease.retry_at = now + lease.ttl_ns // 6
                if not self._is_only_slow(lease, now):
                    renew(lease)
            wake_at = min(wake_at, lease.due_at, lease.deadline)
        return max(0, wake_at - boot_ns()) / 1e9


class LeaseKeeper:
    """Renews the leases of one connection, in a thread or a task that runs while there are any.

    Attributes:
        changed: ends the wait for the next turn.
    """

    def __init__(self, connection: Connection) -> None:
        self.changed = connection.new_event()
        self._connection = connection
        self._renewals = Renewals()
        self._lock = threading.Lock()
        self._runs = False

    def keep(self, lease: RemoteLease) -> None:
        lease.restores = self._connection.history.seen.restores
        with self._lock:
            self._renewals.add(lease)
            self.changed.set()
            if not self._runs:
                self._runs = True
                self._connection.spawn(self._run(), "zcluster-etcd-leases", on_cancel=self._cancelled)

    def _cancelled(self) -> None:
        self._runs = False

    def _run(self) -> Steps[None]:
        while True:
            self.changed.clear()  # before the turn: a lease that is granted during it ends the wait at once
            with suppress(Error):  # the renewals that are due then fail, and are retried
                yield from self._connection.log_in(monotonic() + REACH_S)
            pause = self._renewals.turn(self._renew, self._connection.history.seen.restores)
            with self._lock:
                if not self._renewals or self._connection.closed:
                    self._runs = False
                    return
            yield Sleep(pause, self.changed)

    def _renew(self, lease: RemoteLease) -> None:
        """Send one renewal without waiting for its answer. Leave the node first if it has not answered the last."""
        connection = self._connection
        if lease.silent_node is not None:
            connection.leave(lease.silent_node)
        node, metadata, asked_at = connection.current, connection.metadata, boot_ns()
        if metadata is None:
            lease.renewal_failed()
            return
        with suppress(*CHANNEL_CLOSED):
            message = m.LeaseKeepAliveRequest(ID=lease.id)
            call = connection.start_call(connection.stub(node, m.KEEP_ALIVE), message, lease.seconds_left(), metadata)
            lease.silent_node = node
            call.add_done_callback(partial(self._answered, lease, node, asked_at))

    def _answered(self, lease: RemoteLease, node: int, asked_at: Nanoseconds, call: Any) -> None:
        if call.cancelled():  # the client is closed
            return
        error = call.exception()
        if error is None:
            self._renewals.answered(lease, node, asked_at, call.result().TTL)
        elif isinstance(error, grpc.RpcError):
            self._connection.call_failed(node, error)
            lease.renewal_failed()
            self.changed.set()
