"""The one event loop of a process that runs jobs. It lasts, so that a module's clients can keep their connections.

In a process that runs one job at a time, the main thread runs the loop while a coroutine needs it. In a process with
overlapping jobs it runs all the time (see `host`). Dask calls tasks from several threads, so there it gets a thread.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from zcluster.jobs.workflow import stacks
from zcluster.tasks import interrupt
from zcluster.transport import liveness

if TYPE_CHECKING:
    import asyncio

    from zcluster.jobs.workflow.run_state import RunState


_starting: Final = threading.Lock()
_inherited: Final[list[object]] = []
"""The loops of a forked child's ancestors. Finalizing one would change the epoll object that it shares with them."""


@cache
def get() -> asyncio.AbstractEventLoop:
    """Return this process's loop."""
    from zcluster.jobs.workflow.branches import loop  # asyncio is slow to import, and many programs have no coroutines

    return loop.new_loop()


def run_body(journal: RunState, call: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
    """Return a coroutine that awaits `call()` as the function of a job."""
    from zcluster.jobs.workflow.branches import loop

    return loop.run_body(journal, call)


def stop(task: asyncio.Task[Any]) -> bool:
    """Cancel the task of a job, such that a workflow does not store this as a cancellation of its steps."""
    from zcluster.jobs.workflow.branches import loop

    return loop.stop(task)


def _forget() -> None:
    """In a forked child, set the parent's loop aside without closing it, so that `get` makes a new one."""
    if get.cache_info().currsize:
        _inherited.append(get())
        get.cache_clear()


liveness.after_fork(_forget)


def run[T](coroutine: Coroutine[Any, Any, T], context: Context | None = None) -> T:
    """Run a coroutine on the loop, and block until it has ended. By default it gets a copy of the caller's context."""
    import asyncio

    with _starting:
        loop = get()
        if not loop.is_running() and threading.current_thread() is not threading.main_thread():
            threading.Thread(target=loop.run_forever, name="zcluster-jobs-loop", daemon=True).start()
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
    if loop.is_running():
        return _run_from_thread(loop, coroutine, copy_context() if context is None else context)
    asyncio.set_event_loop(loop)
    task = loop.create_task(coroutine, context=context)
    try:
        return loop.run_until_complete(task)
    finally:
        if not task.done():  # a signal, or SystemExit in another task, has stopped the loop
            if interrupt.requested:
                interrupt.note_stack(stacks.of_task(task))
            stop(task)
            with suppress(BaseException):
                loop.run_until_complete(task)


def _run_from_thread[T](loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], context: Context) -> T:
    """Run a coroutine on a loop that another thread is running, and block until it has ended."""
    import concurrent.futures

    outcome: concurrent.futures.Future[T] = concurrent.futures.Future()

    async def guarded() -> None:
        try:
            outcome.set_result(await coroutine)
        except BaseException as error:  # SystemExit would stop the loop
            outcome.set_exception(error)

    tasks = []  # the loop refers to its tasks only weakly
    loop.call_soon_threadsafe(lambda: tasks.append(loop.create_task(guarded(), context=context)))
    return outcome.result()
