"""The `timeout` of each try of a step."""

import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

from zcluster.errors import TaskTimeout
from zcluster.jobs.databases.connections import uses_django
from zcluster.jobs.workflow import threads
from zcluster.jobs.workflow.journal import Journal, Replaced, enclosing_limits


def check_in_time() -> None:
    """End the thread of a try that has timed out, before it takes a name from the next try or suspends the run."""
    if any(timed_out.is_set() for timed_out in enclosing_limits.get()):
        raise Replaced


@dataclass
class TimeLimit:
    """Calls a step's function, and raises TaskTimeout after `seconds`. A direct call has no journal."""

    step: str
    seconds: float
    is_async: bool
    journal: Journal | None = None

    def __call__(self, function: Callable[[], Any]) -> Any:
        return self._await(function) if self.is_async else self._call_on_a_thread(function)

    def _error(self) -> TaskTimeout:
        return TaskTimeout(f"a try of the step {self.step!r} ran longer than its timeout of {self.seconds:g} s")

    async def _await(self, function: Callable[[], Any]) -> Any:
        import asyncio

        try:
            async with asyncio.timeout(self.seconds) as limit:
                return await function()
        except TimeoutError as error:
            if limit.expired():
                raise self._error() from error
            raise

    def _call_on_a_thread(self, function: Callable[[], Any]) -> Any:
        from concurrent.futures import Future

        outcome: Future[Any] = Future()
        timed_out = threading.Event()

        def call() -> None:
            enclosing_limits.set((*enclosing_limits.get(), timed_out))
            try:
                outcome.set_result(function())
            except BaseException as error:
                outcome.set_exception(error)
            if uses_django():  # this thread's connections would stay open until the garbage collector finds them
                sys.modules["django.db"].connections.close_all()

        thread = threading.Thread(target=copy_context().run, args=(call,), name="zcluster-step", daemon=True)
        thread.start()
        if self.journal is not None:
            threads.follow(self.journal, outcome)
        thread.join(self.seconds)
        if outcome.done():
            return outcome.result()
        timed_out.set()
        if self.journal is not None:
            self.journal.has_late_try = True
        raise self._error()
