"""Task states, and the gates that hold a task ahead of the queue."""

from __future__ import annotations

import pytest

from tests.unit.tasks.test_dispatcher import A, Bench, context
from tests.unit.tasks.toy_gate import DelayGate
from zcluster.base.types import MS, NEVER
from zcluster.tasks.protocol import RAISED, RESUBMITTED, CancelReply, OptionValue, TaskId
from zcluster.tasks.router.actions import Actions
from zcluster.tasks.router.invariants import check_invariants
from zcluster.tasks.router.task import State, Task


class OneAtATime:
    """A gate that opens on an event instead of the clock: a task passes when the previous one has finished."""

    def __init__(self) -> None:
        self.line: list[TaskId] = []

    def admit(self, task_id: TaskId, value: OptionValue, now: int) -> bool:
        self.line.append(task_id)
        return len(self.line) == 1

    def release(self, now: int) -> list[TaskId]:
        return self.line[:1]

    def next_deadline(self) -> int:
        return NEVER

    def finished(self, task_id: TaskId) -> None:
        self.line.remove(task_id)


DELAYED = context(b"delayed", extra=(("delay_ms", 30),), retries=1)
SERIAL = context(b"serial", extra=(("serial", True),))
BOTH = context(b"both", extra=(("delay_ms", 30), ("serial", True)))
UNGATED = context(b"ungated", extra=(("colour", "red"),))


@pytest.fixture
def bench() -> Bench:
    bench = Bench(queue_max=8, gates={"delay_ms": DelayGate, "serial": OneAtATime})
    bench.client()
    bench.d.learn(A, [], [DELAYED, SERIAL, BOTH, UNGATED])
    bench.worker(1)
    bench.worker(2)
    return bench


def assigned(actions: Actions) -> list[int]:
    return [task.id.number for share in actions.workers for task in share.tasks]


def test_a_held_task_waits_while_others_pass_and_is_not_held_again_for_a_retry(bench: Bench) -> None:
    assert assigned(bench.submit(1, context=DELAYED)) == []
    assert bench.d.clients[A].tasks[1].state is State.WAITING
    assert bench.d.describe()["queued"] == 1
    assert bench.d.next_deadline() == bench.now + 30 * MS
    assert assigned(bench.submit(2, context=UNGATED)) == [2]
    bench.now += 30 * MS
    assert assigned(bench.take()) == [1]
    assert assigned(bench.done(2, 1, status=RAISED)) == [1]


def test_a_gate_hears_of_results_cancels_and_lost_clients(bench: Bench) -> None:
    assert assigned(bench.submit(1, 2, 3, 4, context=SERIAL)) == [1]
    bench.d.cancel(A, [2])
    assert bench.take().clients[0].cancelled == [CancelReply(2, True)]
    assert assigned(bench.done(1, 1)) == [3]
    bench.d.client_gone(A)
    assert assigned(bench.take()) == []
    assert not bench.d.gates.held
    assert not bench.d.gates._passages


def test_a_task_passes_all_of_its_gates(bench: Bench) -> None:
    bench.submit(1, 2, context=BOTH)
    bench.now += 30 * MS
    assert assigned(bench.take()) == [1]
    assert assigned(bench.done(1, 1)) == [2]


def test_a_task_is_held_again_after_a_router_restart(bench: Bench) -> None:
    assert assigned(bench.submit(1, context=DELAYED, flags=RESUBMITTED)) == []
    bench.now += 30 * MS
    assert assigned(bench.take()) == [1]


def test_held_tasks_count_against_the_queue_bound(bench: Bench) -> None:
    client = bench.d.clients[A]
    while client.submitted < client.granted <= 8:
        bench.submit(client.submitted + 1, context=DELAYED)
    assert client.granted == 8


def test_an_illegal_transition_is_caught() -> None:
    task = Task(TaskId(A, 1))
    task.move(State.QUEUED)
    with pytest.raises(AssertionError, match="from QUEUED to BACKOFF"):
        task.move(State.BACKOFF)


def test_the_invariant_check_finds_a_task_in_the_wrong_container(bench: Bench) -> None:
    bench.submit(1, context=DELAYED)
    bench.d.clients[A].tasks[1].move(State.QUEUED)
    with pytest.raises(AssertionError, match="is QUEUED, but kept among the WAITING"):
        check_invariants(bench.d)
