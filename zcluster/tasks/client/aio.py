"""`AsyncTasks`: tasks for asyncio. Works in any event loop, also in several in turn or at once.

Calls of one turn of a loop leave in one frame; results of one turn of the connection come back to it in one wake-up.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from concurrent.futures import CancelledError, Future
from typing import Any, Final, ParamSpec, Protocol, TypeVar, cast

from zcluster.config import ClusterSpec
from zcluster.errors import Closed
from zcluster.tasks.client.connection import NOT_READY, Link
from zcluster.tasks.client.futures import claim_in_thread
from zcluster.tasks.client.map import Chunk, Map, check_arguments
from zcluster.tasks.client.pool import change_options
from zcluster.tasks.client.progress import show_output
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.protocol import DEFAULT, KEYWORDS, NO_RERUN
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Program, Ready
from zcluster.tasks.worker import runner
from zcluster.transport import liveness

P = ParamSpec("P")
T = TypeVar("T")

MEMORY_LOOK_S: Final = 0.005


class AsyncCall:
    """A task that a coroutine waits for."""

    number = 0
    sent = False
    claim: Callable[[Any], None] | None = None

    def __init__(self, inbox: LoopInbox, ready: Ready, data: bytes, segments: payload.Segments, flags: int) -> None:
        self.ready = ready
        self.payload = data
        self.segments = segments
        self.flags = flags
        self.inbox = inbox
        self.future: asyncio.Future[Any] = inbox.loop.create_future()
        self._outcome: tuple[int, bytes, payload.Segments] | BaseException | None = None

    def done(self) -> bool:
        return self._outcome is not None

    def settle(self, status: int, data: bytes, segments: payload.Segments) -> None:
        self._finished((status, data, segments))

    def settle_error(self, error: BaseException) -> None:
        self._finished(error)

    def settle_cancelled(self) -> None:
        self._finished(CancelledError())

    def started(self) -> None:
        pass

    def _finished(self, found: tuple[int, bytes, payload.Segments] | BaseException) -> None:
        if self._outcome is None:
            self._outcome = found
            self.ready, self.payload, self.segments = NOT_READY, b"", None
            self.inbox.add(self)

    def deliver(self) -> None:
        """In the loop's thread."""
        if self.future.done():  # cancelled meanwhile
            return
        found = self._outcome
        assert found is not None
        result, error = (None, found) if isinstance(found, BaseException) else payload.outcome(*found)
        if error is None:
            self.future.set_result(result)
        elif isinstance(error, CancelledError):
            self.future.cancel(str(error))
        elif isinstance(error, StopIteration):  # a future cannot carry it
            failure = RuntimeError("the task raised StopIteration")
            failure.__cause__ = error
            self.future.set_exception(failure)
        else:
            self.future.set_exception(error)


class Deliverable(Protocol):
    def deliver(self) -> None:
        """In the loop's thread."""


