"""The backend of the streams. It is a cluster's, except that a reader waits here and not on the server."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from zcluster.adapters.postgres.backend import AsyncPostgresBackend, PostgresBackend
from zcluster.adapters.postgres.requests import read_page
from zcluster.client.shield import ThreadWakeup
from zcluster.client.standing import Receiver
from zcluster.client.steps import Steps
from zcluster.machines.streams.operations import Fetch, Fetched, FetchedWithJumps
from zcluster.streams.backend import StreamBackend, call
from zcluster.streams.cluster import ClusterStreams
from zcluster.streams.tails import Tail


class PostgresStreams(ClusterStreams):
    """The streams of the schema behind a blocking or an async backend of the store."""

    store: PostgresBackend | AsyncPostgresBackend

    append_after = StreamBackend.append_after
    look_for_jump = StreamBackend.look_for_jump

    def read_page(self, fetch: Fetch, timeout: float) -> Steps[FetchedWithJumps]:
        read = call(self.store.call, partial(read_page, fetch), timeout)
        page: Fetched = yield read
        if fetch.wait_ms and page.start == page.end:
            notice = _AsyncNotice() if isinstance(self.store, AsyncPostgresBackend) else _Notice()
            self.notify_of_record(fetch.name, page.end, page.stream_id, notice)
            if (yield call(notice.wait, fetch.wait_ms / 1000)):
                page = yield read
        return FetchedWithJumps(page)

    def notify_of_record(self, name: str, offset: int, stream_id: int, receiver: Receiver) -> bool:
        self.store.notify_at(Tail(name, stream_id, offset), receiver)
        return True


class _Notice:
    def __init__(self) -> None:
        self._wakeup = ThreadWakeup()

    def receive(self, answer: Any) -> None:
        self._wakeup.set()

    def wait(self, seconds: float) -> bool:
        return self._wakeup.wait(seconds)


class _AsyncNotice:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def receive(self, answer: Any) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()
        return self._event.is_set()
