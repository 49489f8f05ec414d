"""The router reports each task's function, worker and running time, and the tasks that are queued next."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from tests.unit.tasks.dispatcher_bench import A, Bench, F, context
from zcluster.config import Settings
from zcluster.tasks.protocol import ENDED, LOST, RAISED, CancelReply, Definition, Loan, Result, TaskId
from zcluster.tasks.queries import CancelTask, GetAccounts, ListTasks, Query
from zcluster.tasks.router.accounts import FUNCTIONS_MAX, OTHERS, FunctionStats
from zcluster.tasks.router.actions import Actions, ToClient, ToWorker
from zcluster.tasks.router.cancellation import CANCELLED_BY_OPERATOR
from zcluster.tasks.router.queries import Reporter
from zcluster.tasks.running import LoanTotals, Run


def answer(bench: Bench, query: Query, peers: Any = None) -> dict[str, Any]:
    backend: Any = SimpleNamespace(peers=peers or {}, spec=SimpleNamespace(settings=Settings()))
    no_actors: Any = None
    return Reporter(bench.d, backend, no_actors, bench.now).answer(query, {A: 300}, bench.now)


def ask(bench: Bench, running: int | None, count: int) -> dict[str, Any]:
    """Worker 1 notes that it has run that task for two seconds."""
    record = SimpleNamespace(run=lambda: Run(TaskId(A, running), 0, bench.now - 2_000_000_000) if running else None)
    peers: Any = {1: SimpleNamespace(name="n1.w1", record=record)}
    return answer(bench, ListTasks(count), peers)


def test_the_running_task_and_the_beginning_of_the_queue_are_listed() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(*range(1, 50))
    bench.d.canceller.cancel(A, [2])
    task = {"function": "m:f", "client_pid": 300, "attempt": 1}
    assert ask(bench, 1, 3) == {
        "tasks": {"n1.w1": {"id": 1, **task, "seconds": 2.0}},
        "queue": [{"id": number, **task} for number in (2, 3, 4)],
        "programs": [{"pid": 300, "waiting": 47, "running": 1}],
        "queue_order": "turns",
    }
    assert [t.id.number for t in bench.d.queue.first(3)] == [3, 4, 5]
    assert ask(bench, None, 3)["tasks"] == {}


def test_a_task_whose_worker_died_is_at_its_next_attempt() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1)
    bench.lost(1, 1)
    assert ask(bench, None, 5)["queue"][0]["attempt"] == 2


def test_what_raised_and_what_was_lost_is_counted_as_failed() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1, 2, 3)
    for number, status in enumerate((RAISED, 0, LOST), 1):
        bench.done(1, number, status=status)
    actual = bench.d.describe()
    assert (actual["done_total"], actual["failed_total"]) == (3, 2)


def test_functions_that_take_the_time_are_told_on_request() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1, 2, 3)
    for number in (1, 2, 3):
        bench.done(1, number, ns=1_500_000_000)
    assert "functions" not in answer(bench, ListTasks(1))
    actual = answer(bench, GetAccounts())
    assert actual["functions"] == [{"function": "m:f", "runs": 3, "seconds": 4.5, "running_seconds": 0.0}]
    assert (actual["metrics"]["returned"], actual["metrics"]["failed"]) == (3, 0)
    assert actual["metrics"]["runs"]["sum_ns"] == 4_500_000_000


def test_a_task_that_outlives_its_program_is_known_by_its_name() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1)
    bench.d.client_gone(A)
    bench.done(1, 1, ns=2_000_000_000)
    assert bench.d.accounts.functions({})[0]["function"] == "m:f"


def test_names_of_functions_take_no_room_for_ever() -> None:
    accounts = FunctionStats()
    for number in range(FunctionStats.NAMES_MAX + 1):
        accounts.learn([Definition(b"%d" % number, b"", f"m:f{number}")])
    assert (accounts.name_of(b"0"), accounts.name_of(b"1")) == ("", "m:f1")


def test_counters_of_ended_tasks_never_fall() -> None:
    """A loaned task that is claimed late is taken back from the books for a moment."""
    accounts = FunctionStats()
    assert accounts.describe(8, 2)["returned"] == 6
    actual = accounts.describe(7, 2)
    assert (actual["returned"], actual["failed"]) == (6, 2)


def test_loaned_task_that_is_registered_after_its_answer_counts_as_one_run() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1)
    loans = bench.d.loans

    def totals() -> list[tuple[int, float]]:
        return [(each["runs"], each["seconds"]) for each in bench.d.accounts.functions({})]

    loans.attribute(1, Loan(A, F.key, b""))
    loans.count(1, LoanTotals(3, 0, 3_000_000_000))
    assert totals() == [(3, 3)]
    loans.count(1, LoanTotals(2, 0, 2_000_000_000))  # the worker leaves the last one to the router
    assert totals() == [(3, 3)]
    bench.done(1, 1, ns=1_000_000_000)
    assert totals() == [(3, 3)]


def test_functions_beyond_the_bound_are_summed_up() -> None:
    accounts = FunctionStats()
    for number in range(FUNCTIONS_MAX + 5):
        accounts.add_all(f"m:f{number}", 1, 1_000_000_000)
    actual = accounts.functions({"m:new": 7_000_000_000})
    assert [(each["function"], each["runs"]) for each in actual[:2]] == [("m:new", 0), (OTHERS, 5)]


def test_a_task_has_the_name_that_its_program_gave_it() -> None:
    bench = Bench()
    bench.client()
    bench.d.distributor.add_definitions(A, [], [context(name="monthly report")])
    bench.submit(1, context=context())
    assert ask(bench, None, 5)["queue"][0]["function"] == "monthly report"


def test_a_listed_task_can_be_cancelled_by_its_id() -> None:
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1, 2, 3)
    running, queued = ask(bench, 1, 1)["tasks"]["n1.w1"]["id"], ask(bench, 1, 1)["queue"][0]["id"]
    for number in (running, queued):
        actual = answer(bench, CancelTask(number))
        assert actual == {"cancelled": {"id": number, "function": "m:f", "client_pid": 300, "attempt": 1}}
    assert bench.take() == Actions(
        workers=[ToWorker(1, end=[TaskId(A, 1)])],
        clients=[ToClient(A, 50, [Result(2, ENDED, CANCELLED_BY_OPERATOR)], cancelled=[CancelReply(2, False)])],
    )
    assert bench.recalled(1, (1, True)).clients[0].results == [Result(1, ENDED, CANCELLED_BY_OPERATOR)]
    for number in (running, queued, 0, 99):
        assert answer(bench, CancelTask(number)) == {"cancelled": None}


def test_loaned_tasks_add_to_the_rate_of_their_own_second() -> None:
    bench = Bench()
    bench.worker(1)
    bench.d.loans.count(1, LoanTotals(0, 0, 0))
    backend: Any = SimpleNamespace(
        peers={1: SimpleNamespace(pid=7)}, count_loaned=lambda peer: bench.d.loans.count(1, LoanTotals(5000, 0, 0))
    )
    no_actors: Any = None
    reporter = Reporter(bench.d, backend, no_actors, bench.now)
    reporter.measure_rate(bench.now + 1_000_000_000)  # the router's tick
    status = reporter.status(0, bench.now + 2_000_000_000)
    assert (status["done_total"], status["tasks_per_s"]) == (5000, 0)
