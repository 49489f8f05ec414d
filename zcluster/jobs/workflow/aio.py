"""`run.aio`: the waits of an async workflow that hold up no other branch."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from zcluster.errors import WrongType
from zcluster.jobs.options import Duration
from zcluster.jobs.workflow import compensations
from zcluster.jobs.workflow.waits import remaining, remaining_timeout

if TYPE_CHECKING:
    from zcluster.jobs.workflow.run import Child, Run

T = TypeVar("T")


class AwaitableWaits:
    """The type of `run.aio`. Each wait begins when it is awaited, and works with `gather`, `wait` and timeouts.

    Once all branches wait, the job occupies no worker. Inside a step, a wait holds up all branches.
    """

    def __init__(self, run: Run) -> None:
        self._run = run

    async def sleep(self, name: str, seconds: Duration | datetime) -> None:
        """Go on after this time, or at this datetime."""
        duration = remaining("the time of a sleep", seconds)
        name = compensations.own_name(name)
        self._run._begin(name, "sleep")
        await self._run._sleep_async(name, duration)

    async def receive(self, name: str, timeout: Duration | datetime | None = None) -> Any:
        """Return the next value of `job.send(name, value)`, or None after `timeout`.

        If the call is cancelled or times out, the value goes to the next call.
        """
        return await self._run._receive_async(name, remaining_timeout(timeout))

    async def result(self, child: Child[T], timeout: Duration | datetime | None = None) -> T:
        """Return the result of a child from `run.enqueue`. Cancelling the call does not cancel the child.

        Raises:
            JobFailed, JobCancelled, Timeout, Conflict: as for `Child.result`.
        """
        if not hasattr(child, "_result_async"):
            raise WrongType(f"run.aio.result takes a child from run.enqueue(...), not a {type(child).__name__}")
        result: T = await child._result_async(remaining_timeout(timeout))
        return result
