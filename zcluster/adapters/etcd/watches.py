"""The feeds of watches on etcd. Each reads a gRPC stream in a thread or a task of its own.

A reader never touches the stream, so a read that times out or is cancelled loses nothing. A feed stays one answer ahead
of its reader, opens another stream at the next node when one breaks, and ends when its watch is closed or dropped.
"""

from __future__ import annotations

import asyncio
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import grpc
import grpc.aio

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd.attempts import CLOSED, StaleToken, refusal
from zcluster.adapters.etcd.progress import PROGRESS_REQUEST, WatchProgress, ask_interval
from zcluster.client.kv.watch import Reader
from zcluster.errors import Closed, Compacted, Error, NotSupported, Timeout
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.adapters.etcd.loops import LoopConnection
    from zcluster.adapters.etcd.threads import Connection

REOPEN_S: Final = 0.25
REVISION_S: Final = 10.0


class Feed:
    """The common part of the feeds. It refers to its watch weakly."""

    def __init__(self, watch: Reader, connection: Connection | LoopConnection) -> None:
        self._watch = weakref.ref(watch)
        self._progress = WatchProgress(watch.prefix, watch.revision, watch.previous)
        self._nodes = connection

    def _take(self, answer: Any) -> list[Any]:
        changes = self._progress.take(answer, time.monotonic())
        if not changes and (watch := self._watch()) is not None:
            watch.revision = self._progress.revision
        return changes

    def _deliver(self, answer: list[Any] | Exception) -> None:
        if (watch := self._watch()) is not None and not watch.closed:
            watch.revision = self._progress.revision
            watch.receive(answer)

    def _stream_failed(self, node: int, detail: str) -> None:
        if isinstance(refusal(detail), StaleToken):
            self._nodes.log_in_again()
        else:
            self._nodes.leave(node)


class ThreadFeed(Feed):
    def __init__(self, watch: Reader, connection: Connection) -> None:
        super().__init__(watch, connection)
        self.wanted = threading.Event()
        self._connection = connection
        self._forks = liveness.forks
        self._stopped = threading.Event()
        self._stream: Any = None
        threading.Thread(target=self._run, name="zcluster-etcd-watch", daemon=True).start()

    def stop(self) -> None:
        if self._forks == liveness.forks:
            self._stopped.set()
            self.wanted.set()
            if self._stream is not None:
                self._stream.cancel()

    def _run(self) -> None:
        self._connection.feeds.add(self)
        try:
            while not self._stopped.is_set():
                try:
                    self._follow()
                except StaleToken:
                    self._connection.log_in_again()
                except Timeout:  # no node was reached
                    pass
                self._stopped.wait(REOPEN_S)
        except Compacted:
            self._deliver(self._compacted())
        except Exception as error:
            self._deliver(error)
        finally:
            self._connection.feeds.discard(self)

    def _compacted(self) -> Error:
        try:
            return Compacted(self._connection.run(calls.revision(), REVISION_S))
        except Error:
            return Compacted()

    def _follow(self) -> None:
        """Read one stream to its end."""
        ended = threading.Event()
        try:
            node, self._stream = self._connection.open_watch(self._requests(self._progress.open_request(), ended))
            if self._stopped.is_set():  # before `stop` could see this stream
                return
            for answer in self._stream:
                if changes := self._take(answer):
                    self.wanted.wait()
                    self.wanted.clear()
                    if self._stopped.is_set():
                        return
                    self._deliver(changes)
        except grpc.RpcError as error:
            if not self._stopped.is_set():
                self._stream_failed(node, error.details() or "")
        finally:
            ended.set()
            if self._stream is not None:
                self._stream.cancel()

    def _requests(self, first: Any, ended: threading.Event) -> Iterator[Any]:
        """gRPC reads this in a thread of its own."""
        yield first
        while not ended.wait(ask_interval(len(self._connection.feeds))):
            yield PROGRESS_REQUEST


class LoopFeed(Feed):
    def __init__(self, watch: Reader, connection: LoopConnection) -> None:
        super().__init__(watch, connection)
        self.wanted = asyncio.Event()
        self._connection = connection
        self._task = connection.spawn(self._run())
        self._task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # with its client or its loop, perhaps before it began
            self._deliver(Closed(CLOSED))

    def stop(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._connection.loop.call_soon_threadsafe(self._task.cancel)

    async def _run(self) -> None:
        self._connection.feeds.add(self)
        try:
            while True:
                try:
                    await self._follow()
                except StaleToken:
                    self._connection.log_in_again()
                except Timeout:
                    pass
                await asyncio.sleep(REOPEN_S)
        except Compacted:
            self._deliver(await self._compacted())
        except Exception as error:
            self._deliver(error)
        finally:
            self._connection.feeds.discard(self)

    async def _compacted(self) -> Error:
        try:
            return Compacted(await self._connection.run(calls.revision(), REVISION_S))
        except Error:
            return Compacted()

    async def _follow(self) -> None:
        node, stream = await self._connection.open_watch()
        requests = self._connection.spawn(self._send_requests(stream, self._progress.open_request()))
        try:
            while (answer := await stream.read()) is not grpc.aio.EOF:
                if changes := self._take(answer):
                    await self.wanted.wait()
                    self.wanted.clear()
                    self._deliver(changes)
        except grpc.aio.AioRpcError as error:
            self._stream_failed(node, error.details() or "")
        finally:
            requests.cancel()
            stream.cancel()

    async def _send_requests(self, stream: Any, first: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reading side handles a broken stream
            await stream.write(first)
            while True:
                await asyncio.sleep(ask_interval(len(self._connection.feeds)))
                await stream.write(PROGRESS_REQUEST)


class LazyFeed:
    """The `client.kv.watch.Feed` of etcd. It opens the stream at the first request, when the revision is known."""

    def __init__(self, start: Callable[[Reader], ThreadFeed | LoopFeed]) -> None:
        self._start = start
        self._feed: ThreadFeed | LoopFeed | None = None
        self._stop: Callable[[], object] | None = None

    def request(self, reader: Reader) -> None:
        if self._feed is None:
            self._feed = self._start(reader)
            self._stop = weakref.finalize(reader, self._feed.stop)
        self._feed.wanted.set()

    def end(self, reader: Reader) -> None:
        if self._stop is not None:
            self._stop()

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        return error
