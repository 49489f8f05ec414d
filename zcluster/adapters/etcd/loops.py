"""The async etcd backend. It mirrors `threads`, and each event loop has its own connection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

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
from zcluster.adapters.etcd.leases import AsyncEtcdLease, RemoteLease, Renewals, boot_ns
from zcluster.adapters.etcd.store import CHANCE, QUEUED_WAITERS_MAX, SETTINGS, UPDATES, check_fork, read_steps
from zcluster.adapters.etcd.threads import LEADER, LOGIN_S, REACH_S
from zcluster.adapters.etcd.updates import GRACE_S, INTERRUPTED, Target, Update, UpdateQueues
from zcluster.adapters.etcd.watches import Feed, LazyFeed, LoopFeed
from zcluster.base import wire
from zcluster.client.kv.backend import AsyncBackend
from zcluster.client.kv.lease import AsyncLease, HeldLease
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, timeout_ns
from zcluster.errors import Closed, Error, Timeout, Unknown

T = TypeVar("T")


class LoopConnection:
    """See `threads.Connection`; for the tasks of one event loop."""

    def __init__(self, address: EtcdAddress) -> None:
        check_fork()
        self.address = address
        self.closed = False
        self.loop = asyncio.get_running_loop()
        credentials = address.credentials()
        self._channels = [
            grpc.aio.insecure_channel(target, CHANNEL_OPTIONS)
            if credentials is None
            else grpc.aio.secure_channel(target, credentials, CHANNEL_OPTIONS)
            for target in address.targets
        ]
        self._stubs: dict[tuple[int, str], Any] = {}
        self._reached = [False] * len(self._channels)
        self._current = 0
        self.feeds: set[Feed] = set()
        self._updates = UpdateQueues()
        self._metadata: tuple[tuple[str, str], ...] | None = None if address.name else (LEADER,)
        self._logging_in = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._renewals = Renewals()
        self._keeper: asyncio.Task[None] | None = None
        self._leases_changed = asyncio.Event()

    async def run(self, steps: calls.Calls[T], timeout: float) -> T:
        give_up = time.monotonic() + timeout_ns(timeout) / 1e9
        try:
            request = next(steps)
            while True:
                try:
                    if isinstance(request, calls.Backoff):
                        await asyncio.sleep(backoff(request.conflicts, CHANCE.random(), give_up - time.monotonic()))
                        answer = None
                    else:
                        answer = await self._ask(request, give_up)
                except Error as error:
                    request = steps.throw(error)
                else:
                    request = steps.send(answer)
        except StopIteration as done:
            result: T = done.value
            return result

    async def _ask(self, request: calls.Request, give_up: float) -> Any:
        attempts = Attempts(request.kind, give_up, self.address.shown)
        is_login = request.method is m.AUTHENTICATE
        while True:
            index, code, detail = self._current, "UNAVAILABLE", UNREACHABLE
            try:
                metadata = (LEADER,) if is_login else self._metadata or await self._log_in(give_up)
                if request.kind == LOCAL:
                    metadata = metadata[1:]
                span = attempts.span(time.monotonic())
                if self._reached[index] or await self._reach(index, span):
                    return await self.stub(index, request.method)(request.message, timeout=span, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                code, detail = error.code().name, error.details() or ""
            except grpc.aio.UsageError:
                if self.closed:
                    raise Closed(CLOSED) from None
                raise
            try:
                pause = attempts.failed(code, detail, time.monotonic())
            except StaleToken:
                self._metadata = None
            else:
                self.leave(index)
                await asyncio.sleep(pause)

    async def _log_in(self, give_up: float) -> tuple[tuple[str, str], ...]:
        try:
            async with asyncio.timeout(give_up - time.monotonic()):
                await self._logging_in.acquire()
        except TimeoutError:
            raise Timeout(NO_LOGIN) from None
        try:
            if (metadata := self._metadata) is None:
                message = m.AuthenticateRequest(name=self.address.name, password=self.address.password)
                answer = await self._ask(calls.Request(m.AUTHENTICATE, message, READ), give_up)
                metadata = self._metadata = (LEADER, ("token", answer.token))
            return metadata
        finally:
            self._logging_in.release()

    def stub(self, index: int, method: m.Method) -> Any:
        stub = self._stubs.get((index, method.path))
        if stub is None:
            make = self._channels[index].stream_stream if method is m.WATCH else self._channels[index].unary_unary
            stub = self._stubs[index, method.path] = make(method.path, method.serialize, method.parse)
        return stub

    async def _reach(self, index: int, seconds: float) -> bool:
        if self.closed:
            raise Closed(CLOSED)
        channel = self._channels[index]

        async def decided() -> bool:
            while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                    return False
                await channel.wait_for_state_change(state)
            return True

        try:
            self._reached[index] = await asyncio.wait_for(decided(), min(seconds, REACH_S))
        except TimeoutError:
            return False
        return self._reached[index]

    def leave(self, index: int) -> None:
        self._reached[index] = False
        if self._current == index:
            self._current = (index + 1) % len(self._channels)

    async def open_watch(self) -> tuple[int, Any]:
        """Open a stream to the present node. Returns: the node, and gRPC's call. Raises: Closed, Timeout."""
        if self.closed:
            raise Closed(CLOSED)
        index = self._current
        metadata = self._metadata or await self._log_in(time.monotonic() + LOGIN_S)
        if not (self._reached[index] or await self._reach(index, REACH_S)):
            self.leave(index)
            raise Timeout(f"etcd at {self.address.shown} was not reached")
        return index, self.stub(index, m.WATCH)(metadata=metadata)

    def detached(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Run `work` in a task, and fail with Closed if the connection closes first. Watches start this way."""
        outcome: asyncio.Future[T] = self.loop.create_future()

        def settle(task: asyncio.Task[T]) -> None:
            error = Closed(CLOSED) if task.cancelled() else task.exception()
            if outcome.done():  # its caller was cancelled
                return
            if error is None:
                outcome.set_result(task.result())
            else:
                outcome.set_exception(error)

        self.spawn(work).add_done_callback(settle)
        return outcome

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that ends with this connection at the latest."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def update(self, update: Update) -> Any:
        """Increment or append; see `updates`. A task writes, so that a cancelled caller disturbs no other."""
        if self._updates.add(update):
            self.spawn(self._write_batches(update.target))
        done = asyncio.wrap_future(update.future)
        try:
            await asyncio.wait([done], timeout=update.seconds)
        finally:
            is_withdrawn = update.future.cancel()
        if not is_withdrawn and not update.future.done():
            await asyncio.wait([done], timeout=GRACE_S)
        return update.result()

    async def _write_batches(self, target: Target) -> None:
        try:
            while batch := self._updates.take(target):
                outcome: list[Any] | Exception = Unknown(INTERRUPTED)
                try:
                    outcome = await self.run(batch.steps(), batch.seconds_left())
                except Exception as error:
                    outcome = error
                finally:
                    batch.settle(outcome)
        except asyncio.CancelledError:
            while batch := self._updates.take(target):
                batch.settle(Closed(CLOSED))
            raise

    def log_in_again(self) -> None:
        if self._metadata != (LEADER,):  # else there is no user
            self._metadata = None

    # -- leases -------------------------------------------------------------------------------------------------------
    def keep(self, lease: RemoteLease) -> None:
        """See `threads.LeaseKeeper`; a task of the loop does it."""
        self._renewals.add(lease)
        self._leases_changed.set()
        if self._keeper is None or self._keeper.done():
            self._keeper = self.spawn(self._keep_alive())

    async def _keep_alive(self) -> None:
        while self._renewals and not self.closed:
            self._leases_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._renewals.turn(lambda lease: self.spawn(self._renew(lease)))):
                    await self._leases_changed.wait()

    async def _renew(self, lease: RemoteLease) -> None:
        if lease.silent_node is not None:
            self.leave(lease.silent_node)
        node, asked_at, message = self._current, boot_ns(), m.LeaseKeepAliveRequest(ID=lease.id)
        lease.silent_node = node
        try:
            metadata = self._metadata or await self._log_in(time.monotonic() + lease.seconds_left())
            answer = await self.stub(node, m.KEEP_ALIVE)(message, timeout=lease.seconds_left(), metadata=metadata)
        except (Error, grpc.aio.AioRpcError, grpc.aio.UsageError) as error:
            if isinstance(refusal(str(error)), StaleToken):
                self.log_in_again()
            else:
                self.leave(node)
            lease.renewal_failed()
            self._leases_changed.set()
        else:
            self._renewals.answered(lease, node, asked_at, answer.TTL)

    async def close(self) -> None:
        self.closed = True
        for task in self._tasks:
            task.cancel()
        for channel in self._channels:
            await channel.close()

    def close_from_anywhere(self) -> None:
        """In its own loop, if that still runs; a loop that has ended has taken its connections along."""
        self.closed = True
        if self.loop.is_running():
            asyncio.run_coroutine_threadsafe(self.close(), self.loop)


class AsyncEtcdBackend(AsyncBackend):
    """The async backend of an etcd cluster, usable from any event loop."""

    settings = SETTINGS
    queued_waiters_max = QUEUED_WAITERS_MAX

    def __init__(self, address: EtcdAddress) -> None:
        self._address = address
        self._closed = False
        self._connections: dict[int, LoopConnection] = {}  # by id of the loop

    def _connected(self) -> LoopConnection:
        if self._closed:
            raise Closed(CLOSED)
        loop = asyncio.get_running_loop()
        connection = self._connections.get(id(loop))
        if connection is None or connection.loop is not loop:
            for key, other in tuple(self._connections.items()):
                if other.loop.is_closed():
                    del self._connections[key]
            connection = self._connections[id(loop)] = LoopConnection(self._address)
        return connection

    async def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        if op[0] in UPDATES:
            return await self._connected().update(Update(op, timeout))
        return await self._connected().run(calls.execute(op), timeout)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Awaitable[Any]:
        connection = self._connected()
        reading = connection.run(read_steps(op, consistency), timeout)
        return connection.detached(reading) if op[0] == wire.OP_INDEX else reading

    async def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        return await self._connected().run(calls.pipeline(ops), timeout)

    def new_lease(self, ttl: float, timeout: float = 10) -> AsyncLease:
        return AsyncEtcdLease(self, ttl, timeout)

    def keep_alive(self, lease: HeldLease) -> None:
        assert isinstance(lease, RemoteLease)
        connection = self._connected()
        lease.call_soon = connection.loop.call_soon
        connection.keep(lease)

    def new_feed(self) -> LazyFeed:
        return LazyFeed(partial(LoopFeed, connection=self._connected()))

    def close(self) -> None:
        self._closed = True
        for connection in self._connections.values():
            connection.close_from_anywhere()
        self._connections.clear()
