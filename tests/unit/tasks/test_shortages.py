"""What the router does with a task for which a worker cannot start a process."""

from __future__ import annotations

import pytest

from tests.unit.tasks.dispatcher_bench import A, Bench, P, context
from zcluster.base.types import SECOND
from zcluster.tasks.protocol import LOST, NO_RERUN, Done, RecallReply, Result, TaskId


def refuse(bench: Bench, keys: list[int], seconds: int) -> tuple[int, list[Result]]:
    """Let these workers return all tasks for a while. Return the number of refusals, and the results."""
    end = bench.now + seconds * SECOND
    refusals, results = 0, []
    while bench.now < end and refusals < 1000:
        results += [result for share in bench.take().clients for result in share.results]
        held = [(key, task) for key in keys for task in bench.d.workers[key].assigned]
        for key, task in held:
            bench.d.on_results(key, Done(0, recalled=[RecallReply(task, True, shortage="the limit")]), [], bench.now)
        refusals += len(held)
        if not held:
            bench.now = min(end, bench.d.next_deadline())
    return refusals, results


def two_workers(tasks: int) -> Bench:
    bench = Bench(attempts_max=1)
    bench.client()
    bench.worker(1)
    bench.worker(2)
    bench.submit(*range(1, tasks + 1), flags=NO_RERUN)
    return bench


def test_tasks_wait_for_the_worker_that_has_a_process() -> None:
    bench = two_workers(20)
    assert refuse(bench, [2], seconds=60) == (240, [])
    bench.done(1, 1)
    assert [(task.id.number, task.attempt) for task in bench.d.workers[1].assigned.values()] == [(2, 1)]


def test_tasks_that_no_worker_can_start_fail_together_after_their_pauses() -> None:
    bench = two_workers(20)
    assert refuse(bench, [1, 2], seconds=4)[1] == []
    _, results = refuse(bench, [1, 2], seconds=2)
    assert [result.status for result in results] == [LOST] * 20
    assert b"the limit" in results[0].payload


def test_retries_let_a_task_wait_longer_for_a_process() -> None:
    bench = two_workers(0)
    patient = context(retries=1, backoff_ns=10 * SECOND)
    bench.d.distributor.add_definitions(A, [], [patient])
    bench.submit(1, context=patient)
    assert refuse(bench, [1, 2], seconds=14)[1] == []
    _, results = refuse(bench, [1, 2], seconds=2)
    assert [result.status for result in results] == [LOST]


def test_a_task_fails_in_time_beside_a_worker_that_stays_paused() -> None:
    bench = two_workers(0)
    bench.d.worker_silent(1, (), bench.now)
    bench.submit(1)
    assert refuse(bench, [2], seconds=4)[1] == []
    assert [result.status for result in refuse(bench, [2], seconds=2)[1]] == [LOST]


@pytest.mark.parametrize("is_leaving", [False, True])
def test_a_task_waits_for_a_worker_that_has_just_been_paused_unless_it_leaves(is_leaving: bool) -> None:
    bench = two_workers(1)
    assert refuse(bench, [1, 2], seconds=4)[1] == []
    bench.d.worker_silent(1, (), bench.now)
    if is_leaving:
        bench.d.worker_leaving(1, bench.now)
    early, late = (len(refuse(bench, [2], seconds)[1]) for seconds in (4, 2))
    assert (early, late) == ((1, 0) if is_leaving else (0, 1))


def test_a_worker_that_dies_during_its_rest_gets_no_task_afterwards() -> None:
    bench = two_workers(2)
    refusal = RecallReply(TaskId(A, 2), True, shortage="the limit")
    bench.d.on_results(2, Done(0, recalled=[refusal]), [], bench.now)
    bench.lost(2, None)
    bench.now += SECOND
    assert bench.take().workers == []
    assert [share.worker for share in bench.done(1, 1).workers] == [1]


@pytest.mark.parametrize("why", ["a task has run", "the program has gone"])
def test_a_workers_refusal_is_forgotten(why: str) -> None:
    bench = two_workers(2)
    refuse(bench, [2], seconds=1)
    assert list(bench.d.workers[2].refused_at) == [P.key]
    bench.take()
    if why == "a task has run":
        bench.done(2, 2)
    else:
        bench.d.client_gone(A)
    assert bench.d.workers[2].refused_at == {}
