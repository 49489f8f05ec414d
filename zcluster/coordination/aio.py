"""Locks, semaphores and elections for event loops, with a `client.aio`. Each task has its own turn.

`acquire`, `release`, `campaign` and `resign` note the calling task before they return their coroutine, so the turn
belongs to that task even if `asyncio.wait_for` runs the coroutine in another one.
"""

from collections.abc import AsyncIterator, Coroutine
from types import TracebackType
from typing import Any, Literal, cast, overload

from zcluster.client.requests import text
from zcluster.client.steps import next_state, run_async
from zcluster.coordination.arguments import HasKV
from zcluster.coordination.claims import AsyncHolder, check_kind, holder_name
from zcluster.coordination.queue import Queue, ReadWriteQueue, SemaphoreQueue, leader
from zcluster.errors import LeaseExpired


class AsyncBaseLock(AsyncHolder):
    """The calls of `AsyncLock`, `AsyncSemaphore` and both sides of an `AsyncReadWriteLock`."""

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: Literal[True] = True) -> Coroutine[Any, Any, int]: ...
    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool) -> Coroutine[Any, Any, int | None]: ...
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> Coroutine[Any, Any, int | None]:
        """See Lock.acquire."""
        return self._take(self._caller(), holder_name(self._who), timeout, blocking)

    def release(self) -> Coroutine[Any, Any, None]:
        """See Lock.release."""
        return self._give_back(self._caller())

    async def holders(self) -> list[str]:
        """See Lock.holders."""
        return [entry.value for entry in await self._holders()]

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock.

        Raises:
            LeaseExpired: The turn was lost, and the block has not raised an exception itself.
        """
        try:
            await self.release()
        except LeaseExpired:
            if kind is None:
                raise


class AsyncLock(AsyncBaseLock):
    """See Lock.

    >>> async with AsyncLock(client.aio, "report") as token:   # doctest: +SKIP
    ...     await write_report()
    """

    def __init__(
        self, client: HasKV, name: str, ttl: float = 10, *, who: str | None = None, timeout: float | None = None
    ) -> None:
        super().__init__(client, Queue("lock", name), ttl, who, timeout)


class AsyncReadWriteLock:
    """See ReadWriteLock; `read` and `write` are each used as an AsyncLock."""

    def __init__(
        self, client: HasKV, name: str, ttl: float = 10, *, who: str | None = None, timeout: float | None = None
    ) -> None:
        check_kind(client, "AsyncReadWriteLock", in_loop=True)
        self.read = AsyncBaseLock(client, ReadWriteQueue(name, writes=False), ttl, who, timeout)
        self.write = AsyncBaseLock(client, ReadWriteQueue(name, writes=True), ttl, who, timeout)


class AsyncSemaphore(AsyncBaseLock):
    """See Semaphore."""

    def __init__(
        self,
        client: HasKV,
        name: str,
        limit: int,
        ttl: float = 10,
        *,
        who: str | None = None,
        timeout: float | None = None,
    ) -> None:
        super().__init__(client, SemaphoreQueue(name, limit), ttl, who, timeout)


class AsyncElection(AsyncHolder):
    """See Election."""

    def __init__(self, client: HasKV, name: str, ttl: float = 10) -> None:
        super().__init__(client, Queue("election", name), ttl)

    def campaign(self, value: str, timeout: float | None = None) -> Coroutine[Any, Any, int]:
        """See Election.campaign."""
        taking = self._take(self._caller(), text(value, "a candidate's value"), timeout, blocking=True)
        return cast("Coroutine[Any, Any, int]", taking)

    def resign(self) -> Coroutine[Any, Any, None]:
        """See Election.resign."""
        return self._give_back(self._caller())

    async def leader(self) -> str | None:
        """See Election.leader."""
        return await run_async(self._client.kv, leader(self._queue))

    async def observe(self) -> AsyncIterator[str | None]:
        """See Election.observe."""
        last: object = self
        while True:
            last = value = await run_async(
                self._client.kv, next_state(self._queue.prefix, lambda: leader(self._queue), last)
            )
            yield value
