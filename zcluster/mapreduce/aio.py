"""`client.aio.map_reduce`: run the blocking driver in a thread, and stop it when the coroutine is cancelled."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, TypeVar

from zcluster.errors import Error
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.backend import TaskFuture
from zcluster.tasks.client.pool import TaskPool

T = TypeVar("T")


class _StoppablePool(TaskPool):
    """A blocking pool on the connection of `tasks`, whose work another thread can stop."""

    def __init__(self, tasks: AsyncTasks) -> None:
        super().__init__(tasks.backend)
        self.task_options = tasks.task_options
        self._stopped = threading.Event()
        self._unfinished: list[TaskFuture[Any]] = []

    def submit_call(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], flags: int = 0
    ) -> TaskFuture[T]:
        future = super().submit_call(function, args, kwargs, flags)
        earlier = [other for other in self._unfinished if not other.done()]
        self._unfinished = [*earlier, future]
        if self._stopped.is_set():  # `stop` may have missed this future
            self.stop()
            raise CancelledError
        return future

    def stop(self) -> None:
        """Cancel the unfinished tasks, and make the next submission raise CancelledError."""
        self._stopped.set()
        for future in reversed(self._unfinished):  # queued tasks first, or they would replace the running ones
            with suppress(Error):  # Dask cannot stop a running task
                future.cancel(running=True)


async def drive_in_thread[T](tasks: AsyncTasks, drive: Callable[[TaskPool], T]) -> T:
    """Return the result of `drive(pool)`, which runs in a thread.

    Cancelling the coroutine cancels the pool's tasks, and waits until `drive` has cleaned up.
    """
    pool = _StoppablePool(tasks)
    driving = asyncio.ensure_future(asyncio.to_thread(drive, pool))
    try:
        return await asyncio.shield(driving)
    except asyncio.CancelledError:
        pool.stop()
        await asyncio.gather(driving, return_exceptions=True)
        raise
