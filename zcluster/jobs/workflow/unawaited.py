"""Noticing the steps of async functions that a workflow has not awaited, and that have therefore not run.

its result was discarded at the call         the job fails before its next step, or at its end
a plain function has run no such step        the job fails at its end
otherwise                                    a warning, because a workflow may prepare steps and need only some
"""

import inspect
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.jobs.workflow.call_site import Use
from zcluster.jobs.workflow.journal import LOGGER
from zcluster.jobs.workflow.run_state import RunState

Step = Coroutine[Any, Any, Any]


class _Discarded(NamedTuple):
    """The coroutine is still alive if the instruction has discarded something else, as in `steps.extend(map(...))`."""

    name: str
    coroutine: weakref.ref[Step]


class UnawaitedSteps:
    """The coroutines that a run has handed out, until they begin."""

    def __init__(self, journal: RunState) -> None:
        self._journal = journal
        self._discarded: dict[object, _Discarded] = {}
        self._kept: dict[object, tuple[str, Step]] = {}
        self._has_awaited = False
        self._was_without_loop = False

    def hand_out(self, name: str, begin: Callable[[], Step], use: Use) -> Step:
        """Return a coroutine that awaits `begin()`."""
        key = object()

        async def step() -> Any:
            self._has_awaited = True
            self._discarded.pop(key, None)
            self._kept.pop(key, None)
            return await begin()

        step.__qualname__ = f"run.step({name})"  # for Python's own warning
        coroutine = step()
        self._was_without_loop |= not _is_loop_running()
        if use is Use.DISCARDED:
            self._discarded[key] = _Discarded(name, weakref.ref(coroutine))
        else:
            self._kept[key] = name, coroutine
        timeline = self._journal.timeline
        if timeline is not None and timeline.is_in_body():
            timeline.unawaited.add(coroutine)
        return coroutine

    def check_discarded(self) -> None:
        """Fail the job if it has thrown a step away."""
        for key, (name, coroutine) in list(self._discarded.items()):
            if coroutine() is None:
                self._discarded.pop(key, None)
                self._journal.halt(_refusal(name))

    def check_at_return(self) -> None:
        """Fail the job, or warn, if its function has returned without awaiting a step."""
        self.check_discarded()
        names = [name for name, step in self._kept.values() if inspect.getcoroutinestate(step) == inspect.CORO_CREATED]
        if names and not self._has_awaited and self._was_without_loop:
            self._journal.halt(_refusal(names[0]))
        if names:
            LOGGER.warning(
                "job %s has not awaited the step %r, which has therefore not run", self._journal.id, names[0]
            )

    def release(self) -> None:
        self._kept.clear()


def _is_loop_running() -> bool:
    import asyncio

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _refusal(name: str) -> InvalidInput:
    return InvalidInput(
        f"the step {name!r} has not run, because its function is an `async def` and the step is not awaited. Write "
        "`await run.step(...)` in an `async def` job; then deploy, and retry the job"
    )
