"""The async etcd backend. Each event loop has its own connection, whose tasks renew leases and read watches."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import grpc.aio

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd.address import EtcdAddress
from zcluster.adapters.etcd.attempts import CLOSED
from zcluster.adapters.etcd.connection import Channel, Connection, Metadata
from zcluster.adapters.etcd.history import History
from zcluster.adapters.etcd.leases import AsyncEtcdLease, LeaseKeeper, RemoteLease
from zcluster.adapters.etcd.progress import PROGRESS_REQUEST, ask_interval
from zcluster.adapters.etcd.store import OPERATIONS_MAX, QUEUED_WAITERS_MAX, SETTINGS, read_steps
from zcluster.adapters.etcd.updates import Target
from zcluster.adapters.etcd.watches import LazyFeed
from zcluster.base import wire
from zcluster.client.kv.backend import AsyncBackend
from zcluster.client.kv.lease import AsyncLease, HeldLease
from zcluster.client.requests import AtReplica, Consistency, Op, Ops
from zcluster.client.steps import Steps, run_async
from zcluster.errors import Closed

T = TypeVar("T")


class LoopConnection(Connection):
    """The connection of one event loop."""

    grpc_api = grpc.aio

    def __init__(self, address: EtcdAddress, history: History) -> None:
        super().__init__(address, history)
        self.loop = asyncio.get_running_loop()
        self.keeper = LeaseKeeper(self)
        self._tasks: set[asyncio.Task[Any]] = set()

    def run(self, requests: calls.Calls[T], timeout: float) -> Coroutine[Any, Any, T]:
        return run_async(None, self.exchange(requests, timeout))

    def new_event(self) -> asyncio.Event:
        return asyncio.Event()

    def spawn(self, steps: Steps[None], name: str, on_cancel: Callable[[], object] | None = None) -> None:
        task = self.start_task(run_async(None, steps))
        task.set_name(name)
        if on_cancel is not None:
            task.add_done_callback(lambda ended: ended.cancelled() and on_cancel())

    def call_soon(self, callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(callback)

    def start_call(self, stub: Any, message: Any, seconds: float, metadata: Metadata) -> Any:
        async def call() -> Any:
            return await stub(message, timeout=seconds, metadata=metadata)

        return self.start_task(call())

    def start_watch(self, stub: Any, first: Any, metadata: Metadata) -> LoopStream:
        return LoopStream(self, stub(metadata=metadata), first)

    def close_channel(self, channel: Channel) -> None:
        self.start_task(channel.grpc.close())

    def start_writer(self, target: Target) -> None:
        """A task writes, so that a cancelled caller disturbs no other."""
        self.spawn(self.write_batches(target), "zcluster-etcd-updates")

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

        self.start_task(work).add_done_callback(settle)
        return outcome

    def start_task(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that ends with this connection at the latest."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        self.closed = True
        for task in self._tasks:
            task.cancel()
        for channel in self.all_channels():
            await channel.grpc.close()

    def close_from_anywhere(self) -> None:
        """Close the connection from any thread, without waiting. If its loop is not running, only mark it closed."""
        self.closed = True
        if self.loop.is_running():
            asyncio.run_coroutine_threadsafe(self.close(), self.loop)


class LoopStream:
    """The async `WatchStream`."""

    def __init__(self, connection: LoopConnection, call: Any, first: Any) -> None:
        self._call = call
        self._sender = connection.start_task(self._send_requests(connection, first))

    async def _send_requests(self, connection: Connection, first: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reading side handles a broken stream
            await self._call.write(first)
            while True:
                await asyncio.sleep(ask_interval(len(connection.feeds)))
                await self._call.write(PROGRESS_REQUEST)

    async def read(self) -> Any:
        answer = await self._call.read()
        return None if answer is grpc.aio.EOF else answer

    def cancel(self) -> None:
        self._sender.cancel()
        self._call.cancel()


class AsyncEtcdBackend(AsyncBackend):
    """The async backend of an etcd cluster, usable from any event loop."""

    settings = SETTINGS
    queued_waiters_max = QUEUED_WAITERS_MAX
    shares_revisions = True

    def __init__(self, address: EtcdAddress) -> None:
        self._address = address
        self._closed = False
        self._history = History()
        self._connections: dict[int, LoopConnection] = {}  # by id of the loop

    def cluster_id(self) -> str:
        return self._history.cluster_id()

    def _connected(self) -> LoopConnection:
        """Return the running loop's connection. When one is created, those of closed loops are dropped."""
        if self._closed:
            raise Closed(CLOSED)
        loop = asyncio.get_running_loop()
        connection = self._connections.get(id(loop))
        if connection is None or connection.loop is not loop:
            for key, other in tuple(self._connections.items()):
                if other.loop.is_closed():
                    del self._connections[key]
            connection = self._connections[id(loop)] = LoopConnection(self._address, self._history)
        return connection

    async def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        return await run_async(None, self._connected().write(op, timeout))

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
        connection.keeper.keep(lease)

    def operations_max(self) -> int:
        return OPERATIONS_MAX

    def new_feed(self) -> LazyFeed:
        return LazyFeed(self._connected())

    def close(self) -> None:
        self._closed = True
        for connection in self._connections.values():
            connection.close_from_anywhere()
        self._connections.clear()
