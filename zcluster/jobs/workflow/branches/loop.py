"""The event loop of a process that runs jobs. It tells a job's timeline what the job's body schedules."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar, TypeVarTuple

from zcluster.jobs.workflow import threads
from zcluster.jobs.workflow.branches import awaiting
from zcluster.jobs.workflow.branches.timeline import Timeline
from zcluster.jobs.workflow.branches.timers import package_of
from zcluster.jobs.workflow.branches.turns import Turns
from zcluster.jobs.workflow.journal import enclosing_step
from zcluster.jobs.workflow.run_state import RunState

if TYPE_CHECKING:
    _Loop = asyncio.SelectorEventLoop
else:
    _Loop = object

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_current: Final[ContextVar[Timeline | None]] = ContextVar("zcluster.jobs.timeline", default=None)


class JobLoop(_Loop):
    """A mixin for an event loop, which reports the calls that come from the body of a job.

    Attributes:
        timelines: by the main task of each job that is running.
    """

    def __init__(self) -> None:
        super().__init__()
        self.timelines: dict[asyncio.Task[Any], Timeline] = {}
        self._last_reading = 0.0
        self._executor: Executor | None = None
        self._own_executor: Executor | None = None
        self.renew_executor()

    def set_default_executor(self, executor: Any) -> None:
        super().set_default_executor(executor)
        self._executor = executor

    def renew_executor(self) -> None:
        """Replace the default executor, which abandoned steps could fill, unless the program has chosen it."""
        if self._executor is self._own_executor:
            self._own_executor = ThreadPoolExecutor(thread_name_prefix="asyncio")
            self.set_default_executor(self._own_executor)

    def time(self) -> float:
        """Remember the reading, so that `call_at` can recover the exact delay that its caller has added to it."""
        self._last_reading = super().time()
        return self._last_reading

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        timeline = _current.get() if context is None else context.get(_current)
        if timeline is not None and not timeline.has_scheduled and _observer(context):
            timeline.has_scheduled = True
        return super().call_soon(callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timeline = _observer(context)
        if timeline is None or asyncio.current_task(self) is None or package_of(callback) == "zcluster":
            return super().call_at(when, callback, *args, context=context)
        timeline.wake()
        return timeline.timers.add(when, when - self._last_reading, callback, args, context)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = super().create_task(coro, **options)
        if timeline := _observer(options.get("context")):
            timeline.add_branch(task)
        return task

    def run_in_executor(self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        chosen = self._executor if executor is None else executor
        if enclosing_step.get() and (owner := _current.get()) and chosen is not None:
            submitted = chosen.submit(func, *args)
            threads.follow(owner.journal, submitted)
            threads.note_executor(owner.journal, submitted, chosen)
            return asyncio.wrap_future(submitted, loop=self)
        timeline = _observer(None)
        if timeline is None or chosen is None or (executor is not None and type(executor) is not ThreadPoolExecutor):
            return super().run_in_executor(executor, func, *args)
        call = awaiting.ThreadCall(timeline)
        submitted, calls = chosen.submit(call.run, func, args), timeline.journal.body_calls
        threads.note_executor(timeline.journal, submitted, chosen)
        awaited = calls[submitted] = call.follow(asyncio.wrap_future(submitted, loop=self))
        submitted.add_done_callback(calls.pop)
        return awaited


class SelectorJobLoop(JobLoop, asyncio.SelectorEventLoop):
    pass


def _observer(context: Context | None) -> Timeline | None:
    """Return the timeline of the body to which a context belongs. None stands for the current context."""
    if context is None:
        timeline, step = _current.get(), enclosing_step.get()
    else:
        timeline, step = context.get(_current), context.get(enclosing_step, "")
    if timeline is None or step or timeline.is_closed:
        return None
    return timeline


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a JobLoop of the kind that the program has installed. A loop of an unknown class is used as it is."""
    chosen = asyncio.new_event_loop()
    loop: JobLoop
    if type(chosen) is asyncio.SelectorEventLoop:
        loop = SelectorJobLoop()
    elif type(chosen) is getattr(sys.modules.get("uvloop"), "Loop", None):
        from zcluster.jobs.workflow.branches.on_uvloop import Uvloop

        class UvloopJobLoop(JobLoop, Uvloop):
            pass

        loop = UvloopJobLoop()
    else:
        return chosen
    loop.set_debug(chosen.get_debug())  # the program's policy may have configured its loop
    loop.set_exception_handler(chosen.get_exception_handler())
    loop.set_task_factory(chosen.get_task_factory())
    chosen.close()
    return loop


async def run_body(journal: RunState, call: Callable[[], Any]) -> Any:
    """Await a job's function in the current task, with a timeline. If the run ends to wait, raise its ending."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    if not isinstance(loop, JobLoop) or task is None:
        try:
            return await call()
        finally:
            if journal.is_draining() and journal.in_flight:
                await asyncio.to_thread(journal.drain)
    timeline = journal.timeline = loop.timelines[task] = Timeline(journal, task, Turns)
    _current.set(timeline)
    has_failed = False
    try:
        return await call()
    except BaseException as error:
        has_failed = True
        is_unwinding = isinstance(error, asyncio.CancelledError | BaseExceptionGroup)
        if journal.ending is not None and is_unwinding and not timeline.is_closed:
            raise journal.ending from None
        raise
    finally:
        _current.set(None)
        is_stopped = timeline.is_closed
        try:
            if timeline.turns is not None:
                await timeline.turns.finish(has_failed)
        finally:
            timeline.close()
            del loop.timelines[task]
            if set(journal.threads.values()) - journal.returned:
                loop.renew_executor()
            for seconds in threads.pauses(journal, is_stopped) if has_failed else ():
                await asyncio.sleep(seconds)


def stop(task: asyncio.Task[Any]) -> bool:
    """Cancel a job's task from outside. Unlike the body's own cancellations, this is not stored."""
    loop = task.get_loop()
    if isinstance(loop, JobLoop) and task in loop.timelines:
        loop.timelines[task].close()
    return task.cancel()
