"""A router's clean stop, which loses no task that must not run twice. Pure.

The next router cannot tell whether such a task has run unless a worker reports it (`recovery`). So the stopping router
says what it knows:

1. It assigns no further task, and recalls the NO_RERUN tasks from the workers. A worker then holds only tasks that have
   begun, and no reply of a worker is lost.
2. Its last update, the *farewell*, tells each client which tasks a worker may hold. All results precede that update, so
   the client's other tasks have not begun, even if the router has never read them. Each client confirms it.

The client sends those to the next router as new tasks, and resubmits the others with SPLITS_KNOWN. A client that gets
no farewell resubmits its tasks as it does after a crash.
"""

from zcluster.tasks.protocol import NO_RERUN, TaskId
from zcluster.tasks.router.dispatcher import Dispatcher


class LastRecall:
    """The first step of a clean stop. Creating it ends the assignment of tasks."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        dispatcher.queue.is_closed = True
        self._dispatcher = dispatcher
        self._recalled: set[TaskId] = set()

    def advance(self) -> bool:
        """Recall the tasks that have not been recalled yet. Return whether a responsive worker has yet to reply."""
        is_waiting = False
        for worker in self._dispatcher.workers.values():
            open_ids = [task.id for task in worker.assigned.values() if task.flags & NO_RERUN and not task.is_kept]
            if new_ids := [task_id for task_id in open_ids if task_id not in self._recalled]:
                self._recalled.update(new_ids)
                self._dispatcher.queue.recall(worker, new_ids)
            is_waiting |= bool(open_ids) and not worker.silent
        return is_waiting
