"""The dispatcher's invariants, for tests and the simulation.

A check visits every task, so the router itself never runs one.
"""

from collections import Counter
from collections.abc import Iterator

from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.task import (
    ABANDONED,
    ASSIGNED,
    AWAITING_REPORTS,
    BACKOFF,
    QUEUED,
    WITH_WORKER,
    State,
    TaskRecord,
)


def check_invariants(dispatcher: Dispatcher) -> None:
    """Assert that the tasks' states agree with the containers and counters. Valid between any two events."""
    contained: list[TaskRecord] = []
    for task, states in _containers(dispatcher):
        assert task.state in states, f"{task.id} is {task.state.name}, but kept among the {states[0].name} tasks"
        assert (task.worker is not None) == (task.state in WITH_WORKER), f"{task.id} has the wrong worker"
        assert (task.client is None) == (task.state is ABANDONED), f"{task.id} has the wrong client"
        contained.append(task)
    awaited = [task for client in dispatcher.clients.values() for task in client.tasks.values()]
    misplaced = set(awaited) ^ {task for task in contained if task.client is not None}
    assert not misplaced, f"only a client or only a container has {[task.id for task in misplaced]}"
    assert len(set(contained)) == len(contained), "a task is in two places"
    counts = Counter(task.state for task in contained)
    assert (dispatcher.queue.queued, dispatcher.queue.in_backoff) == (counts[QUEUED], counts[BACKOFF])
    _check_workers(dispatcher)


def _containers(dispatcher: Dispatcher) -> Iterator[tuple[TaskRecord, tuple[State, ...]]]:
    """Yield each task of each container, with the states that the container allows."""
    for task in dispatcher.queue:
        yield task, (QUEUED, BACKOFF)
    for task in dispatcher.recovery.awaiting_reports.values():
        yield task, (AWAITING_REPORTS,)
    for worker in dispatcher.workers.values():
        for task in worker.assigned.values():
            yield task, (ASSIGNED, ABANDONED)


def _check_workers(dispatcher: Dispatcher) -> None:
    for worker in dispatcher.workers.values():
        assert all(task.id == task_id and task.worker is worker for task_id, task in worker.assigned.items())
        assert worker.work_ns == sum(task.expected_ns for task in worker.assigned.values())
        assert worker.silent or not worker.leaving, f"{worker.name} is leaving, but may get tasks"
    assert dispatcher.placement.occupied == {
        worker_id for worker_id, worker in dispatcher.workers.items() if worker.assigned
    }
    for task_id, worker in dispatcher.recovery.reported.items():
        assert worker.assigned[task_id].state is ABANDONED
