"""The blocking and the async backend of the store. They hand requests to the process's link, and wait for them."""

import asyncio
import queue
import weakref
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from zcluster.adapters.postgres import requests, standby
from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.batches import SETTINGS
from zcluster.adapters.postgres.connection import Unavailable, try_login
from zcluster.adapters.postgres.link import Link
from zcluster.adapters.postgres.monitor import Asked
from zcluster.adapters.postgres.requests import Health, Request, StoredValue
from zcluster.adapters.postgres.session import Session
from zcluster.adapters.postgres.threads import ConnectionThread
from zcluster.base import wire
from zcluster.base.types import SECOND
from zcluster.client.kv.backend import AsyncBackend, Backend, BaseBackend
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.watch import AsyncWatch, Reader
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, consistency_code, only_reads, timeout_ns
from zcluster.client.session import CLOSED, LARGE_ANSWER, is_error, make_error
from zcluster.client.standing import Receiver
from zcluster.errors import Closed, Error, NoQuorum, NotRunning, NotSupported, Timeout, TooLarge, Unknown
from zcluster.streams.tails import Tail
from zcluster.transport import liveness

Finish = Callable[[Any], Any]
"""Converts a thread's result to the caller's."""


def _result(value: Any) -> Any:
    if not is_error(value):
        return value
    raise TooLarge(LARGE_ANSWER) if value[0] == wire.E_FULL else make_error(*value)


def _only_result(values: list[Any]) -> Any:
    return _result(values[0])


def _all_results(values: list[Any]) -> list[Any]:
    return [make_error(*value) if is_error(value) else value for value in values]


def _call_in(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: object) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(function, *arguments)


class BasePostgresBackend(BaseBackend):
    """The part of a backend that is the same for threads and event loops. Only `wait` differs."""

    settings = SETTINGS
    is_lazy = False  # its client has only logged in, in place of `check_running`

    def __init__(self, address: PostgresAddress) -> None:
        self.address = address
        self.place = f"{address.shown}?schema={address.schema}"
        self._is_closed = False
        self._link: Link | None = None
        self._release: Callable[[], object] = lambda: None
        self._pending: set[Request] = set()
        self._leases: weakref.WeakSet[HeldLease] = weakref.WeakSet()
        self._feeds: weakref.WeakSet[Feed] = weakref.WeakSet()
        self._receivers: weakref.WeakSet[Receiver] = weakref.WeakSet()

    def link(self) -> Link:
        link = self._link
        if self._is_closed:
            raise Closed(CLOSED)
        if link is None or link.forks != liveness.forks:
            if link is not None:
                self._pending, self._leases, self._feeds = set(), weakref.WeakSet(), weakref.WeakSet()
            link = Link.acquire(self.address)
            release = weakref.finalize(self, link.release)
            release.atexit = False
            self._link, self._release = link, release
        return link

    def cluster_id(self) -> str:
        return str(0 if self._link is None else self._link.history.losses)

    def keep_alive(self, lease: HeldLease) -> None:
        monitor = self.link().monitor()
        self._leases.add(lease)
        monitor.keep_alive(lease)

    def new_feed(self) -> Feed:
        feed = Feed(self)
        self._feeds.add(feed)
        return feed

    def notify_at(self, tail: Tail, receiver: Receiver) -> None:
        """See `StreamBackend.notify_of_record`."""
        monitor = self.link().monitor()
        self._receivers.add(receiver)
        monitor.wait_at(tail, receiver)

    def close(self) -> None:
        was_closed, self._is_closed = self._is_closed, True
        if was_closed or self._link is None or self._link.forks != liveness.forks:
            return
        for request in list(self._pending):
            request.is_abandoned = True
            in_doubt = Unknown("the client was closed during a write, which may or may not have been applied")
            request.deliver(in_doubt if request.is_sent else Closed(CLOSED))
        for lease in list(self._leases):
            self._link.monitor().forget(lease)
            if not lease.ended:
                lease.receive(None)
        for feed in list(self._feeds):
            feed.fail(Closed(CLOSED))
        for receiver in list(self._receivers):
            receiver.receive(None)
        self._release()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client's kv cannot be pickled; the client can")

    # -- requests -----------------------------------------------------------------------------------------------------
    @abstractmethod
    def wait(self, thread: ConnectionThread, request: Request, timeout: float, finish: Finish = _result) -> Any:
        """Submit a request. Return its result, or an awaitable of it."""

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        command = requests.command_for(op)
        if command is not None:
            return self.wait(self.link().writes, Request(command), timeout)
        return self.wait(self.link().writes, Request([op], size_bytes), timeout, _only_result)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        consistency_code(consistency)  # each read is linearizable, which satisfies all levels
        if op[0] in requests.LONE_READS:
            return self.call(partial(requests.read_alone, op), timeout)
        return self.wait(self.link().reads, Request([op]), timeout, _only_result)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        thread = self.link().reads if only_reads(ops) else self.link().writes
        return self.wait(thread, Request(list(ops), size_bytes), timeout, _all_results)

    def call(self, read: Callable[[Session], Any], timeout: float) -> Any:
        """Run a function that only reads."""
        return self.wait(self.link().reads, Request(read), timeout)

    def commit_seconds(self) -> float:
        return self.link().writes.session.commit_s or 0.0

    def confirm_read(self, key: str, value: bytes | None, timeout: float) -> Any:
        if not self.link().reads.session.has_standby:
            return super().confirm_read(key, value, timeout)
        request = Request(partial(standby.confirm_read, key, value))
        request.is_sent = True  # an earlier call's write is in doubt
        return self.wait(self.link().writes, request, timeout)

    def _submit(self, thread: ConnectionThread, request: Request) -> None:
        self._pending.add(request)
        if self._is_closed:
            request.deliver(Closed(CLOSED))
        else:
            thread.submit(request)

    def _give_up(self, thread: ConnectionThread, request: Request) -> Error:
        """Abandon a request whose time is over, and return its error."""
        request.is_abandoned = True
        text = f"PostgreSQL at {self.address.shown} has not answered in time"
        if thread.session.problem:
            text += f" ({thread.session.problem})"
        if request.is_sent:
            return Unknown(f"{text}; the write may or may not have been applied")
        has_answered = thread.session.history.seen is not None or (self.outbox is not None and self.outbox.is_used())
        if self.is_lazy and thread.session.problem and not has_answered:
            return NotRunning(text)
        if self._link is not None and thread is self._link.writes:
            return NoQuorum(f"{text}; the write was not applied")
        return Timeout(text)


