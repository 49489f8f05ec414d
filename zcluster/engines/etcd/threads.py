"""etcd for threads: `EtcdKV`, with the calls of `zcluster.client.kv.KV`."""

from __future__ import annotations

import threading
import time
from collections import deque
from types import TracebackType
from typing import Any, Final, Literal, NoReturn, TypeVar, overload
from weakref import WeakSet

import grpc

from zcluster.client.lease import HeldLease, Lease
from zcluster.client.pipeline import Pipeline
from zcluster.client.requests import Consistency, Op, Ops, Versioned, checked_revision, text, timeout_ns, versioned
from zcluster.client.transaction import Transaction
from zcluster.client.watch import Change
from zcluster.engines.etcd import calls
from zcluster.engines.etcd import messages as m
from zcluster.engines.etcd.address import CHANNEL_OPTIONS, EtcdAddress
from zcluster.engines.etcd.attempts import (
    CLOSED,
    LOCAL,
    NO_LOGIN,
    READ,
    UNREACHABLE,
    Attempts,
    StaleToken,
    needs_login,
    refusal,
)
from zcluster.engines.etcd.store import BUILDER, changes_of, check_fork, is_serializable, watch_request
from zcluster.errors import Closed, Compacted, Error, NotRunning, Timeout, Unknown
from zcluster.transport import liveness

T = TypeVar("T")

REACH_S: Final = 2.0
"""So long a node may take to accept a connection before another one is tried."""
AGAIN_S: Final = 0.25
SOON_NS: Final = 50_000_000
"""Leases that are due within this time are kept alive together."""
PROBE: Final = m.RangeRequest(key=b"\0", count_only=True, serializable=True)
LEADER: Final = ("hasleader", "true")
"""A node that knows no leader says so, instead of letting a request wait."""


