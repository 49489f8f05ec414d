"""A chunk that is cut makes each of its calls once: in the runner, and in the router's parts."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from tests.unit.tasks.dispatcher_bench import A, Bench, C, F, context
from zcluster.base.types import MS
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import AwaitedNumbers
from zcluster.tasks.cuts import Cursor, calls_of, start_of, with_calls
from zcluster.tasks.failures import FailedRun, Failure
from zcluster.tasks.shared_memory import Gate
from zcluster.tasks.shipping import calls, payload

TEN = with_calls(p.CHUNK, 0, 10)
TICKET = 50
FORMS = {
    "singles": payload.Singles,
    "tuples": lambda items: list(zip(items)),
    "separate": lambda items: payload.Separate(list(zip(items)), 1 << 30),
}
loaded = []


def new_gate():
    return Gate(SimpleNamespace(words=[0, 0]), reached_at=0, closed_at=1)


def run(function, items, flags, gate=None, is_fenced_remotely=True):
    record = SimpleNamespace(set_began=lambda began: None)
    cursor = Cursor(gate or new_gate(), record, is_fenced_remotely, TICKET, TICKET)
    outcome = calls.run_call(function, *payload.dump((items,)), flags, cursor=cursor)
    _, results, failures = payload.load(outcome.data, outcome.buffers)
    assert cursor.calls == len(results)
    return results, sorted(failures)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_fenced_remotely", [True, False])
def test_runner_stops_behind_the_call_in_which_the_gate_closes(form, is_fenced_remotely):
    gate, reached = new_gate(), []

    def function(number):
        if number == 4:
            reached.append(gate.close(TICKET))
        return 6 // (number - 3)

    flags = with_calls(p.CHUNK | p.PART | p.DIVISIBLE, 2, 6)
    assert run(function, FORMS[form](list(range(10))), flags, gate, is_fenced_remotely) == ([-6, None, 6], [1])
    assert reached == [TICKET + 2]


def test_closed_gate_stops_neither_the_first_call_nor_a_chunk_that_must_stay_whole():
    gate = new_gate()
    gate.close(TICKET)
    assert run(abs, [(1,)] * 10, TEN | p.DIVISIBLE, gate) == ([1], [])
    assert run(abs, [(1,)] * 10, TEN, gate) == ([1] * 10, [])


@pytest.mark.parametrize("form", FORMS)
def test_error_ends_a_chunk_only_if_the_router_has_asked_for_it_and_may_divide(form):
    def count_calls(flags):
        results, failures = run(lambda number: 6 // (number - 3), FORMS[form](list(range(10))), TEN | flags)
        assert failures == [3]
        return len(results)

    assert count_calls(p.DIVISIBLE | p.ENDS_AT_ERROR) == 4
    assert count_calls(p.DIVISIBLE) == count_calls(p.ENDS_AT_ERROR) == 10


def load(number):
    loaded.append(number)
    return 6 // (number - 3)


@dataclass
class Loud:
    number: int

    def __reduce__(self):
        return load, (self.number,)


def test_part_unpickles_only_its_own_items_and_each_fails_alone():
    loaded.clear()
    items = FORMS["separate"]([Loud(number) for number in range(10)])
    assert run(abs, items, with_calls(p.CHUNK | p.PART | p.DIVISIBLE, 2, 3)) == ([6, None, 6], [1])
    assert loaded == [2, 3, 4]


@dataclass
class Record:
    text: str


@pytest.mark.parametrize(
    "wrap", [str, str.encode, Record, lambda text: (1, text), lambda text: {"a": [text]}, lambda text: {text}]
)
def test_large_results_end_a_chunk(wrap, monkeypatch):
    monkeypatch.setattr(calls, "CHUNK_RESULT_BYTES", 2500)
    assert run(wrap, [("x" * 1000,)] * 10, TEN | p.DIVISIBLE) == ([wrap("x" * 1000)] * 3, [])


def test_results_that_grow_large_end_a_chunk_soon():
    sizes = [1] * 50 + [1 << 20] * 50
    results, _ = run(lambda size: [bytes(size)], list(zip(sizes)), with_calls(p.CHUNK | p.DIVISIBLE, 0, 100))
    assert 66 <= len(results) <= 72


def test_result_file_of_a_part_is_awaited_before_the_client_hears_of_the_cut():
    awaited = AwaitedNumbers({1: SimpleNamespace(flags=0), 5: SimpleNamespace(flags=TEN)})
    assert [number for number in range(20) if number in awaited] == [1, *range(5, 15)]


def bench_with(workers):
    bench = Bench(queue_max=100_000)
    bench.client()
    for key in range(1, workers + 1):
        bench.worker(key)
    return bench


def overdue(bench, elapsed_ns=50 * MS):
    bench.d.on_task_running(1, p.TaskId(A, 1), bench.now - elapsed_ns, bench.now)
    return [task_id.number for share in bench.take().workers for task_id in share.recall]


def cut(bench, made):
    bench.d.on_results(1, p.Done(0, recalled=[p.RecallReply(p.TaskId(A, 1), False, made)]), [], bench.now)
    return bench.take()


def test_chunk_is_cut_once_a_worker_is_idle_and_its_rest_keeps_its_place():
    bench = bench_with(1)
    bench.submit(1, flags=TEN)
    assert overdue(bench) == []
    assert bench.worker(2).workers[0].recall == [p.TaskId(A, 1)]
    bench.submit(11, 12)
    assert cut(bench, 3).clients[0].cuts == [p.Cut(1, 3, [1, 3, 3])]
    queued = [(task.id.number, start_of(task.flags), calls_of(task.flags)) for task in bench.d.queue]
    assert queued == [(4, 3, 1), (5, 4, 3), (8, 7, 3), (12, 0, 0)]


def test_chunk_is_cut_without_an_idle_worker_and_an_urgent_task_goes_before_its_rest():
    bench = bench_with(1)
    bench.submit(1, flags=with_calls(p.CHUNK, 0, 100))
    urgent = context(priority=1)
    bench.d.distributor.add_definitions(A, [], [urgent])
    bench.submit(101, context=urgent)
    assert overdue(bench, 99 * MS) == []
    assert overdue(bench, 100 * MS) == [1]
    assert overdue(bench, 105 * MS) == []
    assert cut(bench, 10).clients[0].cuts == [p.Cut(1, 10, [5] * 8 + [50])]
    bench.done(1, 1)
    assert held(bench) == [[101]]


@pytest.mark.parametrize(("start_ms", "patience_ms"), [(30, 300), (5000, 1000)])
def test_chunk_that_was_slow_to_start_gets_more_patience(start_ms, patience_ms):
    bench = bench_with(1)
    bench.submit(1, flags=TEN)
    bench.now += (start_ms + patience_ms - 1) * MS
    assert overdue(bench, (patience_ms - 1) * MS) == []
    bench.now += MS
    assert overdue(bench, patience_ms * MS) == [1]


def play(durations_ms):
    """Run a chunk of calls with these durations on one worker. Return the numbers of tasks and of cuts."""
    bench = bench_with(1)
    bench.submit(1, flags=with_calls(p.CHUNK, 0, len(durations_ms)))
    made, tasks, cuts = [], 0, 0
    while assigned := list(bench.d.workers[1].assigned.values()):
        (task,), began, count = assigned, bench.now, 0
        while count < calls_of(task.flags):
            made.append(start_of(task.flags) + count)
            count += 1
            bench.now += durations_ms[made[-1]] * MS
            bench.d.on_task_running(1, task.id, began, bench.now)
            if any(share.recall for share in bench.d.take_actions(bench.now).workers):
                cuts += 1
                bench.d.on_results(1, p.Done(0, recalled=[p.RecallReply(task.id, False, count)]), [], bench.now)
        tasks += 1
        bench.done(1, task.id.number)
    assert made == list(range(len(durations_ms)))
    return tasks, cuts


def test_slow_calls_on_a_busy_worker_are_cut_ever_more_rarely():
    assert play([10] * 1000) == (195, 5)


def test_quick_calls_before_the_slow_ones_do_not_keep_the_rest_in_one_part():
    bench = bench_with(1)
    bench.submit(1, flags=with_calls(p.CHUNK, 0, 100))
    assert overdue(bench, 100 * MS) == [1]
    assert cut(bench, 74).clients[0].cuts == [p.Cut(1, 74, [3] * 8 + [2])]


def test_quick_calls_behind_a_slow_one_stay_together():
    assert play([500] + [0] * 1000) == (10, 1)


def end_early(bench, number, made, has_failed):
    task_id = p.TaskId(A, number)
    failures = [Failure("f", FailedRun(A, number, "ValueError"))] * has_failed
    done = p.Done(0, [p.RunResult(task_id, p.RETURNED, b"", calls=made)], failures=failures)
    bench.d.on_results(bench.d.clients[A].tasks[number].worker.id, done, [None], bench.now)
    return bench.take().clients[0].cuts


def ending_at_errors(bench):
    return [number for number, task in bench.d.clients[A].tasks.items() if task.flags & p.ENDS_AT_ERROR]


@pytest.mark.parametrize(("has_failed", "lengths", "ending"), [(True, [8], []), (False, [2, 2, 4], [3, 5, 7])])
def test_calls_behind_an_error_stay_together_and_end_at_no_further_one(has_failed, lengths, ending):
    bench = bench_with(2)
    bench.submit(1, flags=TEN)
    assert end_early(bench, 1, 2, has_failed) == [p.Cut(1, 2, lengths)]
    assert ending_at_errors(bench) == ending


def test_errors_end_no_later_chunk_of_a_failed_map_but_those_of_the_next_map():
    bench = bench_with(3)
    bench.submit(1, 11, 21, flags=TEN)
    end_early(bench, 11, 2, has_failed=True)
    bench.submit(31, flags=TEN)
    assert ending_at_errors(bench) == [1, 21]
    bench.submit(41, flags=p.CHUNK)
    end_early(bench, 21, 2, has_failed=True)
    bench.submit(42, flags=TEN)
    assert ending_at_errors(bench) == [1, 42]


def test_cancelling_a_running_chunk_does_not_cut_it():
    bench = bench_with(1)
    bench.submit(1, flags=TEN)
    bench.d.canceller.cancel(A, [1])
    actions = bench.take()
    assert (actions.workers, actions.clients[0].cancelled) == ([], [p.CancelReply(1, False)])


def test_part_that_the_client_has_resubmitted_is_not_queued_twice():
    bench = bench_with(1)
    bench.submit(1, flags=TEN)
    bench.submit(4, flags=with_calls(p.CHUNK | p.PART | p.RESUBMITTED, 3, 1))
    cut(bench, 3)
    assert sorted(task.id.number for task in bench.d.queue) == [4, 5, 8]


def test_rest_of_a_closed_map_never_reaches_an_idle_worker():
    bench = bench_with(2)
    bench.submit(1, flags=TEN)
    bench.d.canceller.cancel(A, [1], cuts=True)
    bench.take()
    actions = cut(bench, 3)
    assert actions.workers == []
    assert [reply.number for reply in actions.clients[0].cancelled if reply.cancelled] == [4, 5, 8]
    stopped_sooner = p.RunResult(p.TaskId(A, 1), p.RETURNED, b"", calls=2)
    bench.d.on_results(1, p.Done(0, [stopped_sooner]), [None], bench.now)
    assert bench.take().workers == []


def test_next_router_queues_the_rest_of_a_chunk_that_has_ended_early():
    bench = Bench()
    bench.worker(1, held=[p.TaskId(A, 1)])
    bench.d.on_results(1, p.Done(0, [p.RunResult(p.TaskId(A, 1), p.RETURNED, b"", calls=6)]), [None], bench.now)
    bench.client()
    (update,) = bench.submit(1, flags=TEN | p.RESUBMITTED).clients
    assert (update.cuts, update.results[0].calls) == ([p.Cut(1, 6, [4])], 6)


def held(bench):
    return [[task_id.number for task_id in worker.assigned] for worker in bench.d.workers.values()]


def test_calls_in_order_are_dealt_and_a_new_worker_waits_for_the_prefetched_ones():
    bench = bench_with(2)
    bench.submit(1)
    bench.done(1, 1, ns=MS // 2)
    bench.submit(*range(2, 20), flags=p.IN_ORDER)
    bench.worker(3)
    assert held(bench) == [[2, 4, 6, 8], [3, 5, 7, 9], []]
    bench.recalled(1, (4, True), (6, True), (8, True))
    bench.recalled(2, (5, True), (7, True), (9, True))
    assert [numbers[:2] for numbers in held(bench)] == [[2, 5], [3, 6], [4, 7]]


def test_ring_does_not_wait_for_a_loaned_task_behind_a_long_one():
    bench = bench_with(2)
    bench.submit(1)
    bench.done(1, 1, ns=MS // 2)
    bench.submit(2, 3, 4, flags=p.IN_ORDER)
    bench.done(1, 2)
    bench.done(2, 3)
    bench.d.submit(A, [p.Submission(5, F.key, C.key, b"", p.IN_ORDER | p.LOANED | p.RESUBMITTED)], [None], "w1")
    bench.submit(6, flags=p.IN_ORDER)
    assert held(bench) == [[4, 5], [6]]


def test_only_a_flood_goes_to_few_of_many_workers():
    bench = bench_with(128)
    bench.submit(1)
    bench.done(1, 1, ns=1000)
    messages = []
    for first in range(2, 1200, 256):
        shares = bench.submit(*range(first, first + 256)).workers
        messages.append(len(shares))
        for share in shares:
            bench.done(share.worker, *(task.id.number for task in share.tasks), ns=1000)
    assert messages[0] == 128
    assert messages[-1] == 1
