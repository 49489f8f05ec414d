"""The replicated key-value store for event loops: the same calls with `async`.

    tasks of a loop    await kv.put(...)  ->  session.write, a future; the first one of a turn asks for a flush
    end of the turn    flush              ->  one frame for all of them, or for each TURN_OPS  ->  send
    sockets readable   receive            ->  session.received           ->  futures

Each running event loop has sockets and a session of its own, closed when the loop ends (asyncio.run and others that
shut down asynchronous generators), when the AsyncKV is closed or dropped, or when another loop uses it after the first
was closed. Raw sockets, not zmq.asyncio. One timer a loop, not one an operation.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from logging import INFO
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Literal, overload

from zcluster import wire
from zcluster.client.channel import SocketSet, close_at_exit
from zcluster.client.kv.blocking import LEARN_AGAIN_S, LEARN_NS, Connection, no_advice
from zcluster.client.kv.listing import Listing
from zcluster.client.kv.pipeline import AsyncPipeline
from zcluster.client.lookup import random_number
from zcluster.client.requests import (
    AtReplica,
    Consistency,
    Op,
    OperationBuilder,
    Ops,
    ScanLost,
    Versioned,
    checked_revision,
    consistency_code,
    lists_and_writes,
    must_ask,
    only_reads,
    only_result,
    text,
    timeout_ns,
    version_needed,
    versioned,
)
from zcluster.client.session import FRAMES_IN_FLIGHT, ClientSession, News
from zcluster.config import ClusterSpec
from zcluster.errors import Closed, NotSupported
from zcluster.transport import liveness
from zcluster.types import NEVER, Nanoseconds, ReplicaId

if TYPE_CHECKING:
    from zcluster.client.kv.lease import AsyncLease, HeldLease
    from zcluster.client.kv.transaction import AsyncTransaction
    from zcluster.client.kv.watch import AsyncWatch

TURN_OPS: Final = 128
"""So many operations leave without waiting for the end of the turn: the cluster works on them while the loop's other
tasks make the next ones. Smaller frames cost the nodes more than that gains."""

_monotonic_ns = time.monotonic_ns
_running_loop = asyncio.get_running_loop


class AsyncKV:
    """The key-value store of one cluster, in any event loop, also in several. See zcluster.client.kv.blocking.KV for
    what the
    calls promise; they are the same.

    Cancelling a task that waits for a write does not take the write back: it goes on, and whether it was applied is as
    unknown as with a write that timed out.
    """

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        frames_in_flight: int = FRAMES_IN_FLIGHT,
        outdated: Callable[[ClusterSpec, int], str] = no_advice,
    ) -> None:
        """`outdated`: see KV."""
        self._spec = spec
        self._outdated = outdated
        self._frames_in_flight = frames_in_flight
        self._builder = OperationBuilder(spec.settings)
        self._closed = False
        self._learned: bool | None = None  # see KV
        self._connections: dict[int, LoopConnection] = {}  # by id of the loop
        self._latest: LoopConnection | None = None

    async def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        """See KV.put."""
        if ttl is None and lease is None:
            op, size_bytes = self._builder.put(key, value)
            result: int = await self._connected().write(op, size_bytes, timeout)
            return result
        return int(await self._write_new(*self._builder.put_expiring(key, value, ttl, lease), timeout))

    @overload
    async def get(
        self, key: str, *, meta: Literal[False] = ..., consistency: Consistency = ..., timeout: float = ...
    ) -> bytes | None: ...
    @overload
    async def get(
        self, key: str, *, meta: Literal[True], consistency: Consistency = ..., timeout: float = ...
    ) -> Versioned: ...
    async def get(
        self, key: str, *, meta: bool = False, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> bytes | Versioned | None:
        """See KV.get."""
        if meta:
            op, _ = self._builder.get_meta(key)
            call = partial(self._connected().read, op, consistency, timeout)
            return versioned(await self._call_new(op, call, timeout))
        op, _ = self._builder.get(key)
        result: bytes | None = await self._connected().read(op, consistency, timeout)
        return result

    async def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """See KV.revision."""
        _, revision = await self._connected().read((wire.OP_INDEX,), consistency, timeout)
        return int(revision)

    async def delete(self, key: str, *, timeout: float = 10) -> bool:
        """See KV.delete."""
        op, size_bytes = self._builder.delete(key)
        result: bool = await self._connected().write(op, size_bytes, timeout)
        return result

    async def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        """See KV.cas."""
        op, size_bytes = self._builder.cas(key, expected, new)
        result: bool = await self._connected().write(op, size_bytes, timeout)
        return result

    async def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        """See KV.append."""
        op, size_bytes = self._builder.append(key, data)
        result: bytes = await self._connected().write(op, size_bytes, timeout)
        return result

    async def increment(self, key: str, by: int = 1, *, ttl: float | None = None, timeout: float = 10) -> int:
        """See KV.increment."""
        op, size_bytes = self._builder.increment(key, by, ttl)
        try:
            result: int = await self._connected().write(op, size_bytes, timeout)
        except NotSupported:  # perhaps not yet
            result = await self._write_new(op, size_bytes, timeout)
        return result

    async def ttl(self, key: str, *, timeout: float = 10) -> float | None:
        """See KV.ttl."""
        op, _ = self._builder.ttl(key)
        left_ms = await self._call_new(op, lambda: self._connected().read(op, "linearizable", timeout), timeout)
        return None if left_ms is None else int(left_ms) / 1000

    async def renew(self, key: str, ttl: float | None = None, *, timeout: float = 10) -> bool:
        """See KV.renew."""
        return bool(await self._write_new(*self._builder.renew(key, ttl), timeout))

    async def list(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        timeout: float = 10,
    ) -> dict[str, bytes]:
        """See KV.list."""
        return (await self._read_pages(Listing(prefix, after, limit, consistency, random_number()), timeout)).pairs

    async def count(self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """See KV.count."""
        listing = Listing(prefix, None, None, consistency, random_number(), with_values=False)
        return int((await self._call_new(listing.op, lambda: self._read_pages(listing, timeout), timeout)).count)

    async def _read_pages(self, listing: Listing, timeout: float) -> Listing:
        give_up = _monotonic_ns() + timeout_ns(timeout)
        while not listing.done:
            rest_s = max(give_up - _monotonic_ns(), 1) / 1e9
            try:
                listing.take(await self._connected().read(listing.op, listing.consistency, rest_s))
            except (ScanLost, NotSupported) as error:
                listing.failed(error)
        return listing

    async def delete_prefix(self, prefix: str, *, timeout: float = 10) -> int:
        """See KV.delete_prefix."""
        op, size_bytes = self._builder.delete_prefix(prefix)

        async def send_alone() -> Any:  # only an operation that has its frame to itself may take several turns
            return only_result(await self._connected().run_all([op], size_bytes, timeout))

        return int(await self._call_new(op, send_alone, timeout))

    def pipeline(self, *, timeout: float = 10) -> AsyncPipeline:
        """See KV.pipeline; with `async with`, or `await pipeline.execute()`."""
        return AsyncPipeline(self._builder, self._send_pipeline, timeout, self._new_lease)

    async def _send_pipeline(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        """See KV._send_pipeline."""
        if must_ask(ops, self._learned):
            try:
                await self.get("", meta=True, timeout=timeout)
                self._learned = True
            except NotSupported:
                self._learned = False
                if lists_and_writes(ops):
                    raise
        values = await self._connected().run_all(ops, size_bytes, timeout)
        for i, value in enumerate(values):
            if type(value) is NotSupported:
                values[i] = await self._advised(value, wire.SINCE[ops[i][0]])
        return values

    def transaction(self) -> AsyncTransaction:
        """See KV.transaction; with `await transaction.commit()`."""
        from zcluster.client.kv.transaction import AsyncTransaction

        return AsyncTransaction(self._builder, self._write_new)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> AsyncLease:
        """See KV.lease: `lease = await kv.lease()`, or `async with kv.lease() as lease`."""
        return self._new_lease(ttl, timeout)

    def _new_lease(self, ttl: float, timeout: float = 10) -> AsyncLease:
        from zcluster.client.kv.lease import AsyncLease

        return AsyncLease(self, ttl, timeout)

    def watch(
        self, prefix: str = "", *, since: int | None = None, previous: bool = False, timeout: float = 10
    ) -> AsyncWatch:
        """See KV.watch: `async for key, value, revision in kv.watch(): ...`.

        Without `since` it begins soon after the call. To be sure that it has begun: `changes = await kv.watch()`, or
        `async with kv.watch() as changes`.
        """
        from zcluster.client.kv.watch import AsyncWatch

        since = None if since is None else checked_revision(since)
        return AsyncWatch(self, self._connected(), text(prefix, "a prefix"), since, timeout, previous)

    async def _write_new(self, op: Op, size_bytes: int, timeout: float) -> Any:
        """See KV._write_new."""
        try:
            return await self._connected().write(op, size_bytes, timeout)
        except NotSupported:
            return await self._call_new(op, partial(self._connected().write, op, size_bytes, timeout), timeout)

    async def _call_new(self, op: Op, call: Callable[[], Awaitable[Any]], timeout: float) -> Any:
        """See KV._call_new."""
        give_up = _monotonic_ns() + min(timeout_ns(timeout), LEARN_NS)
        while True:
            try:
                return await call()
            except NotSupported as error:
                if _monotonic_ns() >= give_up:
                    raise await self._advised(error, version_needed(op)) from None
            await asyncio.sleep(LEARN_AGAIN_S)

    async def _advised(self, error: NotSupported, version: int) -> NotSupported:
        """See KV._advised."""
        return NotSupported(f"{error}: {await asyncio.to_thread(self._outdated, self._spec, version)}")

    def _connected(self) -> LoopConnection:
        latest = self._latest
        if (
            latest is not None
            and not latest.closed
            and latest.forks == liveness.forks
            # In Python 3.11 `get_running_loop` makes a system call, a tenth of a put. Its own loops know their thread.
            and (getattr(latest.loop, "_thread_id", None) == get_ident() or latest.loop is _running_loop())
        ):
            return latest
        loop = _running_loop()
        if self._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        for key, connection in tuple(self._connections.items()):
            if connection.closed or connection.loop.is_closed() or connection.forks != liveness.forks:
                self._connections.pop(key, None)
                connection.close()
        found = self._connections.get(id(loop))
        if found is None:
            found = self._connections[id(loop)] = LoopConnection(self._spec, loop, self._frames_in_flight)
        self._latest = found
        return found

    def close(self) -> None:
        """Close the connections of all loops, from any thread. Idempotent."""
        self._closed = True
        self._latest = None
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close_from_anywhere()

    def __del__(self) -> None:
        for connection in getattr(self, "_connections", {}).values():
            connection.close_from_anywhere()


class LoopConnection(Connection):
    """For the tasks of one event loop. Used in that loop's thread only."""

    def __init__(self, spec: ClusterSpec, loop: asyncio.AbstractEventLoop, frames_in_flight: int) -> None:
        super().__init__(spec, frames_in_flight)
        self.loop = loop
        self.forks = liveness.forks
        self.closed = False
        self._flush_due = False
        self._queued = 0  # in this turn, and not flushed
        self._receive_due = False
        self._timeout: float = 10  # of the last call: most have the same, which is checked once
        self._timeout_ns = timeout_ns(self._timeout)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at: Nanoseconds = NEVER
        self.sockets = SocketSet(self, self._lookup.security, probe=True)
        self._open(self.sockets)
        self._guard = _close_with_loop(weakref.ref(self))
        _start(self._guard)
        _connections.add(self)
        self._flush(_monotonic_ns())

    # -- calls --------------------------------------------------------------------------------------------------------
    def write(self, op: Op, size_bytes: int, timeout: float) -> asyncio.Future[Any]:
        if timeout is not self._timeout:
            self._timeout, self._timeout_ns = timeout, timeout_ns(timeout)
        future: asyncio.Future[Any] = self.loop.create_future()
        self.session.write(op, future, _monotonic_ns() + self._timeout_ns, size_bytes)
        self._queued += 1
        if not self._flush_due:
            self._flush_due = True
            self.loop.call_soon(self._end_turn)
        elif self._queued >= TURN_OPS:
            self._queued = 0
            self._flush(_monotonic_ns())
        return future

    def tell_session(self, order: Callable[[ClientSession, Nanoseconds], None]) -> None:
        now = _monotonic_ns()
        order(self.session, now)
        self._flush(now)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> asyncio.Future[Any]:
        code, bound_ms = consistency_code(consistency)
        if timeout is not self._timeout:
            self._timeout, self._timeout_ns = timeout, timeout_ns(timeout)
        future: asyncio.Future[Any] = self.loop.create_future()
        self.session.read(op, future, _monotonic_ns() + self._timeout_ns, code, bound_ms)
        self._queued += 1
        if not self._flush_due:
            self._flush_due = True
            self.loop.call_soon(self._end_turn)
        elif self._queued >= TURN_OPS:
            self._queued = 0
            self._flush(_monotonic_ns())
        return future

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self.loop.create_future()
        deadline = _monotonic_ns() + timeout_ns(timeout)
        if only_reads(ops):
            self.session.read_all(ops, future, deadline)
        else:
            self.session.write_all(ops, future, deadline, size_bytes)
        if not self._flush_due:
            self._flush_due = True
            self.loop.call_soon(self._end_turn)
        return future

    def _later(self, function: Callable[..., object], *arguments: Any) -> None:
        self.loop.call_soon(function, *arguments)

    # -- the loop as the poller of the sockets ------------------------------------------------------------------------
    def register(self, descriptor: int, _: int) -> None:
        self.loop.add_reader(descriptor, self._on_readable, descriptor)

    def unregister(self, descriptor: int) -> None:
        if not self.loop.is_closed():
            self.loop.remove_reader(descriptor)

    # -- what the loop calls ------------------------------------------------------------------------------------------
    def _end_turn(self) -> None:
        self._flush_due, self._queued = False, 0
        if not self.closed:
            self._flush(_monotonic_ns())

    def _on_readable(self, descriptor: int) -> None:
        self.sockets.announced(descriptor)
        self._receive()

    def _receive(self) -> None:
        """Take what has arrived, of each socket at most MESSAGES_PER_TURN before others get their turn."""
        self._receive_due = False
        if self.closed:
            return
        sockets, session = self.sockets, self.session
        news = False
        for key in sockets.take_unread():
            messages = sockets.receive(key)
            now = _monotonic_ns()
            for message in messages:
                self._received(key, message, now)
            freed = sockets.is_freed(key)
            if freed:
                session.news.append(News(INFO, "%s is connected", ReplicaId(key)))
                session.connected(key, now)
            news = news or freed or bool(messages)
        if news:
            self._flush(_monotonic_ns())
        elif sockets.unread:
            self._receive_soon()

    def _receive_soon(self) -> None:
        """Of sockets that are unread whatever their descriptors say."""
        if not self._receive_due:
            self._receive_due = True
            self.loop.call_soon(self._receive)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, NEVER
        if self.closed:
            return
        now = _monotonic_ns()
        if self.session.next_deadline() <= now:
            self.session.deadline(now)
        self._carry_out(now)

    def _carry_out(self, now: Nanoseconds) -> None:
        super()._carry_out(now)
        if self.sockets.unread:
            self._receive_soon()
        due = self.session.next_deadline()
        if due < self._timer_at:  # one timer, moved only when it would ring too late
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due
            self._timer = self.loop.call_later(max(0, due - now) / 1e9, self._on_timer)

    def _hand_out(self) -> None:
        results, self.session.results = self.session.results, []
        for future, value in results:
            if future.done():  # its task was cancelled
                continue
            if isinstance(value, Exception):
                future.set_exception(value)
            else:
                future.set_result(value)

    # -- the end ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Close the sockets; those who wait get Closed or Unknown. In the loop's thread, or after the loop is closed;
        in a forked child nothing of the parent's is touched."""
        if self.closed:
            return
        self.closed = True
        if self.forks != liveness.forks:
            _inherited.append(self)
            return
        if self._timer is not None:
            self._timer.cancel()
        self.session.close()
        if not self.loop.is_closed():
            self._hand_out()
            self._tell()
        self.session.results = []
        self.sockets.close()
        _finish(self._guard)

    def close_from_anywhere(self) -> None:
        """Close, in the loop's own thread if it still runs."""
        if self.closed:
            return
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        if running is self.loop or not self.loop.is_running() or self.forks != liveness.forks:
            self.close()
            return
        try:
            self.loop.call_soon_threadsafe(self.close)
        except RuntimeError:  # closed at this moment
            self.close()


async def _close_with_loop(connection: weakref.ref[LoopConnection]) -> AsyncGenerator[None, None]:
    """Never produces anything: its only purpose is that loops close their asynchronous generators when they end."""
    try:
        yield
    finally:
        found = connection()
        if found is not None:
            found.close()


def _start(generator: AsyncGenerator[None, None]) -> None:
    """Run to its `yield`, which takes no event loop's help but makes it known to the running one."""
    try:
        generator.__anext__().send(None)
    except StopIteration:
        pass


def _finish(generator: AsyncGenerator[None, None]) -> None:
    """Run to its end; nothing happens if it is just running."""
    try:
        generator.aclose().send(None)
    except (StopIteration, RuntimeError):
        pass


_connections: weakref.WeakSet[LoopConnection] = weakref.WeakSet()
_inherited: list[LoopConnection] = []
"""Connections of a parent process, kept as they are."""


@close_at_exit
def _close_all() -> None:
    for connection in list(_connections):
        if connection.forks == liveness.forks:
            connection.close()
