"""The cluster backend for coroutines.

The calls made in one iteration of an event loop are buffered and flushed together, except inside a task, where each
call is flushed at once. All results that the connection receives together reach the loop in one wake-up.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import CancelledError
from typing import Any, Final, Protocol, TypeVar

from zcluster.base import tracing
from zcluster.tasks.client.backend import MapRequest
from zcluster.tasks.client.call import NOT_PREPARED
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.dependants import put_dependant
from zcluster.tasks.client.futures import reclaim_in_thread
from zcluster.tasks.client.map import Map, MapChunk
from zcluster.tasks.protocol import KEYWORDS, Buffers, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.definitions import PreparedCall
from zcluster.tasks.shipping.pickling.futures import Futures
from zcluster.tasks.worker import runner

T = TypeVar("T")

MEMORY_POLL_S: Final = 0.005


class AsyncCall:
    """A task that a coroutine waits for."""

    number = 0
    sent = False
    on_reclaimed: Callable[[Any], None] | None = None

    def __init__(self, inbox: LoopInbox, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int) -> None:
        self.prepared = prepared
        self.payload = data
        self.buffers = buffers
        self.flags = flags
        self.trace = tracing.current_carrier()
        self.inbox = inbox
        self.future: asyncio.Future[Any] = inbox.loop.create_future()
        self._outcome: tuple[int, bytes, Buffers] | BaseException | None = None

    def done(self) -> bool:
        return self._outcome is not None

    def settle(self, status: int, data: bytes, buffers: Buffers) -> None:
        self._finished((status, data, buffers))

    def settle_error(self, error: BaseException) -> None:
        self._finished(error)

    def settle_cancelled(self) -> None:
        self._finished(CancelledError())

    def started(self) -> None:
        pass

    def _finished(self, outcome: tuple[int, bytes, Buffers] | BaseException) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self.prepared, self.payload, self.buffers = NOT_PREPARED, b"", None
            self.inbox.add(self)

    def deliver(self) -> None:
        """Complete the asyncio future. Runs in the loop's thread."""
        if self.future.done():  # cancelled meanwhile
            return
        outcome = self._outcome
        assert outcome is not None
        result, error = (None, outcome) if isinstance(outcome, BaseException) else payload.outcome(*outcome)
        if error is None:
            self.future.set_result(result)
        elif isinstance(error, CancelledError):
            self.future.cancel(str(error))
        else:
            self.future.set_exception(error)


class Deliverable(Protocol):
    def deliver(self) -> None:
        """Hand the outcome to its waiter. Runs in the loop's thread."""


class LoopInbox:
    """Passes finished calls from the connection to one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.flush_planned = False
        self._finished: list[Deliverable] = []
        self._submitting = asyncio.Lock()

    def add(self, call: Deliverable) -> None:
        """Queue a finished call. Runs in the thread that drives the channel, with the channel's lock held."""
        self._finished.append(call)
        if len(self._finished) == 1:
            try:
                self.loop.call_soon_threadsafe(self._deliver)
            except RuntimeError:  # the loop is closed, so the calls have no waiter
                self._finished.clear()

    async def wait_for_memory(self, link: RouterConnection) -> None:
        """Wait while unfinished calls hold too much data.

        Waiting coroutines resume one at a time, so that they exceed the limit as little as possible.
        """
        if link.is_loaded() or link.waiting.must_hold_back():
            async with self._submitting:
                while link.is_loaded() or link.waiting.must_hold_back():
                    await asyncio.sleep(MEMORY_POLL_S)

    def _deliver(self) -> None:
        finished, self._finished = self._finished, []
        for call in finished:
            call.deliver()


class ChunkSignal:
    """Wakes a coroutine whenever a chunk of its map is done."""

    def __init__(self, inbox: LoopInbox) -> None:
        self._inbox = inbox
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._inbox.add(self)

    def deliver(self) -> None:
        self._event.set()

    async def wait(self, running: Map, chunk: MapChunk) -> None:
        """Wait until `chunk` is done, and keep submitting later chunks meanwhile.

        Raises:
            TimeoutError: The map's timeout has passed.
        """
        await asyncio.sleep(0)  # let other coroutines run even if results are always ready
        while not chunk.done():
            self._event.clear()
            running.pump(is_waiting=True)
            if not chunk.done():
                async with asyncio.timeout(running.left_s()):
                    await self._event.wait()


class AsyncClusterTaskBackend(ClusterTaskBackend):
    """An `AsyncTaskBackend` for a cluster. Several event loops may use it, consecutively or concurrently."""

    _inbox: LoopInbox | None = None

    def _current_inbox(self) -> LoopInbox:
        loop = asyncio.get_running_loop()
        inbox = self._inbox
        if inbox is None or inbox.loop is not loop:
            inbox = self._inbox = LoopInbox(loop)
        return inbox

    async def run(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, flags: int
    ) -> T:
        link = self.open()
        inbox = self._current_inbox()
        if kwargs:
            flags |= KEYWORDS
        if link.files.lent or link.waiting.calls:
            await inbox.wait_for_memory(link)
        inputs: Futures = {}
        prepared = self._program.prepare(function, options)
        call = AsyncCall(inbox, *self._program.add_arguments(prepared, args, kwargs, link.files, inputs), flags)
        if inputs:
            put_dependant(link, self._program, call, inputs, gather=True)
        else:
            link.put(call, gather=True)
        if not inbox.flush_planned:
            inbox.flush_planned = True
            inbox.loop.call_soon(_flush, link, inbox)
        if runner.inside:
            link.flush()
            reclaim_in_thread(link, call)
        try:
            result: T = await call.future
        except asyncio.CancelledError:
            link.drop(call)
            raise
        finally:
            del call  # breaks a cycle with the traceback of the task's exception
        return result

    async def map_async(self, request: MapRequest) -> AsyncGenerator[Any]:
        link, signal = self.open(), ChunkSignal(self._current_inbox())
        running = Map(link, self._program, request, on_chunk_done=signal.notify)
        try:
            while (chunk := running.next_chunk()) is not None:
                if runner.inside:
                    reclaim_in_thread(link, chunk)
                await signal.wait(running, chunk)
                del chunk
                results, failure = running.take()
                results.reverse()
                while results:
                    yield results.pop()
                if failure is not None:
                    raise failure
        finally:
            failure = None  # breaks a cycle with the traceback
            running.end()


def _flush(link: RouterConnection, inbox: LoopInbox) -> None:
    inbox.flush_planned = False
    if not link.closed:
        link.flush()
