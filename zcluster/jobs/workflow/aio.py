"""`run.aio`: the waits of an async workflow that hold up no other branch.

They also work with asyncio's `as_completed` and semaphores, and beside `asyncio.to_thread(run.step, ...)`. During a
step, a message or a child's result is noticed within a second. If a timeout is due too, the arrival wins.

Other forms have limits:
* `gather(run.sleep(...), ...)` and `wait_for(run.sleep(...), ...)`: if no branch or timeout exists yet, the sleep
  passes in full before they begin, with a warning. Use `run.aio.sleep`.
* `run.sleep` without `await`, beside a branch or timeout, blocks all branches. If the workflow keeps its result, the
  code up to the next step runs early. If it then creates a task, the sleep is skipped. Both warn.
* `run.sleep` in a `finally` block passes in full after an AnyIO scope has expired.
* `asyncio.sleep` in a `finally` block delays each suspension that passes through the block.
* Other awaits outside steps, such as a request: after 2 seconds, a replay continues without that branch, with a
  warning. Another branch's sleep may suspend the run during the await.
* `as_completed` of coroutines and the sets from `wait` have an arbitrary order. If that matters, pass tasks and sort
  the sets.
* The workflow's own threads, `asyncio.run`, and a loop other than asyncio's or uvloop's: no step is repeated, but their
  order is not stored. So a later run may see another winner, with a warning. Every wait blocks all branches.
"""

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
