"""A connection to the nodes of an etcd cluster: the choice of a node, retries, the login, and combined updates.

The logic is written once, as steps (`zcluster.client.steps`). `threads` carries them out with gRPC's blocking
calls, and `loops` with `grpc.aio`. Blocking callers do not go through an event loop in a thread, as those of NATS do:
that nearly doubles the processor time of a call, and `grpc.aio` hangs under gevent.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple, Protocol, TypeVar

import grpc
import grpc.aio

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
from zcluster.adapters.etcd.history import History
from zcluster.adapters.etcd.store import CHANCE, UPDATES, check_fork, warn_once_of_rounding
from zcluster.adapters.etcd.updates import GRACE_S, INTERRUPTED, Batch, Target, Update, UpdateQueues
from zcluster.client.requests import Op, timeout_ns
from zcluster.client.shield import interruptible
from zcluster.client.steps import Sleep, Steps
from zcluster.errors import Closed, Error, NotRunning, Timeout, Unknown
from zcluster.host.platform.clock import monotonic
from zcluster.transport import liveness

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]

REACH_S: Final = 2.0
"""The time a node gets to accept a connection before the next one is tried."""
LOGIN_S: Final = 10.0
RETIRED_S: Final = 3600.0
"""A channel with outdated certificates stays open at least this long, because closing it would cancel its calls."""
REVOKE_S: Final = 1.0
"""The longest that a write waits for the revocation of its leases."""
REVOKES_IN_FLIGHT: Final = 64
PROBE: Final = m.RangeRequest(key=b"\0", count_only=True, serializable=True)
LEADER: Final = ("hasleader", "true")
"""Makes a node that knows no leader fail a request instead of holding it."""
CHANNEL_CLOSED: Final = (ValueError, grpc.aio.UsageError)
"""The errors of a call on a closed channel, blocking and async."""


class Channel(NamedTuple):
    """A channel of gRPC to one node, the contents of the files for TLS that it was opened with, and its stubs."""

    grpc: Any
    certificates: dict[str, bytes] | None
    stubs: dict[str, Any]


class Event(Protocol):
    """A `threading.Event` or an `asyncio.Event`, which a `Sleep` step waits for."""

    def set(self) -> None: ...

    def clear(self) -> None: ...


class WatchStream(Protocol):
    """An open call of etcd's Watch, which keeps asking for progress reports in the background."""

    def read(self) -> Any:
        """A step's call: return the next answer, or None at the end.

        Raises:
            grpc.RpcError: etcd has ended the stream with an error, or the connection broke.
        """

    def cancel(self) -> None: ...


