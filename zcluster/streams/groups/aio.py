"""`AsyncGroup` and `AsyncBatch`: a member of a consumer group, for a task of an event loop."""

from __future__ import annotations

import asyncio
import math
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar, cast

from zcluster.client.kv.transaction import AsyncTransaction
from zcluster.client.steps import Steps, run_async
from zcluster.coordination.arguments import checked_timeout
from zcluster.coordination.trend import DEFAULT_S, Trend, measure
from zcluster.errors import Closed, Compacted, Error, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.streams.groups import admin, lag
from zcluster.streams.groups.handle import BaseBatch, BaseGroup, Through, checked_target
from zcluster.streams.groups.info import GroupInfo
from zcluster.streams.groups.member import SLOW_S, Member
from zcluster.streams.groups.replay import Replayed

if TYPE_CHECKING:
    from zcluster.api import AsyncClient
    from zcluster.client.kv.aio import AsyncKV

T = TypeVar("T")


class LoopWakeup:
    """The wake-up of a task, which may run in another event loop at each call."""

    def __init__(self) -> None:
        self._is_set = False
        self._sleeper: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None

    def set(self) -> None:
        self._is_set = True
        if (sleeper := self._sleeper) is not None:
            loop, woken = sleeper
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(woken.set)

    def clear(self) -> None:
        self._is_set = False

    async def wait(self) -> None:
        woken = asyncio.Event()
        self._sleeper = asyncio.get_running_loop(), woken
        try:
            if not self._is_set:
                await woken.wait()
        finally:
            self._sleeper = None


class AsyncBatch(BaseBatch["AsyncGroup"]):
    """See Batch."""

    @property
    def client(self) -> AsyncClient:
        """See Batch.client."""
        return cast("AsyncClient", self._group._stream.client)

    async def commit(self, timeout: float = 10, *, through: Through = ...) -> None:
        """See Batch.commit."""
        if through is not ...:
            await self._group._run(self._commit_through(through, timeout))
        elif self._is_commit_due():
            async with self.transaction(timeout):
                pass

    @asynccontextmanager
    async def transaction(self, timeout: float = 10, *, through: Through = ...) -> AsyncIterator[AsyncTransaction]:
        """See Batch.transaction. Use it with `async with`."""
        if (kept := self._kept_offset(through)) is not None:
            with self._repeating(kept) as transaction:
                yield transaction
            return
        with self._transacting(timeout, through):
            if self._attempt is None:
                commit = self._begin(through)
            else:
                commit = await self._group._run(self._begin_in(self._attempt, through))
            try:
                yield commit.transaction
            except BaseException:
                if commit.is_applied:
                    with suppress(Error):
                        await self._group._run(self._keep(commit, timeout))
                raise
            await self._group._run(self._finish(commit, timeout))


class AsyncGroup(BaseGroup):
    """See Group. The event loop keeps the member's lease alive, so do not block it for as long as the `ttl`.

    >>> async with orders.group("billing") as group:           # doctest: +SKIP
    ...     async for batch in group:
    ...         await batch.commit()
    """

    _wakeup_type = LoopWakeup

    def _reset(self) -> None:
        super()._reset()
        self._lock = asyncio.Lock()
        self._watcher: _Watcher | None = None

    async def _run(self, steps: Steps[T], deadline: float = math.inf) -> T:
        async with self._lock:
            return await run_async(self._stream.client.kv, steps, deadline)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncBatch:
        if (batch := await self._next(math.inf)) is None:
            raise StopAsyncIteration
        return batch

    async def next(self, timeout: float | None = None) -> AsyncBatch:
        """See Group.next. A call that is cancelled loses nothing."""
        if (batch := await self._next(checked_timeout(timeout))) is None:
            raise self._stopped_error()
        return batch

    async def _next(self, timeout: float) -> AsyncBatch | None:
        """Return the next batch. After `stop`, close and return None."""
        member = self._own_member()
        try:
            delivery = await self._run(member.next_batch(timeout, self._is_stopped), monotonic() + timeout)
        except Timeout, Compacted, asyncio.CancelledError:
            self._watch(member)
            raise
        if delivery is None:
            await self.close()
            return None
        self._watch(member)
        return AsyncBatch(self, delivery)

    def _watch(self, member: Member) -> None:
        """Start the reports of a slow batch or an absent program, unless they run."""
        if self._watcher is None or not self._watcher.is_running:
            self._watcher = _Watcher(self, member)

    async def seek(self, target: admin.SeekTarget) -> int:
        """See Group.seek."""
        return await run_async(self._stream.client.kv, self._own_member().seek(checked_target(target)))

    async def skip_lost(self) -> int:
        """See Group.skip_lost."""
        return await run_async(self._stream.client.kv, admin.skip_lost(self._stream.backend, self._keys))

    async def resume(self, partition: int, *, repeat: bool) -> int:
        """See Group.resume."""
        return await run_async(
            self._stream.client.kv, admin.resume(self._stream.backend, self._keys, partition, repeat)
        )

    async def replay_dead(
        self, source: str | None = None, *, progress: Callable[[int], object] | None = None
    ) -> Replayed:
        """See Group.replay_dead."""
        return await run_async(self._stream.client.kv, self._replay_dead(source, progress))

    async def info(self) -> GroupInfo:
        """See Group.info."""
        return await run_async(self._stream.client.kv, admin.group_info(self._stream.backend, self._keys))

    async def lag(self) -> int:
        """See Group.lag."""
        return (await self.info()).lag

    async def trend(self, seconds: float = DEFAULT_S) -> Trend:
        """See Group.trend."""
        client = cast("AsyncClient", self._stream.client)
        read = partial(lag.read, self._stream.backend, self._keys, client.systems.tasks.spec)
        return await run_async(client.kv, measure(read, seconds))

    async def delete(self) -> bool:
        """See Group.delete."""
        await self.close()
        return await run_async(self._stream.client.kv, admin.delete(self._stream.backend, self._keys))

    async def close(self) -> None:
        """See Group.close."""
        await self._close(None)

    async def _close(self, error: BaseException | None) -> None:
        member = self._own_member()
        self.stop()
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.cancel()
        with suppress(Closed):
            await self._run(member.leave(error), monotonic() + self._options.ttl)

    async def __aenter__(self) -> Self:
        await self._run(self._reopen())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not isinstance(error, GeneratorExit):  # a coroutine that is being destroyed cannot await
            await self._close(error)


class _Watcher:
    """Reports a member's slow batches, until its next rest, or until its group is closed or dropped.

    It waits on a timer, because asyncio complains of a task that is pending when its loop is closed.
    """

    def __init__(self, group: AsyncGroup, member: Member) -> None:
        self._group = weakref.ref(group)
        self._kv: AsyncKV = group._stream.client.kv
        self._member = member
        self._rests = member.rests
        self._loop = asyncio.get_running_loop()
        self._pending: asyncio.Handle | asyncio.Task[None] = self._loop.call_later(SLOW_S, self._look)

    @property
    def is_running(self) -> bool:
        is_current = self._loop is asyncio.get_running_loop() and self._rests == self._member.rests
        return is_current and not self._pending.cancelled()

    def cancel(self) -> None:
        with suppress(RuntimeError):  # its loop is closed
            self._pending.cancel()

    def _look(self) -> None:
        if self._group() is not None and self.is_running:
            self._pending = self._loop.create_task(self._report())

    async def _report(self) -> None:
        seconds = await run_async(self._kv, self._member.report_if_slow())
        self._pending = self._loop.call_later(seconds, self._look)
