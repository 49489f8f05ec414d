"""Single steps of a dispatcher whose workers several programs share."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.unit.tasks.dispatcher_bench import A, B, Bench, C, F
from zcluster.base.types import MS, SECOND
from zcluster.config import BALANCERS
from zcluster.tasks.protocol import AHEAD, REPORT_DEATH, RESUBMITTED, Definition, Submission, TaskId
from zcluster.tasks.router.lines import FairQueue

TINY = MS // 100
G = Definition(b"g" * 16, b"pickled", "m:g")
each_policy = pytest.mark.parametrize("balance", BALANCERS)


def warm(workers: int, balance: str = "auto") -> Bench:
    """Return a dispatcher with idle workers, to which F is known as short and G is new."""
    bench = Bench(queue_max=100_000, balance=balance)
    for client in (A, B):
        bench.client(client)
        bench.d.distributor.add_definitions(client, [G], [])
    bench.worker(1)
    bench.submit(1)
    bench.done(1, 1, ns=TINY)
    for key in range(2, workers + 1):
        bench.worker(key)
    return bench


def enqueue(bench: Bench, client: int, functions: list[Definition]) -> None:
    tasks = [Submission(number, function.key, C.key, b"") for number, function in enumerate(functions, 2)]
    bench.d.submit(client, tasks, [None] * len(tasks))


def two_programs() -> Bench:
    """Return a dispatcher without workers, in which ten tasks of A wait, and then ten of B."""
    bench = Bench()
    for client in (A, B):
        bench.client(client)
        bench.submit(*range(1, 11), client=client)
    return bench


def test_stopped_worker_is_not_the_one_that_a_program_keeps() -> None:
    bench = two_programs()
    bench.worker(1)
    bench.d.worker_silent(1, [], bench.now)
    assert [task.id for task in bench.worker(2).workers[0].tasks] == [TaskId(A, 2)]


def test_spare_worker_goes_to_the_oldest_task() -> None:
    bench = two_programs()
    assert [task.id.client for task in bench.d.queue.first(4)] == [A, B, A, B]
    assert [bench.worker(key).workers[0].tasks[0].id.client for key in (1, 2, 3, 4)] == [A, B, A, B]
    bench.done(1, 1)
    assert bench.worker(5).workers[0].tasks[0].id == TaskId(A, 4)


def test_task_that_goes_ahead_keeps_the_place_of_its_program() -> None:
    bench = two_programs()
    bench.submit(19, flags=AHEAD)
    assert [bench.worker(key).workers[0].tasks[0].id for key in (1, 2)] == [TaskId(A, 19), TaskId(B, 1)]


def test_recall_after_a_router_restart_leaves_no_work_behind() -> None:
    bench = Bench()
    bench.worker(1, [TaskId(A, 1), TaskId(A, 2)])
    bench.worker(2)
    bench.now += SECOND
    assert bench.client().workers[0].recall == [TaskId(A, 2)]
    bench.submit(1, 2, flags=RESUBMITTED)
    bench.done(1, 1, 2)
    assert bench.d.workers[1].work_ns == 0


@each_policy
def test_two_floods_take_their_turns_in_batches(balance: str) -> None:
    bench = warm(2, balance)
    for client in (A, B):
        enqueue(bench, client, [F] * 500)
    assert sorted([task.id.client for task in share.tasks] for share in bench.take().workers) == [[A] * 200, [B] * 200]


def test_second_worker_of_the_oldest_program_gets_a_batch() -> None:
    bench = warm(2)
    enqueue(bench, A, [F] * 500)
    enqueue(bench, B, [G] * 500)
    bench.take()
    bench.worker(3)
    assert sorted(len(worker.assigned) for worker in bench.d.workers.values())[1] > 100


def test_batch_ends_before_a_function_that_may_be_long() -> None:
    bench = warm(1)
    enqueue(bench, A, [F] * 2 + [G] * 20)
    assert [task.function for task in bench.take().workers[0].tasks] == [F.key] * 2


def test_policy_of_a_user_places_each_task_for_good() -> None:
    bench = two_programs()
    bench.worker(1)
    choices = iter([bench.d.workers[1]] * 2)
    bench.d.placement.chooser = SimpleNamespace(choose=lambda *_: next(choices, None))
    assert len(bench.done(1, 1, ns=TINY).workers[0].tasks) == 2
    bench.now += SECOND
    assert bench.take().workers == []


@pytest.mark.parametrize(("takes_turns", "priority"), [(True, 5), (False, 0)])
def test_order_of_arrival_ignores_the_priority_of_a_job(takes_turns: bool, priority: int) -> None:
    job = SimpleNamespace(client=SimpleNamespace(process=1), priority=5, flags=REPORT_DEATH)
    assert FairQueue(takes_turns).key_of(job)[0] == priority