class LoopInbox:
    """Finished calls on their way to one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.flush_planned = False
        self._finished: list[Deliverable] = []
        self._submitting = asyncio.Lock()

    def add(self, call: Deliverable) -> None:
        """From the thread that drives the channel, with its lock."""
        self._finished.append(call)
        if len(self._finished) == 1:
            try:
                self.loop.call_soon_threadsafe(self._deliver)
            except RuntimeError:  # the loop is closed: nobody waits any more
                self._finished.clear()

    async def wait_for_memory(self, link: Link) -> None:
        """While much data is on the way; one after the other, so that it does not become much more."""
        if link.is_loaded():
            async with self._submitting:
                while link.is_loaded():
                    await asyncio.sleep(MEMORY_LOOK_S)

    def _deliver(self) -> None:
        finished, self._finished = self._finished, []
        for call in finished:
            call.deliver()


class Bell:
    """Rings in a loop when any chunk of a map is done."""

    def __init__(self, inbox: LoopInbox) -> None:
        self._inbox = inbox
        self._rung = asyncio.Event()

    def ring(self) -> None:
        self._inbox.add(self)

    def deliver(self) -> None:
        self._rung.set()

    async def wait(self, found: Map, chunk: Chunk) -> None:
        """Until the chunk is done; the others go on meanwhile. Raises: TimeoutError."""
        await asyncio.sleep(0)  # with results always at hand the loop would never get to anything else
        while not chunk.done():
            self._rung.clear()
            async with asyncio.timeout(found.left_s()):
                await self._rung.wait()
            found.pump()


class AsyncTasks:
    """The workers of a running cluster, for coroutines."""

    def __init__(self, spec: ClusterSpec, program: Program | None = None) -> None:
        self.spec = spec
        self._program = program if program is not None else Program.current()
        self._options = DEFAULT
        self._origin: AsyncTasks | None = None  # whose connection this one uses
        self._link: Link | None = None
        self._inbox: LoopInbox | None = None
        self._closed = False

    def options(self, **changes: Any) -> AsyncTasks:
        """As `TaskPool.options`."""
        found = AsyncTasks(self.spec, self._program)
        found._options = change_options(self._options, **changes)
        found._origin = self if self._origin is None else self._origin
        return found

    def _open(self) -> Link:
        if self._closed:
            raise Closed("these tasks are closed")
        if self._origin is not None:
            return self._origin._open()
        if self._link is None or self._link.forks != liveness.forks:
            self._link = Link(self.spec)
            self._link.on_output = show_output
        return self._link

    def _inbox_here(self) -> LoopInbox:
        loop = asyncio.get_running_loop()
        inbox = self._inbox
        if inbox is None or inbox.loop is not loop:
            inbox = self._inbox = LoopInbox(loop)
        return inbox

    async def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function(*args, **kwargs)` on a worker and give its result, or raise what it raised.

        The keyword `rerun=False` is ours; see `TaskPool.submit`. Cancelling the awaiting task takes the call back if it
        has not been started.
        """
        link = self._open()
        inbox = self._inbox_here()
        flags = 0 if kwargs.pop("rerun", True) else NO_RERUN
        if kwargs:
            flags |= KEYWORDS
        if link.files.lent:
            await inbox.wait_for_memory(link)
        call = AsyncCall(inbox, *self._program.prepare_call(function, args, kwargs, self._options, link.files), flags)
        link.put(call, gather=True)
        if not inbox.flush_planned:
            inbox.flush_planned = True
            inbox.loop.call_soon(_flush, link, inbox)
        if runner.inside:
            link.flush()
            claim_in_thread(link, call)
        try:
            return await call.future  # type: ignore[no-any-return]
        except asyncio.CancelledError:
            link.claim(call, lambda _: None)
            raise

    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> AsyncGenerator[T, None]:
        """As `TaskPool.map`, for `async for`. It begins with the first step of that, and `timeout` counts from there.

        Inputs are read as results are taken, a little ahead; so there may be any number of them.
        """
        check_arguments(iterables, chunksize)
        return self._map(function, iterables, timeout, chunksize)

    async def _map(
        self,
        function: Callable[..., T],
        iterables: tuple[Iterable[Any], ...],
        timeout: float | None,
        chunksize: int | None,
    ) -> AsyncGenerator[T, None]:
        link, bell = self._open(), Bell(self._inbox_here())
        found = Map(link, self._program, function, iterables, timeout, chunksize, wake=bell.ring, options=self._options)
        try:
            while (chunk := found.next_chunk()) is not None:
                if runner.inside:
                    claim_in_thread(link, chunk)
                await bell.wait(found, chunk)
                del chunk
                results, failure = found.take()
                results.reverse()
                while results:
                    yield results.pop()
                if failure is not None:
                    raise failure
        finally:
            found.end()

    def scatter(self, value: T) -> T:
        """As `TaskPool.scatter`."""
        return cast(T, self._program.scatter(value))

    def close(self) -> None:
        """As `TaskPool.close`."""
        self._closed = True
        if self._link is not None:
            try:
                retire(self._link, unlimited=False)
            finally:
                self._link.close()


def _as_future(awaitable: Awaitable[T] | Future[T]) -> asyncio.Future[T]:
    return asyncio.wrap_future(awaitable) if isinstance(awaitable, Future) else asyncio.ensure_future(awaitable)


async def gather(awaitables: Iterable[Awaitable[T] | Future[T]]) -> list[T]:
    """Results in order; when one fails, or the waiting is cancelled, the others are cancelled."""
    futures = [_as_future(awaitable) for awaitable in awaitables]
    try:
        return await asyncio.gather(*futures)
    finally:
        for future in futures:
            future.cancel()


async def as_completed(
    awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None
) -> AsyncGenerator[asyncio.Future[T], None]:
    """Each future when it is done. Raises: TimeoutError."""
    give_up = None if timeout is None else time.monotonic() + timeout
    waiting_for = {_as_future(awaitable) for awaitable in awaitables}
    while waiting_for:
        left_s = None if give_up is None else max(0.0, give_up - time.monotonic())
        done, waiting_for = await asyncio.wait(waiting_for, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            raise TimeoutError
        for future in done:
            yield future


async def wait(
    awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None, return_when: str
) -> tuple[set[asyncio.Future[T]], set[asyncio.Future[T]]]:
    """As `asyncio.wait`."""
    futures = [_as_future(awaitable) for awaitable in awaitables]
    if not futures:
        return set(), set()
    return await asyncio.wait(futures, timeout=timeout, return_when=return_when)


def _flush(link: Link, inbox: LoopInbox) -> None:
    inbox.flush_planned = False
    if not link.closed:
        link.flush()