class Connection(ABC):
    """A connection to all nodes of an etcd cluster. It uses one node until that one fails.

    Attributes:
        current: the index of the node in use.
        metadata: sent with each request. None while a login is needed.
        feeds: the feeds of the open watches.
        history: tells whether etcd was restored.
    """

    grpc_api: ClassVar[Any]
    """The module that opens the channels: `grpc` or `grpc.aio`."""

    def __init__(self, address: EtcdAddress, history: History | None = None) -> None:
        check_fork()
        self.address = address
        self.history = history or History()
        self.closed = False
        self.current = 0
        self.metadata: Metadata | None = None if address.name else (LEADER,)
        self.feeds: set[object] = set()
        self._forks = liveness.forks
        self._tls_files = address.tls_files()
        self._channels = [self._open_channel(target) for target in address.targets]
        self._retired: list[tuple[float, Channel]] = []  # with the time of their replacement
        self._renewing = threading.Lock()  # only tried, like the lock of the login
        self._reached = [False] * len(self._channels)
        self._updates = UpdateQueues()
        self._logging_in = threading.Lock()  # only tried, never waited for, so an event loop may use it too
        self._login_ended = self.new_event()

    # -- different for threads and event loops ------------------------------------------------------------------------
    @abstractmethod
    def new_event(self) -> Event: ...

    @abstractmethod
    def spawn(self, steps: Steps[None], name: str, on_cancel: Callable[[], object] | None = None) -> None:
        """Carry out steps in a thread or a task. A task can be cancelled before its first step: see `on_cancel`."""

    @abstractmethod
    def call_soon(self, callback: Callable[[], object]) -> None:
        """From any thread, call `callback` where it may use this connection's events and streams."""

    @abstractmethod
    def start_call(self, stub: Any, message: Any, seconds: float, metadata: Metadata) -> Any:
        """Start a call, and return its future."""

    @abstractmethod
    def start_watch(self, stub: Any, first: Any, metadata: Metadata) -> WatchStream:
        """Start a Watch call with its first request."""

    @abstractmethod
    def close_channel(self, channel: Channel) -> None:
        """Close a channel without waiting."""

    @abstractmethod
    def start_writer(self, target: Target) -> None:
        """Have the waiting updates of a target written; see `write_batches`."""

    # -- requests -----------------------------------------------------------------------------------------------------
    def write(self, op: Op, timeout: float) -> Steps[Any]:
        """Return the steps of a write. An append or increment may share its write with other callers."""
        return self._update(Update(op, timeout)) if op[0] in UPDATES else self.exchange(calls.execute(op), timeout)

    def exchange(self, requests: calls.Calls[T], timeout: float) -> Steps[T]:
        """Send each request that `requests` yields, and return its result or raise its error."""
        give_up = monotonic() + timeout_ns(timeout) / 1e9
        restores = self.history.seen.restores
        unused: list[int] = []
        try:
            result = yield from self._answer_all(requests, give_up, unused)
        except Error:
            yield from self._revoke(unused, restores, give_up)
            raise
        if unused:
            yield from self._revoke(unused, restores, give_up)
        return result

    def _answer_all(self, requests: calls.Calls[T], give_up: float, unused: list[int]) -> Steps[T]:
        """Carry out `requests`, and add the leases that they report to `unused`."""
        try:
            request = next(requests)
            while True:
                try:
                    if isinstance(request, calls.Request):
                        answer = yield from self._ask(request, give_up)
                    elif isinstance(request, calls.Backoff):
                        answer = yield Sleep(backoff(request.conflicts, CHANCE.random(), give_up - monotonic()))
                    elif isinstance(request, calls.LongerTtl):
                        answer = self._allow_longer_ttl()
                    else:
                        unused += request.leases
                        answer = None
                except Error as error:
                    request = requests.throw(error)
                else:
                    request = requests.send(answer)
        except StopIteration as done:
            result: T = done.value
            return result

    def _revoke(self, leases: list[int], restores: int, give_up: float) -> Steps[None]:
        """Revoke leases that have no key, as far as time allows. A failure is harmless: they end by themselves.

        No request is repeated, and none is sent after a restore, which may have given a lease its key again.
        """
        give_up = min(give_up, monotonic() + REVOKE_S)
        for start in range(0, len(leases), REVOKES_IN_FLIGHT):
            node, metadata, seconds = self.current, self.metadata, give_up - monotonic()
            if seconds <= 0 or metadata is None or not self._reached[node] or restores != self.history.seen.restores:
                return
            messages = [m.LeaseRevokeRequest(ID=lease) for lease in leases[start : start + REVOKES_IN_FLIGHT]]
            with suppress(grpc.RpcError, Closed, *CHANNEL_CLOSED):
                if len(messages) == 1:  # a blocking call needs no thread
                    yield from self._call(node, m.REVOKE, messages[0], seconds, metadata)
                else:
                    yield from self._call_all(self.stub(node, m.REVOKE), messages, seconds, metadata)

    def _call_all(self, stub: Any, messages: list[Any], seconds: float, metadata: Metadata) -> Steps[None]:
        """Send requests at once and wait for their end, whatever their outcome."""
        ended = self.new_event()
        failures: list[object] = []

        def note(call: Any) -> None:
            failures.append(call.cancelled() or call.exception())  # asyncio logs an exception that is never read
            if len(failures) == len(messages):
                ended.set()

        started = [self.start_call(stub, message, seconds, metadata) for message in messages]
        for call in started:
            call.add_done_callback(note)
        yield Sleep(seconds, ended)

    def _allow_longer_ttl(self) -> bool:
        if self.address.rounds_ttls:
            warn_once_of_rounding()
        return self.address.rounds_ttls

    def _ask(self, request: calls.Request, give_up: float) -> Steps[Any]:
        """Send one request and return its answer. Log in, change the node and retry as far as `Attempts` allows."""
        attempts = Attempts(request.kind, give_up, self.address.shown)
        is_login = request.method is m.AUTHENTICATE
        while True:
            node, code, detail = self.current, "UNAVAILABLE", UNREACHABLE
            metadata = (LEADER,) if is_login else self.metadata or (yield from self.log_in(give_up))
            if request.kind == LOCAL:
                metadata = metadata[1:]
            span = attempts.span(monotonic())
            try:
                if self._reached[node] or (yield from self._reach(node, span)):
                    seen = self.history.seen
                    answer = yield from self._call(node, request.method, request.message, span, metadata)
                    self.history.note_answer(seen, request, answer)
                    return answer
            except grpc.RpcError as error:
                code, detail = error.code().name, error.details() or ""
            try:
                pause = attempts.failed(code, detail, monotonic())
            except StaleToken:
                self.metadata = None
            else:
                self.leave(node)
                yield Sleep(pause)

    def _call(self, node: int, method: m.Method, message: Any, seconds: float, metadata: Metadata) -> Steps[Any]:
        """Send one request to one node.

        Raises:
            grpc.RpcError: The node has refused the request, or has not answered within `seconds`.
            Closed: The connection has been closed.
        """
        try:
            stub = self.stub(node, method)
            return (yield lambda *_: interruptible(stub, message, timeout=seconds, metadata=metadata))
        except CHANNEL_CLOSED:
            self.check_open()
            raise

    def stub(self, node: int, method: m.Method) -> Any:
        channel = self._channels[node]
        stub = channel.stubs.get(method.path)
        if stub is None:
            make = channel.grpc.stream_stream if method is m.WATCH else channel.grpc.unary_unary
            stub = channel.stubs[method.path] = make(method.path, method.serialize, method.parse)
        return stub

    def open_watch(self, first: Any) -> Steps[tuple[int, WatchStream]]:
        """Open a stream to the current node, and return both.

        Raises:
            Closed: The connection has been closed.
            Timeout: The node or the login has not answered in time.
        """
        self.check_open()
        node = self.current
        metadata = yield from self.log_in(monotonic() + LOGIN_S)
        if not (self._reached[node] or (yield from self._reach(node, REACH_S))):
            self.leave(node)
            raise Timeout(f"etcd at {self.address.shown} was not reached")
        try:
            return node, self.start_watch(self.stub(node, m.WATCH), first, metadata)
        except CHANNEL_CLOSED:
            self.check_open()
            raise

    # -- channels -----------------------------------------------------------------------------------------------------
    def _open_channel(self, target: str) -> Channel:
        if self._tls_files is None:
            return Channel(self.grpc_api.insecure_channel(target, [*CHANNEL_OPTIONS]), None, {})
        contents = self._tls_files.contents
        credentials = grpc.ssl_channel_credentials(contents.get("ca"), contents.get("key"), contents.get("cert"))
        return Channel(self.grpc_api.secure_channel(target, credentials, [*CHANNEL_OPTIONS]), contents, {})

    def maybe_renew_channel(self, node: int) -> bool:
        """Replace the channel to a node that has failed, if the files for TLS have changed. gRPC never reloads them."""
        if self._tls_files is None or self.closed or not self._renewing.acquire(blocking=False):
            return False
        try:
            self._tls_files.reload()
            if self._channels[node].certificates == self._tls_files.contents:
                return False
            now = monotonic()
            while self._retired and now - self._retired[0][0] > RETIRED_S:
                self.close_channel(self._retired.pop(0)[1])
            self._retired.append((now, self._channels[node]))
            self._channels[node] = self._open_channel(self.address.targets[node])
            if self.closed:  # by another thread, meanwhile
                self.close_channel(self._channels[node])
            return True
        finally:
            self._renewing.release()

    def all_channels(self) -> list[Channel]:
        return [*self._channels, *(channel for _, channel in self._retired)]

    # -- the login ----------------------------------------------------------------------------------------------------
    def log_in(self, give_up: float) -> Steps[Metadata]:
        """Return `metadata`, after a login if needed. Callers share one: etcd takes 0.1 s to check a password."""
        while (metadata := self.metadata) is None:
            if self._logging_in.acquire(blocking=False):
                ended = self._login_ended = self.new_event()
                try:
                    message = m.AuthenticateRequest(name=self.address.name, password=self.address.password)
                    answer = yield from self._ask(calls.Request(m.AUTHENTICATE, message, READ), give_up)
                    self.metadata = (LEADER, ("token", answer.token))
                finally:
                    self._logging_in.release()
                    ended.set()
            elif (left_s := give_up - monotonic()) > 0:
                yield Sleep(left_s, self._login_ended)
            else:
                raise Timeout(NO_LOGIN)
        return metadata

    def log_in_again(self) -> None:
        """Discard the token, so that the next request logs in. This sends nothing itself."""
        if self.metadata != (LEADER,):  # else there is no user
            self.metadata = None

    # -- the choice of a node -----------------------------------------------------------------------------------------
    def find_node(self) -> Steps[None]:
        """Choose the first node that answers.

        Raises:
            NotRunning: No node answers.
        """
        for node in range(len(self._channels)):
            if (yield from self._reach(node, REACH_S)):
                self.current = node
                return
        raise NotRunning(
            f"no etcd takes connections at {self.address.shown}: start it, or correct the address. If it uses TLS, it "
            "must accept the files of ?ca=FILE&cert=FILE&key=FILE"
        )

    def _reach(self, node: int, seconds: float) -> Steps[bool]:
        """Return whether a node answers a probe.

        A request that cannot be retried goes only to a node that has answered, since a silent one would leave it
        Unknown. An open connection is not enough: the process behind it may hang.
        """
        self.check_open()
        self.maybe_renew_channel(node)
        try:
            yield from self._call(node, m.RANGE, PROBE, min(seconds, REACH_S), ())
        except grpc.RpcError as error:
            silent = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
            if silent and not (error.details() or "").startswith("etcdserver"):
                return False
        self._reached[node] = True
        return True

    def leave(self, node: int) -> None:
        """Move on from a node that did not answer."""
        self._reached[node] = False
        self.maybe_renew_channel(node)
        if self.current == node:
            self.current = (node + 1) % len(self._channels)

    def call_failed(self, node: int, error: grpc.RpcError) -> None:
        """Prepare the next attempt after a watch's stream or a renewal has failed."""
        if isinstance(refusal(error.details() or ""), StaleToken):
            self.log_in_again()
        else:
            self.leave(node)

    # -- increments and appends; see `updates` ------------------------------------------------------------------------
    def _update(self, update: Update) -> Steps[Any]:
        """Queue an append or increment, and wait for its result. Withdraw it if its write does not begin in time."""
        settled = self.new_event()
        update.future.add_done_callback(lambda _: settled.set())
        if self._updates.add(update):
            self.start_writer(update.target)
        try:
            if not update.future.done():
                yield Sleep(update.seconds, settled)
        finally:
            update.future.cancel()  # withdraws it, unless its write has begun
        if not update.future.done():
            yield Sleep(GRACE_S, settled)
        return update.result()

    def write_batch(self, batch: Batch) -> Steps[None]:
        """Write a batch of updates, and give each its result or the error. Unknown if the write is interrupted."""
        outcome: list[Any] | Exception = Unknown(INTERRUPTED)
        try:
            outcome = yield from self.exchange(batch.steps(), batch.seconds_left())
        except Exception as error:
            outcome = error
        finally:
            batch.settle(outcome)

    def write_batches(self, target: Target) -> Steps[None]:
        """Write the updates of a target until none is waiting."""
        try:
            while batch := self._updates.take(target):
                yield from self.write_batch(batch)
        except BaseException:  # the task was cancelled
            while batch := self._updates.take(target):
                batch.settle(Closed(CLOSED))
            raise

    def check_open(self) -> None:
        if self.closed:
            raise Closed(CLOSED)
        if self._forks != liveness.forks:
            check_fork()
