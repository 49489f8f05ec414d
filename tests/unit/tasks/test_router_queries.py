"""A whole router answers the dashboard's queries from its workers' messages and records."""

from __future__ import annotations

import pytest

from tests.unit.tasks.dispatcher_bench import LONG, A
from tests.unit.tasks.router_bench import open_bench
from zcluster.base.types import MS, SECOND
from zcluster.tasks import protocol as p
from zcluster.tasks.failures import FailedRun, Failure
from zcluster.tasks.queries import GetAccounts, GetTimeline, ListTasks
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.timeline import Bar, Timeline


@pytest.fixture
def bench(tmp_path):
    with open_bench(tmp_path) as bench:
        yield bench


def timeline(bench):
    answer = bench.ask(GetTimeline(0))["timeline"]
    return answer | {"bars": [Bar(*bar) for bar in answer["bars"]]}


def failure(number):
    return Failure("m:f", FailedRun(A, number, f"KeyError({number})"))


def test_runs_are_recorded_only_while_the_timeline_is_asked_for(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1, 2, 3)
    worker.done(1)
    assert timeline(bench)["bars"] == []
    worker.done(2)
    assert timeline(bench)["bars"] == [Bar("w1", "m:f", client.pid, p.RETURNED, 1, bench.now - LONG, bench.now)]
    bench.wait(Timeline.ASKED_NS + SECOND)
    worker.done(3)
    assert timeline(bench)["bars"] == []


def test_a_program_that_comes_and_goes_between_two_queries_is_named_in_its_bars(bench):
    worker = bench.worker()
    timeline(bench)
    client = bench.client()
    client.submit(1)
    worker.done(1)
    client.exit()
    assert [bar.program for bar in timeline(bench)["bars"]] == [client.pid]


def test_a_workers_death_is_drawn_only_if_it_ends_a_run(bench):
    client, busy = bench.client(), bench.worker("w1")
    client.submit(1)
    idle = bench.worker("w2")
    timeline(bench)
    began = bench.now
    busy.start(1)
    bench.wait(300 * MS)
    busy.exit()
    idle.exit()
    bench.wait(Backend.VERDICT_NS)
    assert timeline(bench)["bars"] == [Bar("w1", "m:f", client.pid, p.DIED, 1, began, began + 300 * MS)]


def test_a_chunk_with_a_failed_call_is_drawn_as_failed_with_its_cause(bench):
    client, worker = bench.client(), bench.worker()
    timeline(bench)
    client.submit(1, flags=p.CHUNK)
    worker.done(failures=[failure(1)])
    worker.done(1)
    answer = timeline(bench)
    (group,) = answer["failures"]
    assert [bar.status for bar in answer["bars"]] == [p.RAISED]
    assert [tuple(cause) for cause in answer["causes"]] == [(group["id"], "KeyError(1)")]


def test_a_function_is_known_to_run_in_chunks_from_the_first_one_on(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    assert timeline(bench)["chunked"] == []
    worker.done(1)
    client.submit(2, flags=p.CHUNK)
    bench.wait(MS)
    assert timeline(bench)["chunked"] == ["m:f"]
    worker.done(2)
    bench.wait(MS)
    assert timeline(bench)["chunked"] == ["m:f"]


def test_a_loaned_task_that_fails_gets_a_bar_without_a_result(bench):
    client, worker = bench.client(), bench.worker()
    timeline(bench)
    worker.record.count_loaned(3, 1, MS)
    worker.done(failures=[failure(7)])
    answer = timeline(bench)
    assert answer["bars"] == [Bar("w1", "m:f", client.pid, p.RAISED, 1, bench.now, bench.now)]
    assert list(answer["loaned"]["w1"]) == ["", 3, 1]


def test_only_the_latest_causes_wait_for_their_results(bench, monkeypatch):
    monkeypatch.setattr(Timeline, "PENDING_CAUSES_MAX", 1)
    client, first, second = bench.client(), bench.worker("w1"), bench.worker("w2")
    timeline(bench)
    client.submit(1, 2)
    runs = [(worker, *worker.tasks()) for worker in (first, second)]
    for worker, number in runs:
        worker.done(failures=[failure(number)])
    for worker, number in runs:
        worker.done(number, status=p.RAISED)
    assert [cause is not None for cause in timeline(bench)["causes"]] == [False, True]


def test_a_result_of_a_task_that_the_worker_does_not_hold_gets_no_bar(bench):
    worker = bench.worker()
    timeline(bench)
    worker.done(9)
    assert (timeline(bench)["bars"], bench.ask()["dropped_garbage"]) == ([], 0)


def test_a_task_counts_as_running_from_its_start_until_its_result(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    worker.start(1)
    bench.wait(2 * SECOND)
    assert [function["running_seconds"] for function in bench.ask(GetAccounts())["functions"]] == [2.0]
    worker.done(1)  # the record still names the task
    answer = bench.ask(GetAccounts(), ListTasks(1))
    assert ([function["running_seconds"] for function in answer["functions"]], answer["tasks"]) == ([0.0], {})