class PostgresBackend(BasePostgresBackend, Backend):
    """The blocking backend."""

    def wait(self, thread: ConnectionThread, request: Request, timeout: float, finish: Finish = _result) -> Any:
        seconds = timeout_ns(timeout) / SECOND
        answers: queue.SimpleQueue[Any] = queue.SimpleQueue()
        request.deliver = answers.put
        try:
            self._submit(thread, request)
            answer = answers.get(timeout=seconds)
        except queue.Empty:
            answer = self._give_up(thread, request)
        finally:
            request.is_abandoned = True
            self._pending.discard(request)
        if isinstance(answer, Exception):
            raise answer
        return finish(answer)

    def check_running(self, timeout: float = 60) -> None:
        """Connect, and create the schema if it is missing.

        Raises:
            NotRunning: No server takes a connection.
            InvalidInput: The login is refused, or the user lacks a permission.
        """

        def check(session: Session) -> None:
            try:
                session.read("state")
            except Unavailable as error:
                raise NotRunning(f"PostgreSQL at {self.address.shown} does not answer: {error}") from None

        self.call(check, timeout)

    def check_login(self) -> None:
        """Raise those errors of `check_running` that a login shows. Unlike a statement, it passes a full pooler."""
        self.link()  # it outlives the event loops that share it
        try:
            try_login(self.address)
        except Unavailable as error:
            raise NotRunning(f"PostgreSQL at {self.address.shown} does not answer: {error}") from None

    def health(self, timeout: float = 5) -> Health:
        health: Health = self.call(requests.read_health, timeout)
        return health

    def list_with_revisions(self, prefix: str, timeout: float) -> tuple[int, dict[str, StoredValue]]:
        listing: tuple[int, dict[str, StoredValue]] = self.call(partial(requests.list_with_revisions, prefix), timeout)
        return listing


class AsyncPostgresBackend(BasePostgresBackend, AsyncBackend):
    """The async backend, usable from any event loop. Cancelling a caller does not withdraw its request."""

    def wait(
        self, thread: ConnectionThread, request: Request, timeout: float, finish: Finish = _result
    ) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        future = loop.create_future()

        def settle(answer: Any) -> None:
            timer.cancel()
            self._pending.discard(request)
            if future.done():
                return
            try:
                if isinstance(answer, Exception):
                    future.set_exception(answer)
                else:
                    future.set_result(finish(answer))
            except Error as error:
                future.set_exception(error)

        timer = loop.call_later(timeout_ns(timeout) / SECOND, lambda: settle(self._give_up(thread, request)))
        request.deliver = partial(_call_in, loop, settle)
        self._submit(thread, request)
        return future

    def keep_alive(self, lease: HeldLease) -> None:
        lease.call_soon = partial(_call_in, asyncio.get_running_loop())
        super().keep_alive(lease)


class Feed:
    """The `client.kv.watch.Feed` of PostgreSQL."""

    def __init__(self, backend: BasePostgresBackend) -> None:
        link = backend.link()
        self._backend = backend
        self._monitor = link.monitor()
        self._losses = link.history.losses
        self._reader: Callable[[], Reader | None] = lambda: None
        self._loop: asyncio.AbstractEventLoop | None = None

    def request(self, reader: Reader) -> None:
        self._reader = weakref.ref(reader)
        if isinstance(reader, AsyncWatch):
            self._loop = asyncio.get_running_loop()
        self._monitor.watch(reader, Asked(self._deliver, self._losses))
        self._backend.link()  # raises Closed, also if `close` has just missed this request

    def _deliver(self, reader: Reader, answer: Any) -> None:
        if self._loop is None:
            reader.receive(answer)
        else:
            _call_in(self._loop, reader.receive, answer)

    def fail(self, error: Error) -> None:
        reader = self._reader()
        if reader is not None and not reader.closed:
            self._monitor.forget(reader)
            self._deliver(reader, error)

    def end(self, reader: Reader) -> None:
        self._monitor.forget(reader)

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        return error
