"""Notes what becomes of each task during a recording (`system.message_notes`).

    the two sockets --each message--> Tap <--the actions of each iteration-- the loop

The tap only observes, and the dispatcher knows nothing of recordings. So when a task leaves its worker unfinished, the
tap infers that it has returned to the queue. While there is no recording, the tap is called only to check for new
recordings (`Tap.look`).
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from zcluster.base.text.formatting import shorten
from zcluster.base.types import Nanoseconds
from zcluster.node.disk_thread import RepeatedJob
from zcluster.system.message_notes import CALL_FAILED, DIRECT_COPY, HANDED_BACK, TASK_PIPES, Pipes, TaskNote
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import calls_of
from zcluster.tasks.router.actions import Actions, ToClient, ToWorker
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.frontend import Frontend
from zcluster.tasks.router.task import BACKOFF, TaskRecord, WorkerRecord
from zcluster.tasks.running import LoanTotals

NAME_MAX: Final = 60
"""A longer function name is shortened, so that a note fits into one write to the pipe."""
TAKE: Final = "hand back what has not started"
STOP: Final = "stop, even if started"
FAILURES: Final = {
    p.RAISED: "raised an exception",
    p.LOST: "lost",
    p.DIED: "its process died",
    p.TIMED_OUT: "timed out",
    p.ENDED: "cancelled while running",
    p.OVER_MEMORY: "over the memory limit",
    p.OVER_OUTPUT: "over the limit of unread output",
    p.UNPREPARED: "the initializer failed",
}


class Tap:
    """Writes the router's notes on tasks to all active recordings."""

    def __init__(self, directory: Path, workers: Backend, clients: Frontend) -> None:
        self.is_on = False
        self._workers = workers
        self._clients = clients
        self._dispatcher = workers.dispatcher
        self._pipes = Pipes(directory, TASK_PIPES, self._switch, workers.disks.lookups.start)
        self._search = RepeatedJob(workers.disks.lookups, lambda: self._pipes.find, self._found)
        self._held: dict[WorkerRecord, dict[p.TaskId, TaskRecord]] = {}  # each worker's tasks, according to the notes
        self._returned: list[tuple[TaskRecord, str]] = []  # the tasks that left a worker in this iteration, and why
        self._present: set[int] = set()  # the ids of the clients that were connected in the last iteration
        self._loaned: dict[int, LoanTotals] = {}  # the totals that were last noted, by the worker's pid
        self._found(self._pipes.find())  # a recording may have outlived the previous router

    def look(self, then: Callable[[], object]) -> None:
        """Check for recordings: join those that have begun, and leave those that have ended. Then call `then`."""
        self._search.request(then)

    def _found(self, found: dict[Path, int | None]) -> None:
        self._pipes.adopt(found)
        if self._pipes and not self.is_on:
            self._held = {worker: dict(worker.assigned) for worker in self._dispatcher.workers.values()}
        self._switch()
        self._loaned.clear()  # a new recording needs the totals too
        for peer in self._workers.peers.values():
            self._workers.count_loaned(peer)

    def _switch(self) -> None:
        self.is_on = bool(self._pipes)
        self._workers.on_handled = self._from_worker if self.is_on else None
        self._clients.on_handled = self._from_client if self.is_on else None
        self._workers.on_loaned = self._note_loaned if self.is_on else None
        if not self.is_on:
            self._held, self._returned, self._present = {}, [], set()

    def _note_loaned(self, pid: int, totals: LoanTotals) -> None:
        if self._loaned.get(pid) != totals:
            self._loaned[pid] = totals
            self._pipes.write(TaskNote(time.monotonic_ns(), "loaned", pid, totals.finished, failed=totals.failed))

    def _note(self, at: Nanoseconds, what: str, task_id: p.TaskId, kind: str = "", **fields: Any) -> None:
        self._pipes.write(TaskNote(at, what, task_id.client, task_id.number, kind, **fields))

    def _describe(self, task: TaskRecord | None) -> dict[str, Any]:
        if task is None:
            return {}
        name = self._dispatcher.cache.name(task) or ""
        return {"function": shorten(name, NAME_MAX), "calls": calls_of(task.flags)}

    # -- what the router receives -------------------------------------------------------------------------------------
    def _from_client(self, identity: bytes, frame: bytes) -> None:
        peer = self._clients.by_identity.get(identity)
        if peer is None or frame[0] not in (p.SUBMIT, p.CANCEL):
            return
        now = time.monotonic_ns()
        kind, body = p.unpack(frame)
        if kind == p.CANCEL:
            for number in body.numbers:
                self._note(now, "received", p.TaskId(peer.id, number), "Cancel", detail=STOP if body.running else TAKE)
            return
        tasks = self._dispatcher.clients[peer.id].tasks
        for submission in body.tasks:
            detail = "again, on a new connection" if submission.flags & p.RESUBMITTED else ""
            if submission.flags & p.LOANED:
                detail = f"first sent straight to {body.lender}, under a loan"
            facts = self._describe(tasks.get(submission.number))
            self._note(now, "received", p.TaskId(peer.id, submission.number), "Submit", detail=detail, **facts)

    def _from_worker(self, identity: bytes, frame: bytes) -> None:
        peer = self._workers.by_identity.get(identity)
        if peer is None or frame[0] != p.DONE:
            return
        now = time.monotonic_ns()
        _, done = p.unpack(frame)
        held = self._held.get(self._dispatcher.workers[peer.id], {})
        for result in done.results:
            task = held.pop(result.id, None)
            detail = _ending(result.status, task)
            self._note(now, "received", result.id, "Done", peer=peer.name, detail=detail, took=result.duration_ns)
            if task is not None:
                self._returned.append((task, f"{detail} on {peer.name}"))
        for reply in done.recalled:
            detail = HANDED_BACK if reply.returned else "has started, and stays"
            self._note(now, "received", reply.id, "Reply", peer=peer.name, detail=detail)
            if reply.returned and reply.id in held:
                reason = f"{peer.name} can start no process" if reply.shortage else f"{HANDED_BACK} by {peer.name}"
                self._returned.append((held.pop(reply.id), reason))

    # -- what the router decides and sends ----------------------------------------------------------------------------
    def actions(self, actions: Actions) -> None:
        """Note the tasks that have returned to the queue in this loop iteration, and then what is about to be sent."""
        now = time.monotonic_ns()
        returned, self._returned = self._returned, []
        for task, reason in [*returned, *self._taken_away()]:
            if task.client is not None:  # the task is unfinished
                pause = "; the retry waits for its backoff" if task.state is BACKOFF else ""
                self._note(now, "requeue", task.id, detail=reason + pause)
        for client in self._present - self._dispatcher.clients.keys():
            self._note(now, "left", p.TaskId(client, 0))
        self._present = set(self._dispatcher.clients)
        for to_client in actions.clients:
            self._note_cuts(now, to_client)
        for to_worker in actions.workers:
            self._to_worker(to_worker)
        for to_client in actions.clients:
            self._to_client(to_client)

    def _taken_away(self) -> Iterator[tuple[TaskRecord, str]]:
        """Yield the tasks that have left their workers without a message, each with the reason."""
        for worker, held in list(self._held.items()):
            reason = "is stopped" if worker.silent else "missed the message"
            if worker.id not in self._dispatcher.workers:
                reason = "died"
                del self._held[worker]
            for task_id in [task_id for task_id in held if task_id not in worker.assigned]:
                yield held.pop(task_id), f"{worker.name} {reason}"

    def _note_cuts(self, now: Nanoseconds, share: ToClient) -> None:
        for cut in share.cuts:
            number = cut.number + cut.calls
            for length in cut.lengths:
                self._note(now, "cut", p.TaskId(share.client, number), whole=cut.number, calls=length)
                number += length

    def _to_worker(self, share: ToWorker) -> None:
        now = time.monotonic_ns()
        worker = self._dispatcher.workers[share.worker]
        others = [
            len(one.assigned) for one in self._dispatcher.workers.values() if one.takes_tasks and one is not worker
        ]
        detail = _compare_loads(len(worker.assigned) - len(share.tasks), len(worker.assigned), others)
        for assignment in share.tasks:
            task = worker.assigned.get(assignment.id)
            self._note(now, "sent", assignment.id, "Work", peer=worker.name, detail=detail, **self._describe(task))
            if task is not None:
                self._held.setdefault(worker, {})[task.id] = task
        if share.loan is not None:
            function = shorten(self._dispatcher.accounts.name_of(share.loan.function), NAME_MAX)
            self._note(now, "sent", p.TaskId(share.loan.client, 0), "Loan", peer=worker.name, function=function)
        for task_id in share.recall:
            self._note(now, "sent", task_id, "Recall", peer=worker.name, detail=TAKE)
        for task_id in share.end:
            self._note(now, "sent", task_id, "End", peer=worker.name, detail=STOP)

    def _to_client(self, share: ToClient) -> None:
        now = time.monotonic_ns()
        details = [(result.number, FAILURES.get(result.status, "")) for result in share.results]
        details += [(reply.number, HANDED_BACK) for reply in share.cancelled if reply.cancelled]
        for number, detail in details:
            self._note(now, "sent", p.TaskId(share.client, number), "Result", detail=detail)


def _ending(status: int, task: TaskRecord | None) -> str:
    ending = FAILURES.get(status & ~p.ANSWERED, CALL_FAILED if task and task.has_failed_call else "returned")
    return f"{ending}, {DIRECT_COPY}" if status & p.ANSWERED else ending


def _compare_loads(before: int, after: int, others: list[int]) -> str:
    """Say how many tasks the chosen worker held and holds, and how many the other workers hold.

    >>> _compare_loads(0, 1, [2]), _compare_loads(2, 3, [3, 1])
    ('the worker was idle', 'the worker held 2, now 3; the others have 1 to 3')
    """
    if after == 1:
        return "the worker was idle"
    own = f"the worker held {before}, now {after}"
    if len(others) < 2:
        return f"{own}; the other has {others[0]}" if others else own
    span = f"{min(others)} to {max(others)}" if min(others) < max(others) else others[0]
    return f"{own}; the others have {span}"
