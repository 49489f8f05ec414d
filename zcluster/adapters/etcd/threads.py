"""The blocking etcd backend, with its connection and the thread that renews its leases."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import wait
from functools import partial
from typing import Any, Final, NoReturn, TypeVar

import grpc

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.address import CHANNEL_OPTIONS, EtcdAddress
from zcluster.adapters.etcd.attempts import (
    CLOSED,
    LOCAL,
    NO_LOGIN,
    READ,
    UNREACHABLE,
    Attempts,
    StaleToken,
    backoff,
    refusal,
)
from zcluster.adapters.etcd.leases import EtcdLease, RemoteLease, Renewals, boot_ns
from zcluster.adapters.etcd.store import CHANCE, QUEUED_WAITERS_MAX, SETTINGS, UPDATES, check_fork, read_steps
from zcluster.adapters.etcd.updates import GRACE_S, INTERRUPTED, Batch, Update, UpdateQueues
from zcluster.adapters.etcd.watches import Feed, LazyFeed, ThreadFeed
from zcluster.client.kv.backend import Backend
from zcluster.client.kv.lease import HeldLease, Lease
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, timeout_ns
from zcluster.errors import Closed, Error, NotRunning, Timeout, Unknown
from zcluster.transport import liveness

T = TypeVar("T")

REACH_S: Final = 2.0
"""The time a node gets to accept a connection before the next one is tried."""
LOGIN_S: Final = 10.0
PROBE: Final = m.RangeRequest(key=b"\0", count_only=True, serializable=True)
LEADER: Final = ("hasleader", "true")
"""Makes a node that knows no leader fail a request instead of holding it."""


class Connection:
    """A thread-safe connection to all nodes of an etcd cluster. It uses one node until that one fails."""

    def __init__(self, address: EtcdAddress) -> None:
        check_fork()
        self.address = address
        self.closed = False
        self._forks = liveness.forks
        credentials = address.credentials()
        options = [*CHANNEL_OPTIONS]
        self._channels = [
            grpc.insecure_channel(target, options)
            if credentials is None
            else grpc.secure_channel(target, credentials, options)
            for target in address.targets
        ]
        self._stubs: dict[tuple[int, str], Any] = {}
        self._reached = [False] * len(self._channels)
        self._current = 0
        self.feeds: set[Feed] = set()
        self._updates = UpdateQueues()
        self._metadata: tuple[tuple[str, str], ...] | None = None if address.name else (LEADER,)
        self._logging_in = threading.Lock()

    def run(self, steps: calls.Calls[T], timeout: float) -> T:
        """Send the requests that `steps` yields, and return its result or raise its error."""
        give_up = time.monotonic() + timeout_ns(timeout) / 1e9
        try:
            request = next(steps)
            while True:
                try:
                    if isinstance(request, calls.Backoff):
                        time.sleep(backoff(request.conflicts, CHANCE.random(), give_up - time.monotonic()))
                        answer = None
                    else:
                        answer = self._ask(request, give_up)
                except Error as error:
                    request = steps.throw(error)
                else:
                    request = steps.send(answer)
        except StopIteration as done:
            result: T = done.value
            return result

    def _ask(self, request: calls.Request, give_up: float) -> Any:
        attempts = Attempts(request.kind, give_up, self.address.shown)
        is_login = request.method is m.AUTHENTICATE
        while True:
            index, code, detail = self._current, "UNAVAILABLE", UNREACHABLE
            try:
                metadata = (LEADER,) if is_login else self._metadata or self._log_in(give_up)
                if request.kind == LOCAL:
                    metadata = metadata[1:]
                span = attempts.span(time.monotonic())
                if self._reached[index] or self.reach(index, span):
                    return self._stub(index, request.method)(request.message, timeout=span, metadata=metadata)
            except grpc.RpcError as error:
                code, detail = error.code().name, error.details() or ""
            except ValueError:  # gRPC's word for a closed channel
                self._check_open()
                raise
            try:
                pause = attempts.failed(code, detail, time.monotonic())
            except StaleToken:
                self._metadata = None
            else:
                self.leave(index)
                time.sleep(pause)

    def _log_in(self, give_up: float) -> tuple[tuple[str, str], ...]:
        """One caller asks, the others wait for its token: etcd takes a tenth of a second to check a password."""
        if not self._logging_in.acquire(timeout=max(0.0, give_up - time.monotonic())):
            raise Timeout(NO_LOGIN)
        try:
            if (metadata := self._metadata) is None:
                message = m.AuthenticateRequest(name=self.address.name, password=self.address.password)
                answer = self._ask(calls.Request(m.AUTHENTICATE, message, READ), give_up)
                metadata = self._metadata = (LEADER, ("token", answer.token))
            return metadata
        finally:
            self._logging_in.release()

    def _stub(self, index: int, method: m.Method) -> Any:
        stub = self._stubs.get((index, method.path))
        if stub is None:
            make = self._channels[index].stream_stream if method is m.WATCH else self._channels[index].unary_unary
            stub = self._stubs[index, method.path] = make(method.path, method.serialize, method.parse)
        return stub

    def reach(self, index: int, seconds: float) -> bool:
        """Return whether a node answers, waiting briefly if needed.

        A request that cannot be retried goes only to a node that has answered, since a silent one would leave it
        Unknown.
        """
        if self._reached[index]:
            return True
        self._check_open()
        try:
            self._stub(index, m.RANGE)(PROBE, timeout=min(seconds, REACH_S))
        except grpc.RpcError as error:
            silent = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            if silent and not (error.details() or "").startswith("etcdserver"):
                return False
        except ValueError:
            self._check_open()
            raise
        self._reached[index] = True
        return True

    def leave(self, index: int) -> None:
        """Move on from a node that did not answer."""
        self._reached[index] = False
        if self._current == index:
            self._current = (index + 1) % len(self._channels)

    def open_watch(self, requests: Iterator[Any]) -> tuple[int, Any]:
        """Open a stream to the present node. Returns: the node, and gRPC's call. Raises: Closed, Timeout."""
        self._check_open()
        index = self._current
        metadata = self._metadata or self._log_in(time.monotonic() + LOGIN_S)
        if not self.reach(index, REACH_S):
            self.leave(index)
            raise Timeout(f"etcd at {self.address.shown} was not reached")
        try:
            return index, self._stub(index, m.WATCH)(requests, metadata=metadata)
        except ValueError:
            self._check_open()
            raise

    def start_renewal(self, lease: RemoteLease) -> tuple[int, Any]:
        """Send a keep-alive to the present node. Returns: the node, and gRPC's future. Raises: Closed, Timeout."""
        index = self._current
        metadata = self._metadata or self._log_in(time.monotonic() + REACH_S)
        message = m.LeaseKeepAliveRequest(ID=lease.id)
        try:
            stub = self._stub(index, m.KEEP_ALIVE)
            return index, stub.future(message, timeout=lease.seconds_left(), metadata=metadata)
        except ValueError:
            self._check_open()
            raise

    def update(self, update: Update) -> Any:
        """Increment or append; see `updates`. The first caller writes, and leaves later batches to a thread."""
        if self._updates.add(update) and (batch := self._updates.take(update.target)):
            try:
                self._write_batch(batch)
            finally:
                if batch := self._updates.take(update.target):
                    threading.Thread(target=self._write_batches, args=(batch,), daemon=True).start()
        try:
            wait([update.future], update.seconds)
        finally:
            is_withdrawn = update.future.cancel()
        if not is_withdrawn:
            wait([update.future], GRACE_S)
        return update.result()

    def _write_batch(self, batch: Batch) -> None:
        outcome: list[Any] | Exception = Unknown(INTERRUPTED)
        try:
            outcome = self.run(batch.steps(), batch.seconds_left())
        except Exception as error:
            outcome = error
        finally:
            batch.settle(outcome)

    def _write_batches(self, batch: Batch | None) -> None:
        while batch is not None:
            self._write_batch(batch)
            batch = self._updates.take(batch.target)

    def log_in_again(self) -> None:
        if self._metadata != (LEADER,):  # else there is no user
            self._metadata = None

    def _check_open(self) -> None:
        if self.closed:
            raise Closed(CLOSED)
        if self._forks != liveness.forks:
            check_fork()

    def close(self) -> None:
        self.closed = True
        if self._forks == liveness.forks:
            for channel in self._channels:
                channel.close()