class Connection:
    """To all nodes of an etcd cluster; one of them is asked until it fails. Safe for many threads."""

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
        self._metadata: tuple[tuple[str, str], ...] | None = None if address.name else (LEADER,)
        self._logging_in = threading.Lock()

    def run(self, steps: calls.Calls[T], timeout: float) -> T:
        """Carry out a call. Raises: what it raises."""
        give_up = time.monotonic() + timeout_ns(timeout) / 1e9
        try:
            request = next(steps)
            while True:
                try:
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
            make = self._channels[index].unary_stream if method is m.WATCH else self._channels[index].unary_unary
            stub = self._stubs[index, method.path] = make(method.path, method.serialize, method.parse)
        return stub

    def reach(self, index: int, seconds: float) -> bool:
        """Whether that node answers, if need be after waiting for it a moment. What may not be repeated is sent to no
        other: one that never answers would take it along."""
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
        """That node did not answer: ask the next one."""
        self._reached[index] = False
        if self._current == index:
            self._current = (index + 1) % len(self._channels)

    def start(self, method: m.Method, message: Any, timeout: float | None) -> tuple[int, Any]:
        """Send one request to the present node. Returns: the node, and gRPC's call. Raises: Closed, Timeout."""
        index = self._current
        metadata = self._metadata or self._log_in(time.monotonic() + REACH_S)
        if not self.reach(index, REACH_S):
            self.leave(index)
            raise Timeout(f"etcd at {self.address.shown} was not reached")
        stub = self._stub(index, method)
        try:
            if method is m.WATCH:
                return index, stub(message, metadata=metadata)
            return index, stub.future(message, timeout=timeout, metadata=metadata)
        except ValueError:
            self._check_open()
            raise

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
    """Keeps a client's leases alive, each a third of its ttl after it was last asked for, in a thread that runs while
    there are any. A dropped lease is forgotten, and ends by itself."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._leases: WeakSet[HeldLease] = WeakSet()
        self._changed = threading.Condition()
        self._runs = False

    def keep(self, lease: HeldLease) -> None:
        with self._changed:
            self._leases.add(lease)
            self._changed.notify()
            if not self._runs:
                self._runs = True
                threading.Thread(target=self._run, name="zcluster-etcd-leases", daemon=True).start()

    def _run(self) -> None:
        while True:
            pause = self._turn()
            with self._changed:
                if not self._leases or self._connection.closed:
                    self._runs = False
                    return
                self._changed.wait(pause)

    def _turn(self) -> float:
        """Returns: seconds until the next one."""
        now = time.monotonic_ns()
        with self._changed:
            held = list(self._leases)
        for lease in held:
            if not lease.ended and lease.valid_until <= now:
                lease.receive(None)
            if lease.ended:
                self._leases.discard(lease)
        held = [lease for lease in held if not lease.ended]
        due = [lease for lease in held if lease.renew_at <= now + SOON_NS]
        if due and not self._renew(due):
            return AGAIN_S
        return min((max(0, lease.renew_at - time.monotonic_ns()) / 1e9 for lease in held if not lease.ended), default=0)

    def _renew(self, due: list[HeldLease]) -> bool:
        """Returns: whether etcd has answered."""
        asked_at = time.monotonic_ns()
        seconds = min(lease.ttl for lease in due) / 6
        try:
            started = [
                (lease, *self._connection.start(m.KEEP_ALIVE, m.LeaseKeepAliveRequest(ID=lease.id), seconds))
                for lease in due
            ]
        except Error:
            return False
        answered = True
        for lease, index, call in started:
            try:
                if call.result().TTL > 0:
                    lease.confirm(asked_at)
                else:
                    lease.receive(None)
                    self._leases.discard(lease)
            except grpc.RpcError as error:
                answered = False
                if isinstance(refusal(error.details() or ""), StaleToken):
                    self._connection.log_in_again()
                else:
                    self._connection.leave(index)
            except grpc.FutureCancelledError:
                return False
        return answered


class EtcdLease(Lease):
    """See `zcluster.client.lease.Lease`."""

    _kv: Any

    def _keep_alive(self) -> None:
        self._kv._keeper.keep(self)

    def receive(self, answer: None) -> None:
        HeldLease.receive(self, answer)
        if self._callbacks:
            self._begin_callbacks()


class EtcdWatch:
    """See `zcluster.client.watch.Watch`. etcd sends the changes of one revision together, so after a lost connection it
    goes on with the next revision."""

    def __init__(self, kv: EtcdKV, connection: Connection, prefix: str, revision: int) -> None:
        self._kv = kv  # a client that is dropped is closed
        self._connection = connection
        self.prefix = prefix
        self.revision = revision
        self._changes: deque[Change] = deque()
        self._was_refused = False
        self._stream: tuple[int, Any] | None = None
        self._ended = threading.Event()

    @property
    def closed(self) -> bool:
        return self._ended.is_set()

    def __iter__(self) -> EtcdWatch:
        return self

    def __next__(self) -> Change:
        while not self._changes or self.closed:
            if self.closed:
                raise StopIteration
            self._receive()
        return self._changes.popleft()

    def _receive(self) -> None:
        """Wait for what etcd sends next."""
        stream = self._stream
        try:
            if stream is None:
                stream = self._stream = self._connection.start(m.WATCH, watch_request(self.prefix, self.revision), None)
                if self.closed:  # at this moment, by another thread
                    stream[1].cancel()
                    return
            answer = next(stream[1], None)
        except Timeout:
            self._ended.wait(AGAIN_S)
            return
        except grpc.RpcError as error:
            self._interrupted(stream, error.details() or "")
            return
        if answer is None:
            self._interrupted(stream, "")
        elif answer.canceled:
            self._refused(answer)
        else:
            self._was_refused = False
            self._changes.extend(changes_of(answer))
            self.revision = self._changes[-1].revision if self._changes else self.revision

    def _interrupted(self, stream: tuple[int, Any] | None, detail: str) -> None:
        self._stream = None
        if self.closed:
            return
        if self._connection.closed:
            self.close()
            raise Closed(CLOSED)
        if stream is not None:
            self._connection.leave(stream[0])
        self._ended.wait(AGAIN_S)

    def _refused(self, answer: Any) -> None:
        self._stream = None
        error = Compacted() if answer.compact_revision else refusal(answer.cancel_reason)
        if needs_login(error, self._was_refused):
            self._was_refused = True
            self._connection.log_in_again()
            return
        self.close()
        if isinstance(error, Compacted):
            error = Compacted(self._kv.revision())
        raise error or Unknown(f"etcd ended the watch: {answer.cancel_reason}")

    def close(self) -> None:
        self._ended.set()
        if self._stream is not None:
            self._stream[1].cancel()

    def __enter__(self) -> EtcdWatch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class EtcdKV:
    """The keys of an etcd cluster. The calls and their promises are those of `zcluster.client.kv.KV`; docs/engines.md
    has what differs."""

    def __init__(self, address: EtcdAddress) -> None:
        self._connection = Connection(address)
        self._keeper = LeaseKeeper(self._connection)
        self._run = self._connection.run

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

    def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        if ttl is None and lease is None:
            op, _ = BUILDER.put(key, value)
        else:
            op, _ = BUILDER.put_expiring(key, value, ttl, lease)
        return int(self._run(calls.execute(op), timeout))

    @overload
    def get(
        self, key: str, *, meta: Literal[False] = ..., consistency: Consistency = ..., timeout: float = ...
    ) -> bytes | None: ...
    @overload
    def get(
        self, key: str, *, meta: Literal[True], consistency: Consistency = ..., timeout: float = ...
    ) -> Versioned: ...
    def get(
        self, key: str, *, meta: bool = False, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> bytes | Versioned | None:
        key, any_node = BUILDER.key(key), is_serializable(consistency)
        if meta:
            return versioned(self._run(calls.get_meta(key, any_node), timeout))
        return self._run(calls.get(key, any_node), timeout)

    def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        return self._run(calls.revision(is_serializable(consistency)), timeout)

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        return bool(self._run(calls.execute(BUILDER.delete(key)[0]), timeout))

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        return bool(self._run(calls.execute(BUILDER.cas(key, expected, new)[0]), timeout))

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        return bytes(self._run(calls.execute(BUILDER.append(key, data)[0]), timeout))

    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        return int(self._run(calls.execute(BUILDER.increment(key, by)[0]), timeout))

    def list(
        self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> dict[str, bytes]:
        return self._run(calls.list_keys(text(prefix, "a prefix"), is_serializable(consistency)), timeout)

    def pipeline(self, *, timeout: float = 10) -> Pipeline:
        return Pipeline(BUILDER, self._send_pipeline, timeout, self._new_lease)

    def _send_pipeline(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        return self._run(calls.pipeline(ops), timeout)

    def transaction(self) -> Transaction:
        return Transaction(BUILDER, self._write_new)

    def _write_new(self, op: Op, size_bytes: int, timeout: float) -> Any:
        """For transactions and leases."""
        return self._run(calls.execute(op), timeout)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> Lease:
        return self._new_lease(ttl).grant(timeout)

    def _new_lease(self, ttl: float) -> Lease:
        return EtcdLease(self, ttl)  # type: ignore[arg-type]

    def watch(self, prefix: str = "", *, since: int | None = None, timeout: float = 10) -> EtcdWatch:
        prefix = text(prefix, "a prefix")
        since = self.revision(timeout=timeout) if since is None else checked_revision(since)
        return EtcdWatch(self, self._connection, prefix, since)

    def close(self) -> None:
        """Calls under way raise Closed, or Unknown if they may have been applied. Idempotent."""
        self._connection.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client's kv cannot be pickled; the client can")
