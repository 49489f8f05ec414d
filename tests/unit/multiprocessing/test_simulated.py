"""How the router and a worker treat the tasks of a `Pool`, which travel together although none may run twice."""

import pytest

from tests.unit.tasks.dispatcher_bench import A, Bench, C, F, P
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import calls_of, with_calls
from zcluster.tasks.worker.custody import UNREGISTERED_MAX, HeldTask, TaskTable, Unregistered, needs_own_batch
from zcluster.tasks.worker.inbox import DefinitionStore

SINGLE = p.POOLED | p.AT_MOST_ONCE
TEN = with_calls(SINGLE | p.CHUNK, 0, 10)


def running_chunk():
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.submit(1, flags=TEN)
    return bench


def resubmitted_chunk(*held):
    """Return a new router, whose worker holds these tasks."""
    bench = Bench()
    bench.client()
    bench.worker(1, held=[p.TaskId(A, number) for number in held])
    bench.submit(1, flags=TEN | p.RESUBMITTED)
    return bench


def cut(bench, made, number=1):
    reply = p.RecallReply(p.TaskId(A, number), False, made)
    bench.d.on_results(1, p.Done(0, recalled=[reply]), [], bench.now)
    return bench.take()


def statuses(actions):
    return {result.number: result.status for update in actions.clients for result in update.results}


def unfinished(bench):
    return {number: calls_of(task.flags) for number, task in bench.d.clients[A].tasks.items()}


def test_parts_of_a_chunk_are_queued_in_order():
    bench = running_chunk()
    assert statuses(cut(bench, 3)) == {}
    assert [(task.id.number, calls_of(task.flags)) for task in bench.d.queue] == [(4, 1), (5, 3), (8, 3)]


def test_parts_of_a_resubmitted_chunk_are_lost_unless_a_worker_has_them():
    bench = resubmitted_chunk(1, 5)
    assert statuses(cut(bench, 3)) == {4: p.LOST, 8: p.LOST}
    assert unfinished(bench) == {1: 3, 5: 3}
    assert statuses(cut(bench, 2, number=5)) == {7: p.LOST}


def test_adopted_part_is_lost_when_handed_back_because_it_may_have_been_shorter():
    """The earlier router may have given this worker only call 5, and calls 6 and 7 to another."""
    bench = resubmitted_chunk(1, 4, 5)
    cut(bench, 3)
    assert statuses(bench.recalled(1, (4, True), (5, True))) == {5: p.LOST}
    assert unfinished(bench) == {1: 3, 4: 1}


def test_death_of_a_runner_spares_the_calls_that_were_cut_off():
    bench = running_chunk()
    cut(bench, 3)
    assert statuses(bench.done(1, 1, status=p.DIED)) == {1: p.LOST}
    assert unfinished(bench) == {4: 1, 5: 3, 8: 3}


@pytest.mark.parametrize(("flags", "is_alone"), [(0, False), (SINGLE, False), (p.NO_RERUN, True)])
def test_runner_holds_several_pooled_tasks_but_an_unbatched_one_alone(flags, is_alone):
    assert needs_own_batch(flags) == is_alone
    inbox = DefinitionStore()
    inbox.learn([P, F], [C])
    for pair in [(flags, SINGLE), (SINGLE, flags)]:
        first, second = (HeldTask(p.Assignment(p.TaskId(A, n), F.key, C.key, b"", pair[n])) for n in range(2))
        assert inbox.next_batch([first, second], P.key) == ([first] if is_alone else [first, second])
        custody = TaskTable()
        custody.accept(first)
        custody.give([first])
        assert custody.may_give(second) != is_alone


def registered_call(lender):
    """Return a router whose worker is the process "w1, second", after a loaned call was registered."""
    bench = Bench()
    bench.client()
    bench.worker(1)
    bench.d.workers[1].process_name = "w1, second"
    bench.d.distributor.add_definitions(A, [P, F], [C])
    bench.d.submit(A, [p.Submission(1, F.key, C.key, b"", SINGLE | p.RESUBMITTED | p.LOANED)], [None], lender)
    return bench


def test_loaned_call_is_lost_with_its_lender_although_that_has_a_successor():
    assert statuses(registered_call("w1, first").take()) == {1: p.LOST}


def test_loaned_call_is_lost_if_its_registration_has_not_reached_the_lender():
    bench = registered_call("w1, second")
    assert statuses(bench.take()) == {}
    bench.d.worker_joined(1, "w1", [], bench.now)
    assert statuses(bench.take()) == {1: p.LOST}


def test_loaned_call_that_its_lender_hands_back_runs_elsewhere():
    bench = registered_call("w1, second")
    bench.take()
    assert statuses(bench.recalled(1, (1, True))) == {}
    assert unfinished(bench) == {1: 0}


def test_loaned_call_is_in_doubt_unless_its_worker_knows_the_loans_of_its_program():
    custody = TaskTable()
    first, second = p.TaskId(A, 1), p.TaskId(A, 2)
    assert custody.is_in_doubt(P.key, first)
    custody.lend(p.Assignment(p.TaskId(A, 0), F.key, C.key, b""), P.key)
    assert not custody.is_in_doubt(P.key, first)
    custody.raise_watermark(P.key, A, 1)
    assert (custody.is_in_doubt(P.key, first), custody.is_in_doubt(P.key, second)) == (True, False)
    custody.forget([P.key])
    assert custody.is_in_doubt(P.key, second)


def test_loaned_call_is_in_doubt_once_its_result_was_dropped_for_lack_of_room():
    custody = TaskTable()
    custody.lend(p.Assignment(p.TaskId(A, 0), F.key, C.key, b""), P.key)
    task_ids = [p.TaskId(A, number) for number in range(1, UNREGISTERED_MAX + 2)]
    for task_id in task_ids:
        custody.keep(Unregistered(P.key, p.RunResult(task_id, p.RETURNED, b"")))
    assert [task_id for task_id in task_ids if custody.is_in_doubt(P.key, task_id)] == task_ids[:1]


def test_later_task_does_not_overtake_a_registered_call_that_its_runner_may_yet_refuse():
    custody = TaskTable()
    loaned, later = (HeldTask(p.Assignment(p.TaskId(A, number), F.key, C.key, b"", SINGLE)) for number in (1, 2))
    custody.lend(p.Assignment(p.TaskId(A, 0), F.key, C.key, b""), P.key)
    custody.register(loaned, is_unread=False)
    custody.accept(later)
    assert not custody.may_give(later)
    custody.end_batch(custody.loan.batch)
    assert list(custody.waiting.values()) == [loaned, later] and custody.may_give(loaned)