class LeaseKeeper:
    """Keeps a client's leases alive, in a thread that runs while there are any. See `leases`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._renewals = Renewals()
        self._lock = threading.Lock()
        self._runs = False
        self.changed = threading.Event()

    def keep(self, lease: RemoteLease) -> None:
        with self._lock:
            self._renewals.add(lease)
            self.changed.set()
            if not self._runs:
                self._runs = True
                threading.Thread(target=self._run, name="zcluster-etcd-leases", daemon=True).start()

    def _run(self) -> None:
        while True:
            self.changed.clear()  # before the turn: a lease that is granted during it ends the wait at once
            pause = self._renewals.turn(self._renew)
            with self._lock:
                if not self._renewals or self._connection.closed:
                    self._runs = False
                    return
            self.changed.wait(pause)

    def _renew(self, lease: RemoteLease) -> None:
        if lease.silent_node is not None:
            self._connection.leave(lease.silent_node)
        asked_at = boot_ns()
        try:
            node, call = self._connection.start_renewal(lease)
        except Error:
            lease.renewal_failed()
        else:
            lease.silent_node = node
            call.add_done_callback(partial(self._answered, lease, node, asked_at))

    def _answered(self, lease: RemoteLease, node: int, asked_at: int, call: Any) -> None:
        try:
            self._renewals.answered(lease, node, asked_at, call.result().TTL)
        except grpc.FutureCancelledError:  # the client is closed
            pass
        except grpc.RpcError as error:
            if isinstance(refusal(error.details() or ""), StaleToken):
                self._connection.log_in_again()
            else:
                self._connection.leave(node)
            lease.renewal_failed()
            self.changed.set()


class EtcdBackend(Backend):
    """The blocking backend of an etcd cluster. docs/adapters.md lists how it differs from a zcluster cluster."""

    settings = SETTINGS
    queued_waiters_max = QUEUED_WAITERS_MAX

    def __init__(self, address: EtcdAddress) -> None:
        self._connection = Connection(address)
        self._keeper = LeaseKeeper(self._connection)

    def check_running(self) -> None:
        """Raises: NotRunning, if no node takes a connection."""
        count = len(self._connection.address.targets)
        for index in range(count):
            if self._connection.reach(index, REACH_S):
                self._connection._current = index
                return
        where = self._connection.address.shown
        raise NotRunning(
            f"no etcd takes connections at {where}: start it, or correct the address. If it uses TLS, it must "
            "accept the files of ?ca=FILE&cert=FILE&key=FILE"
        )

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        if op[0] in UPDATES:
            return self._connection.update(Update(op, timeout))
        return self._connection.run(calls.execute(op), timeout)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        return self._connection.run(read_steps(op, consistency), timeout)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        return self._connection.run(calls.pipeline(ops), timeout)

    def new_lease(self, ttl: float) -> Lease:
        return EtcdLease(self, ttl)

    def keep_alive(self, lease: HeldLease) -> None:
        assert isinstance(lease, RemoteLease)
        self._keeper.keep(lease)

    def new_feed(self) -> LazyFeed:
        return LazyFeed(partial(ThreadFeed, connection=self._connection))

    def close(self) -> None:
        """Calls under way raise Closed, or Unknown if they may have been applied. Idempotent."""
        self._connection.close()
        self._keeper.changed.set()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client's kv cannot be pickled; the client can")
