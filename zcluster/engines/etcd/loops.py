"""etcd for event loops: `AsyncEtcdKV`, with the calls of `zcluster.client.aio.AsyncKV`. What it promises is said in
`threads`; each loop has connections of its own."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Generator
from types import TracebackType
from typing import Any, Literal, TypeVar, overload
from weakref import WeakSet

import grpc
import grpc.aio

from zcluster.client.lease import AsyncLease, HeldLease
from zcluster.client.pipeline import AsyncPipeline
from zcluster.client.requests import Consistency, Op, Ops, Versioned, checked_revision, text, timeout_ns, versioned
from zcluster.client.transaction import AsyncTransaction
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
from zcluster.engines.etcd.threads import AGAIN_S, LEADER, REACH_S, SOON_NS
from zcluster.errors import Closed, Compacted, Error, Timeout, Unknown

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
        self._metadata: tuple[tuple[str, str], ...] | None = None if address.name else (LEADER,)
        self._logging_in = asyncio.Lock()
        self._leases: WeakSet[HeldLease] = WeakSet()
        self._keeper: asyncio.Task[None] | None = None
        self._granted = asyncio.Event()

    async def run(self, steps: calls.Calls[T], timeout: float) -> T:
        give_up = time.monotonic() + timeout_ns(timeout) / 1e9
        try:
            request = next(steps)
            while True:
                try:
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
            make = self._channels[index].unary_stream if method is m.WATCH else self._channels[index].unary_unary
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

    async def open_watch(self, prefix: str, revision: int) -> tuple[int, Any]:
        """Raises: Closed, Timeout."""
        index = self._current
        metadata = self._metadata or await self._log_in(time.monotonic() + REACH_S)
        if not (self._reached[index] or await self._reach(index, REACH_S)):
            self.leave(index)
            raise Timeout(f"etcd at {self.address.shown} was not reached")
        return index, self.stub(index, m.WATCH)(watch_request(prefix, revision), metadata=metadata)

    def log_in_again(self) -> None:
        if self._metadata != (LEADER,):  # else there is no user
            self._metadata = None

    # -- leases -------------------------------------------------------------------------------------------------------
    def keep(self, lease: HeldLease) -> None:
        """See `threads.LeaseKeeper`; a task of the loop does it."""
        self._leases.add(lease)
        self._granted.set()
        if self._keeper is None or self._keeper.done():
            self._keeper = self.loop.create_task(self._keep_alive())

    async def _keep_alive(self) -> None:
        while self._leases and not self.closed:
            self._granted.clear()
            pause = await self._turn()
            try:
                await asyncio.wait_for(self._granted.wait(), pause)
            except TimeoutError:
                pass

    async def _turn(self) -> float:
        now = time.monotonic_ns()
        held = []
        for lease in list(self._leases):
            if not lease.ended and lease.valid_until <= now:
                lease.receive(None)
            if lease.ended:
                self._leases.discard(lease)
            else:
                held.append(lease)
        due = [lease for lease in held if lease.renew_at <= now + SOON_NS]
        if due and not all(await asyncio.gather(*map(self._renew, due))):
            return AGAIN_S
        return min((max(0, lease.renew_at - time.monotonic_ns()) / 1e9 for lease in held if not lease.ended), default=0)

    async def _renew(self, lease: HeldLease) -> bool:
        """Returns: whether etcd has answered."""
        asked_at = time.monotonic_ns()
        request = calls.Request(m.KEEP_ALIVE, m.LeaseKeepAliveRequest(ID=lease.id), READ)
        try:
            answer = await self._ask(request, time.monotonic() + lease.ttl / 6)
        except Error:
            return False
        if answer.TTL > 0:
            lease.confirm(asked_at)
        else:
            lease.receive(None)
            self._leases.discard(lease)
        return True

    async def close(self) -> None:
        self.closed = True
        if self._keeper is not None:
            self._keeper.cancel()
        for channel in self._channels:
            await channel.close()

    def close_from_anywhere(self) -> None:
        """In its own loop, if that still runs; a loop that has ended has taken its connections along."""
        self.closed = True
        if self.loop.is_running():
            asyncio.run_coroutine_threadsafe(self.close(), self.loop)


class AsyncEtcdLease(AsyncLease):
    """See `zcluster.client.lease.AsyncLease`."""

    _kv: Any

    def _keep_alive(self) -> None:
        self._kv._connected().keep(self)

    def receive(self, answer: None) -> None:
        HeldLease.receive(self, answer)
        if self._callbacks:
            asyncio.get_running_loop().call_soon(self._call_back)


class AsyncEtcdWatch:
    """See `zcluster.client.watch.AsyncWatch`."""

    def __init__(self, kv: AsyncEtcdKV, connection: LoopConnection, prefix: str, since: int | None, timeout: float):
        self._kv = kv
        self._connection = connection
        self.prefix = prefix
        self.revision = since or 0
        self.closed = False
        self._changes: deque[Change] = deque()
        self._was_refused = False
        self._stream: tuple[int, Any] | None = None
        self._waiting: asyncio.Task[Any] | None = None
        self._beginning: asyncio.Task[int] | None = None
        if since is None:
            self._beginning = asyncio.ensure_future(kv.revision(timeout=timeout))

    def __await__(self) -> Generator[Any, None, AsyncEtcdWatch]:
        return self._begun().__await__()

    async def _begun(self) -> AsyncEtcdWatch:
        if self._beginning is not None:
            self.revision = await asyncio.shield(self._beginning)
            self._beginning = None
        return self

    def __aiter__(self) -> AsyncEtcdWatch:
        return self

    async def __anext__(self) -> Change:
        while not self._changes or self.closed:
            if self.closed:
                raise StopAsyncIteration
            self._waiting = asyncio.ensure_future(self._receive())
            try:
                await self._waiting
            except asyncio.CancelledError:
                if not self.closed:  # the caller's own task was cancelled
                    raise
        return self._changes.popleft()

    async def _receive(self) -> None:
        await self._begun()
        try:
            if self._stream is None:
                self._stream = await self._connection.open_watch(self.prefix, self.revision)
            answer = await self._stream[1].read()
        except (Timeout, grpc.aio.AioRpcError):
            answer = grpc.aio.EOF
        if answer is grpc.aio.EOF:
            await self._interrupted()
        elif answer.canceled:
            await self._refused(answer)
        else:
            self._was_refused = False
            self._changes.extend(changes_of(answer))
            self.revision = self._changes[-1].revision if self._changes else self.revision

    async def _interrupted(self) -> None:
        if self._connection.closed:
            self.closed = True
            raise Closed(CLOSED)
        if self._stream is not None:
            self._connection.leave(self._stream[0])
        self._stream = None
        await asyncio.sleep(AGAIN_S)

    async def _refused(self, answer: Any) -> None:
        self._stream = None
        error = Compacted() if answer.compact_revision else refusal(answer.cancel_reason)
        if needs_login(error, self._was_refused):
            self._was_refused = True
            self._connection.log_in_again()
            return
        self.closed = True
        if isinstance(error, Compacted):
            error = Compacted(await self._kv.revision())
        raise error or Unknown(f"etcd ended the watch: {answer.cancel_reason}")

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        if self._stream is not None:
            self._stream[1].cancel()
        if self._waiting is not None:
            self._waiting.cancel()

    async def __aenter__(self) -> AsyncEtcdWatch:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class AsyncEtcdKV:
    """The keys of an etcd cluster, in any event loop."""

    def __init__(self, address: EtcdAddress) -> None:
        self._address = address
        self._closed = False
        self._connections: dict[int, LoopConnection] = {}  # by id of the loop

    def _connected(self) -> LoopConnection:
        if self._closed:
            raise Closed(CLOSED)
        loop = asyncio.get_running_loop()
        found = self._connections.get(id(loop))
        if found is None or found.loop is not loop:
            for key, connection in tuple(self._connections.items()):
                if connection.loop.is_closed():
                    del self._connections[key]
            found = self._connections[id(loop)] = LoopConnection(self._address)
        return found

    async def _run(self, steps: calls.Calls[T], timeout: float) -> T:
        return await self._connected().run(steps, timeout)

    async def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        if ttl is None and lease is None:
            op, _ = BUILDER.put(key, value)
        else:
            op, _ = BUILDER.put_expiring(key, value, ttl, lease)
        return int(await self._run(calls.execute(op), timeout))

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
        key, any_node = BUILDER.key(key), is_serializable(consistency)
        if meta:
            return versioned(await self._run(calls.get_meta(key, any_node), timeout))
        return await self._run(calls.get(key, any_node), timeout)

    async def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        return await self._run(calls.revision(is_serializable(consistency)), timeout)

    async def delete(self, key: str, *, timeout: float = 10) -> bool:
        return bool(await self._run(calls.execute(BUILDER.delete(key)[0]), timeout))

    async def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        return bool(await self._run(calls.execute(BUILDER.cas(key, expected, new)[0]), timeout))

    async def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        return bytes(await self._run(calls.execute(BUILDER.append(key, data)[0]), timeout))

    async def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        return int(await self._run(calls.execute(BUILDER.increment(key, by)[0]), timeout))

    async def list(
        self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> dict[str, bytes]:
        return await self._run(calls.list_keys(text(prefix, "a prefix"), is_serializable(consistency)), timeout)

    def pipeline(self, *, timeout: float = 10) -> AsyncPipeline:
        return AsyncPipeline(BUILDER, self._send_pipeline, timeout, lambda ttl: self.lease(ttl, timeout=timeout))

    async def _send_pipeline(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        return await self._run(calls.pipeline(ops), timeout)

    def transaction(self) -> AsyncTransaction:
        return AsyncTransaction(BUILDER, self._write_new)

    async def _write_new(self, op: Op, size_bytes: int, timeout: float) -> Any:
        return await self._run(calls.execute(op), timeout)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> AsyncLease:
        return AsyncEtcdLease(self, ttl, timeout)  # type: ignore[arg-type]

    def watch(self, prefix: str = "", *, since: int | None = None, timeout: float = 10) -> AsyncEtcdWatch:
        since = None if since is None else checked_revision(since)
        return AsyncEtcdWatch(self, self._connected(), text(prefix, "a prefix"), since, timeout)

    def close(self) -> None:
        self._closed = True
        for connection in self._connections.values():
            connection.close_from_anywhere()
        self._connections.clear()
