"""When to end the runs of tasks whose client has gone. Pure.

The only way to end a run is to end its runner, which all clients of a program share. A runner that has also served
another client may hold state of that client, so the program is notified of the loss. With the setting
`abandoned_tasks = "spare"`, such a runner is ended only when its worker is needed for another task or is leaving. That
setting is not the default, because the abandoned run keeps its locks and its child processes.
"""

from collections.abc import Hashable, Mapping
from typing import Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.tasks.router.outgoing import ActionBuffer
from zcluster.tasks.router.task import Client, TaskRecord, WorkerRecord

LOST_STATE: Final = (
    "this program's process on {} has ended with a task of a closed client, so whatever other tasks kept there is "
    "lost. To keep it, let a client's tasks and maps finish before you close it, or see the setting abandoned_tasks"
)


class AbandonedRuns:
    """The tasks that workers held when the tasks' clients went away. Call `check` at the time `check_at`."""

    GRACE_NS: Final = 2_000 * MS
    """An abandoned task that has started may continue for at least this long."""
    CHECK_NS: Final = 100 * MS

    def __init__(self, clients: Mapping[int, Client], out: ActionBuffer, spares_runners: bool) -> None:
        self.check_at: Nanoseconds = NEVER
        self._clients, self._out = clients, out
        self._spares_runners = spares_runners
        # For each task: its client's process, and the end of its grace period.
        self._runs: dict[TaskRecord, tuple[Hashable, Nanoseconds]] = {}
        self._ending: list[TaskRecord] = []

    def __len__(self) -> int:
        return len(self._runs)

    def add(self, task: TaskRecord, client: Client, now: Nanoseconds) -> None:
        self._runs[task] = client.process, now + self.GRACE_NS
        self.check_at = min(self.check_at, now + self.GRACE_NS)

    def check(self, waiting: int, now: Nanoseconds) -> None:
        """End the runs whose grace period is over. End a spared run only if its worker is needed or is leaving.

        `waiting` is the number of queued tasks that need a worker.
        """
        self._runs = {task: entry for task, entry in self._runs.items() if task.worker is not None}
        self._ending = [task for task in self._ending if task.worker is not None and not task.worker.silent]
        overdue = {task: task.worker for task, (_, due) in self._runs.items() if task.worker and now >= due}
        spared = {task for task, worker in overdue.items() if self._spares_runners and self._owner(task, worker)}
        for task in sorted(overdue, key=spared.__contains__):
            worker = overdue[task]
            is_needed = waiting > len(self._ending) or worker.last_task().client is not None
            if task not in spared or worker.leaving or (is_needed and not worker.silent):
                self._out.end(worker, task.id)
                self._ending.append(task)
                self.runner_ends(task, worker)
        if not self._runs:
            self._ending.clear()
        first_due = min((due for _, due in self._runs.values()), default=NEVER)
        self.check_at = first_due if first_due > now else now + self.CHECK_NS

    def runner_ends(self, task: TaskRecord, worker: WorkerRecord) -> None:
        """Note that an abandoned task's runner ends, for any reason. Notify the program once, if it may lose state."""
        if task in self._runs:
            if owner := self._owner(task, worker):
                self._out.notify(owner, LOST_STATE.format(worker.name))
            del self._runs[task]

    def _owner(self, task: TaskRecord, worker: WorkerRecord) -> Client | None:
        """Return a client that may have state in a task's runner, if there is one."""
        process, _ = self._runs[task]
        for client in self._clients.values():
            shares_runner = client.process == process and task.context and task.context.program in client.known
            if shares_runner and (worker.id in client.workers or worker.has_unknown_past):
                return client
        return None
