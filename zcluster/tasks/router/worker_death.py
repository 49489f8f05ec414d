"""What the death of a worker, or of the process that ran a task for it, means for the tasks. Pure.

a worker starts its tasks in the order in which it got them:

    before the running one     started, and their results were perhaps lost with it    again, unless NO_RERUN
    the running one            charged, if nobody meant to kill the worker             again, unless NO_RERUN, or
                                                                                       it was charged too often
    behind it                  not started                                             again

Where it is not known what was running, any of them may have been started. A worker that lives says itself which task
died with its process: that one is charged, and no other is concerned.

A charged task uses up its retries first, if its program has asked for some; without them it is run again at once, until
`attempts_max` processes have died under it. So the more generous of the two counts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from zcluster.tasks.protocol import NO_RERUN, TaskId

if TYPE_CHECKING:
    from zcluster.tasks.router.dispatcher import Task

LossReason = str | None
"""Why a task is lost, to be told to its client; None: it is run again."""


def judge_worker_death(
    held: Mapping[TaskId, Task], running: TaskId | None, *, charged: bool, attempts_max: int, worker: str
) -> list[tuple[Task, LossReason]]:
    """In the order of `held`, without the tasks that nobody waits for any more. Charges the running one.

    Args:
        held: what the worker had, in the order in which it got it.
        running: what it was running, by its own record in shared memory; None: nothing.
        charged: False when somebody meant to kill it.
        attempts_max: processes that may die under one task.
        worker: its name.
    """
    started = True
    judged: list[tuple[Task, LossReason]] = []
    for task_id, task in held.items():
        is_running = task_id == running
        if task.client is not None:
            why: LossReason = None
            if is_running and task.flags & NO_RERUN:
                why = f"worker {worker} died while it ran the task"
            elif is_running and charged:
                why = _charge(task, attempts_max, worker)
            elif is_running:
                task.attempt += 1  # nobody is charged, but people see that it is run again
            elif started and task.flags & NO_RERUN:
                why = f"worker {worker} died; the task may have run"
            judged.append((task, why))
        if is_running:
            started = False
    return judged


def judge_process_death(task: Task, attempts_max: int, worker: str, how: str) -> LossReason:
    """A worker says that the process in which it ran the task has died. `how`: in its words."""
    if task.flags & NO_RERUN:
        return f"worker {worker} died while it ran the task: {how}"
    why = _charge(task, attempts_max, worker)
    return None if why is None else f"{why}: {how}"


def _charge(task: Task, attempts_max: int, worker: str) -> LossReason:
    task.deaths += 1
    task.attempt += 1
    if task.retry() or task.deaths < attempts_max:
        return None
    return f"{task.deaths} workers died while they ran this task, the last one {worker}; it is not tried again"
