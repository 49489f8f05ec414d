"""The rules for a task that a worker hands back because the system refuses to start a process for it. Pure.

The task has not started, so the refusal does not count as an attempt. A task uses one of its `retries` only if it would
otherwise fail.

    another worker may be able to run it     the task is queued again. The refusing worker *rests*: it gets no tasks
                                             for REST_NS, since it would otherwise get the same task back
    all workers have refused its program     the task pauses, while the workers serve other programs. If the refusals
                                             continue after the last pause, the task uses a retry or fails
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.tasks.protocol import SHORTAGE_PAUSES_NS
from zcluster.tasks.router.placement import WorkerIndex
from zcluster.tasks.router.task import TaskRecord, WorkerRecord

REST_NS: Final = 250 * MS
RECENT_NS: Final = 2 * REST_NS
"""For this long, a worker's refusal also counts for the program's other tasks."""
PATIENCE_NS: Final = sum(SHORTAGE_PAUSES_NS)
"""A refused task waits up to this long for a stopped worker that may be able to run it, before the task fails."""


class Shortages:
    """Decides what happens to refused tasks, and tracks the workers that get no tasks for a while after a refusal."""

    def __init__(self, workers: Mapping[int, WorkerRecord], placement: WorkerIndex) -> None:
        self._workers = workers
        self._placement = placement
        self._resting: deque[tuple[Nanoseconds, WorkerRecord]] = deque()

    def maybe_retry(self, task: TaskRecord, worker: WorkerRecord, now: Nanoseconds) -> bool:
        """Note that a worker has refused a task. Return whether the task is tried again; if not, it must fail.

        Before the next try, either the worker rests or the task pauses.
        """
        assert task.context is not None
        program = task.context.program
        worker.refused_at[program] = now
        self._placement.remove_runners(worker, [program])
        task.refused_since = min(task.refused_since, now)
        since = min(task.refused_since, now - RECENT_NS)
        untried = [other for other in self._workers.values() if other.refused_at.get(program, -NEVER) < since]
        if any(not other.silent for other in untried):
            if not worker.is_resting:
                worker.is_resting = True
                self._resting.append((now + REST_NS, worker))
            return True
        if task.pauses < len(SHORTAGE_PAUSES_NS):
            task.backoff_ns = SHORTAGE_PAUSES_NS[task.pauses]
            task.pauses += 1
        elif any(not other.leaving and now - other.silent_since < PATIENCE_NS for other in untried):
            task.backoff_ns = REST_NS
        else:
            return task.retry()
        task.refused_since = NEVER
        return True

    def next_due(self) -> Nanoseconds:
        return self._resting[0][0] if self._resting else NEVER

    def end_rests(self, now: Nanoseconds) -> None:
        while self._resting and self.next_due() <= now:
            _, worker = self._resting.popleft()
            worker.is_resting = False
            if worker.id in self._workers:
                self._placement.update(worker)
