"""`AsyncStream` and `AsyncReader`, the asyncio facades of a stream. They mirror `streams.blocking` call for call."""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Self, overload

from zcluster.client.kv.pipeline import Operations, PipelineResult
from zcluster.client.steps import run_async
from zcluster.errors import NotSupported
from zcluster.machines.streams.records import NO_STREAM, Page, Record, StreamInfo
from zcluster.streams.arguments import Item, checked_retention
from zcluster.streams.handle import BaseReader, BaseStream

if TYPE_CHECKING:
    from zcluster.streams.groups.aio import AsyncGroup
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.streams.groups.member import Retry


class QueuedAppend[T]:
    """The placeholder of an append in a transaction. The append is queued already, so awaiting this is optional."""

    def __init__(self, placeholder: PipelineResult[T]) -> None:
        self._placeholder = placeholder

    @property
    def done(self) -> bool:
        return self._placeholder.done

    def result(self) -> T:
        """See PipelineResult.result."""
        return self._placeholder.result()

    def __await__(self) -> Generator[None, None, Self]:
        yield from ()
        return self


class AsyncStream(BaseStream):
    """The Stream of `client.aio.stream(name)`.

    Cancelling a task that awaits an append does not withdraw it. Its outcome is then unknown, as after a timeout.
    """

    @overload
    def append(
        self,
        value: bytes,
        *,
        key: str | None = None,
        expect: int | None = None,
        transaction: None = None,
        timeout: float = 10,
    ) -> Coroutine[Any, Any, int]: ...
    @overload
    def append(
        self, value: bytes, *, key: str | None = None, expect: int | None = None, transaction: Operations
    ) -> QueuedAppend[int]: ...
    def append(
        self,
        value: bytes,
        *,
        key: str | None = None,
        expect: int | None = None,
        transaction: Operations | None = None,
        timeout: float = 10,
    ) -> Coroutine[Any, Any, int] | QueuedAppend[int]:
        """See Stream.append. Like a transaction's other operations, an append in one need not be awaited."""
        if transaction is not None:
            return QueuedAppend(self._append_in(transaction, value, key, expect))
        return run_async(None, self._append(value, key, expect, timeout))

    @overload
    def append_all(
        self, records: Iterable[Item], *, expect: int | None = None, transaction: None = None, timeout: float = 10
    ) -> Coroutine[Any, Any, range]: ...
    @overload
    def append_all(
        self, records: Iterable[Item], *, expect: int | None = None, transaction: Operations
    ) -> QueuedAppend[range]: ...
    def append_all(
        self,
        records: Iterable[Item],
        *,
        expect: int | None = None,
        transaction: Operations | None = None,
        timeout: float = 10,
    ) -> Coroutine[Any, Any, range] | QueuedAppend[range]:
        """See Stream.append_all."""
        if transaction is not None:
            return QueuedAppend(self._append_all_in(transaction, records, expect))
        return run_async(None, self._append_all(records, expect, timeout))

    def read(
        self, start: int | str | datetime | None = None, *, follow: bool = False, timeout: float = 10
    ) -> AsyncReader:
        """See Stream.read: `async for record in stream.read(): ...`."""
        return AsyncReader(self, start, follow, timeout)

    async def fetch(
        self, start: int | datetime | None = None, *, stream_id: int = NO_STREAM, wait: float = 0, timeout: float = 10
    ) -> Page:
        """See Stream.fetch."""
        return await run_async(None, self._fetch(start, stream_id, wait, timeout))

    async def info(self, *, timeout: float = 10) -> StreamInfo:
        """See Stream.info."""
        return await run_async(None, self.backend.info(self.name, timeout))

    async def configure(
        self,
        *,
        max_age: float | EllipsisType | None = ...,
        max_bytes: int | EllipsisType | None = ...,
        until_consumed: bool | EllipsisType = ...,
        timeout: float = 10,
    ) -> StreamInfo:
        """See Stream.configure."""
        change = checked_retention(max_age, max_bytes, until_consumed)
        return await run_async(None, self.backend.configure(self.name, change, timeout))

    async def trim(self, before: int, *, timeout: float = 10) -> int:
        """See Stream.trim."""
        return await run_async(None, self._trim(before, timeout))

    async def delete(self, *, timeout: float = 10) -> bool:
        """See Stream.delete."""
        from zcluster.streams.groups.admin import delete_orphans

        existed = await run_async(None, self.backend.delete(self.name, timeout))
        with suppress(NotSupported):
            await run_async(self.client.kv, delete_orphans(self.backend, self.name))
        return existed

    def group(
        self,
        name: str,
        *,
        partitions: int | None = None,
        attempts: int = 3,
        dead_letters: str | None = None,
        batch_size: int = 256,
        ttl: float = 10,
        backoff: float | timedelta | None = None,
        backoff_max: float | timedelta | None = None,
        linger: float | timedelta = 0,
        linger_bytes: int | None = 32 << 20,
        retry: Retry = "single",
    ) -> AsyncGroup:
        """See Stream.group."""
        from zcluster.streams.groups.aio import AsyncGroup
        from zcluster.streams.groups.handle import checked_linger, checked_pause
        from zcluster.streams.groups.member import Options

        pauses = checked_pause(backoff, "backoff"), checked_pause(backoff_max, "backoff_max")
        linger_s = checked_linger(linger)
        options = Options(partitions, attempts, dead_letters, batch_size, ttl, *pauses, linger_s, retry, linger_bytes)
        return AsyncGroup(self, name, options)

    async def groups(self) -> list[GroupInfo]:
        """See Stream.groups."""
        from zcluster.streams.groups.admin import stream_groups

        return await run_async(self.client.kv, stream_groups(self.backend, self.name))


class AsyncReader(BaseReader):
    """The Reader of `AsyncStream.read`, for one task at a time. Cancelling a wait loses no record."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record:
        if self._records and not self._closed:
            return self._records.popleft()
        return await self.next()

    async def next(self, timeout: float | None = None) -> Record:
        """See Reader.next. At the end this raises StopAsyncIteration."""
        record = await run_async(None, self._advance(timeout))
        if record is None:
            raise StopAsyncIteration
        return record

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
