"""The async facade for tasks, `AsyncTasks`, and ways to await several tasks. All work in any event loop."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from concurrent.futures import Future
from typing import Any, ParamSpec, TypeVar

from zcluster.config import ClusterSpec
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.client.backend import AsyncTaskBackend, MapRequest, check_map_arguments
from zcluster.tasks.client.cluster_aio import AsyncClusterTaskBackend
from zcluster.tasks.client.pool import TaskFacade, pop_flags
from zcluster.tasks.shipping.program import Program

P = ParamSpec("P")
T = TypeVar("T")


class AsyncTasks(TaskFacade[AsyncTaskBackend]):
    """Runs tasks for coroutines, in any number of event loops. Takes the same arguments as `TaskPool`."""

    def __init__(self, workers: AsyncTaskBackend | ClusterSpec, program: Program | None = None) -> None:
        super().__init__(AsyncClusterTaskBackend(workers, program) if isinstance(workers, ClusterSpec) else workers)

    async def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function(*args, **kwargs)` on a worker, and return its result or raise its exception.

        See `TaskPool.submit` for `rerun=False`. On a cluster, cancelling the awaiting coroutine cancels the task if it
        has not started.
        """
        flags = pop_flags(kwargs) if kwargs else 0
        return await self._open_backend().run(function, args, kwargs, self.task_options, flags)

    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> AsyncGenerator[T]:
        """Like `TaskPool.map`, for `async for`. The map and its `timeout` start with the first step of the iteration.

        Inputs are read only slightly ahead of the consumer, so they may be endless.
        """
        check_map_arguments(iterables, chunksize)
        return self._open_backend().map_async(MapRequest(function, iterables, self.task_options, timeout, chunksize))


def _as_future[T](awaitable: Awaitable[T] | Future[T]) -> asyncio.Future[T]:
    return asyncio.wrap_future(awaitable) if isinstance(awaitable, Future) else asyncio.ensure_future(awaitable)


async def gather[T](awaitables: Iterable[Awaitable[T] | Future[T]]) -> list[T]:
    """Return the results in order. If an awaitable fails or the wait is cancelled, cancel the other awaitables."""
    futures = [_as_future(awaitable) for awaitable in awaitables]
    try:
        return await asyncio.gather(*futures)
    finally:
        for future in futures:
            future.cancel()


async def as_completed[T](
    awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None
) -> AsyncGenerator[asyncio.Future[T]]:
    """Yield each future as soon as it is done.

    Raises:
        TimeoutError: Not all were done within `timeout` seconds.
    """
    deadline = None if timeout is None else monotonic() + timeout
    pending = {_as_future(awaitable) for awaitable in awaitables}
    while pending:
        left_s = None if deadline is None else max(0.0, deadline - monotonic())
        done, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            raise TimeoutError
        for future in done:
            yield future


async def wait[T](
    awaitables: Iterable[Awaitable[T] | Future[T]], timeout: float | None, return_when: str
) -> tuple[set[asyncio.Future[T]], set[asyncio.Future[T]]]:
    """Like `asyncio.wait`, but accept any awaitables and `concurrent.futures` futures, or none at all."""
    futures = [_as_future(awaitable) for awaitable in awaitables]
    if not futures:
        return set(), set()
    return await asyncio.wait(futures, timeout=timeout, return_when=return_when)
