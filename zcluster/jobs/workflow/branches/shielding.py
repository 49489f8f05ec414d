"""Keeping a step alive while the run ends around it.

A wait without `await` raises `Suspend` in one branch, and a task group or `asyncio.run` then cancels the others. Their
steps must finish, or the next run would repeat them. `asyncio.shield` would move a step to another task, away from its
caller's context variables and task-scoped SQL session. So the step stays in its task, and each future that it awaits is
replaced by a gate, which passes on every cancellation but those.
"""

import asyncio
import weakref
from collections.abc import Coroutine
from functools import partial
from typing import Any

from zcluster.jobs.workflow.branches.events import Gate
from zcluster.jobs.workflow.journal import enclosing_step
from zcluster.jobs.workflow.run_state import RunState
from zcluster.tasks import interrupt


class CoroutineProxy(Coroutine[Any, Any, Any]):
    """Behaves as the coroutine that it wraps, also for code that describes stacks."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


class ShieldedStep(CoroutineProxy):
    """The call of a step's function."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], journal: RunState, task: asyncio.Task[Any]) -> None:
        super().__init__(coroutine)
        self._journal = journal
        self._task = weakref.proxy(task)  # a failed task's traceback leads here, and that cycle would keep its frames

    def send(self, value: Any) -> Any:
        return self._relay(super().send(value))

    def throw(self, *error: Any) -> Any:
        if isinstance(error[0], asyncio.CancelledError) and self._is_unwinding():
            self._task.uncancel()
            return self.send(None)
        return self._relay(super().throw(*error))

    def _is_unwinding(self) -> bool:
        timeline = self._journal.timeline
        if timeline is not None and (timeline.is_timing_out or timeline.is_closed):
            return False
        return self._journal.is_draining() and not interrupt.requested

    def _relay(self, awaited: Any) -> Any:
        if not asyncio.isfuture(awaited) or awaited.get_loop() is not self._task.get_loop():
            return awaited
        awaited._asyncio_future_blocking = False  # a Task resets this flag too, when a coroutine yields a future
        gate = Gate(partial(self._cancel, awaited))
        awaited.add_done_callback(lambda _: gate.set_result(None))
        return next(gate.__await__())

    def _cancel(self, awaited: asyncio.Future[Any], message: Any) -> bool:
        if self._is_unwinding() and not enclosing_step.get():  # the step's own timeouts still work
            self._task.uncancel()
            return True
        return awaited.cancel(message)
