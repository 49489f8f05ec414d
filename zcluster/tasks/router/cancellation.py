"""The router's side of cancelling a task. Pure.

A queued task is cancelled at once. A request that cannot be answered at once stays in `TaskRecord.cancel` until the
task has left its worker (`complete`), has turned out to be running (`decline`), or has a result
(`ActionBuffer.finish`).

A client that cancels many tasks one by one asks the router to pause its other tasks; see `client.cancellation`.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Final

from zcluster.base.types import Nanoseconds
from zcluster.tasks import protocol as p
from zcluster.tasks.router.outgoing import ActionBuffer
from zcluster.tasks.router.queue import Queue
from zcluster.tasks.router.task import AWAITING_REPORTS, DROPPED, Client, PendingCancel, TaskRecord, WorkerRecord

CANCELLED_BY_OPERATOR: Final = b"the task was cancelled from outside its program"


class Canceller:
    """Handles the cancel requests of clients and operators, and answers them."""

    def __init__(self, clients: Mapping[int, Client], queue: Queue, out: ActionBuffer) -> None:
        self._clients, self._queue, self._out = clients, queue, out
        self.wanted_pauses: dict[Client, int] = {}

    def cancel(self, client_id: int, numbers: Iterable[int], running: bool = False, cuts: bool = False) -> None:
        """Cancel tasks that have not started, or even started ones if `running` is set.

        The client gets a reply for each task, at the latest together with the task's result.
        """
        client = self._clients[client_id]
        request = PendingCancel.UNSTARTED_CALLS if cuts else PendingCancel.IF_NOT_STARTED
        if running:
            request = PendingCancel.EVEN_IF_RUNNING
        for number in numbers:
            task = client.tasks.get(number)
            if task is None:
                self._out.answer_cancel(client, number, False)
            elif task.state is AWAITING_REPORTS:
                task.cancel = max(task.cancel, request)  # the task may be running; wait for the workers' reports
            elif task.worker is None:
                self._queue.remove(task)
                task.move(DROPPED)
                self._out.answer_cancel(client, number, True)
            elif (
                request is PendingCancel.IF_NOT_STARTED and task.flags & p.DIVISIBLE and len(task.worker.assigned) == 1
            ):
                # The chunk is starting or running; a recall would split it.
                self._out.answer_cancel(client, number, False)
            elif request > task.cancel:
                task.cancel = request
                self.forward(task, task.worker)

    def pause_or_resume(self, client_id: int, pause: int, resume: bool) -> None:
        """Apply the fields `pause` and `resume` of a CANCEL message."""
        if resume:
            self.resume(self._clients[client_id])
        elif pause:
            self.wanted_pauses[self._clients[client_id]] = pause

    def resume(self, client: Client) -> None:
        self.wanted_pauses.pop(client, None)
        self._queue.paused.pop(client, None)

    def begin_pauses(
        self, workers: Collection[WorkerRecord], unreported: Collection[p.TaskId], now: Nanoseconds
    ) -> None:
        """Begin the requested pauses, and confirm them to their clients.

        Call this after `hand_out`, so that workers get tasks between two consecutive pauses.
        """
        while self.wanted_pauses:
            client, pause = self.wanted_pauses.popitem()
            self._queue.paused[client] = now
            task_ids = chain(unreported, *(worker.assigned for worker in workers))
            client.out.paused = p.Paused(pause, [one.number for one in task_ids if one.client == client.id])
            self._out.mark_client(client)

    def cancel_by_operator(self, task: TaskRecord) -> None:
        """Cancel a task, even a running one, on behalf of a user other than its client. The client gets ENDED."""
        task.cancel = PendingCancel.BY_OPERATOR
        if task.worker is not None:
            self.forward(task, task.worker)
        elif task.state is not AWAITING_REPORTS:
            self._queue.remove(task)
            self.complete(task)

    def forward(self, task: TaskRecord, worker: WorkerRecord) -> None:
        """Ask a worker to hand a cancelled task back, or to end it even if it runs."""
        if task.cancel < PendingCancel.EVEN_IF_RUNNING:
            self._out.recall(worker, [task.id])
        else:
            self._out.end(worker, task.id)

    def complete(self, task: TaskRecord) -> None:
        """End a cancelled task that has left its queue or worker."""
        if task.cancel is PendingCancel.BY_OPERATOR:
            self._out.finish(task, p.ENDED, CANCELLED_BY_OPERATOR)
        else:
            assert task.client is not None
            self._out.answer_cancel(task.client, task.id.number, True)
            task.move(DROPPED)

    def decline(self, task: TaskRecord) -> None:
        """Note that a task has started, and decline any cancel request that applied only to an unstarted task."""
        if PendingCancel.NONE < task.cancel < PendingCancel.EVEN_IF_RUNNING and task.client is not None:
            task.is_rest_cancelled |= task.cancel is PendingCancel.UNSTARTED_CALLS
            task.cancel = PendingCancel.NONE
            self._out.answer_cancel(task.client, task.id.number, False)
