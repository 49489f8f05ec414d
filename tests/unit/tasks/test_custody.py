"""What a recall, the end of a batch or of a loan, and a death release."""

from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import with_calls
from zcluster.tasks.worker.custody import HeldTask, TaskTable, Unregistered

CLIENT = 7


def id_of(number):
    return p.TaskId(CLIENT, number)


def task(number):
    return HeldTask(p.Assignment(id_of(number), b"f", b"context", b""))


def give(custody, *numbers):
    """Give these tasks and those that wait to the runner, and return their batch."""
    for number in numbers:
        custody.accept(task(number))
    batch = custody.next_batch
    custody.give(list(custody.waiting.values()))
    return batch


def waiting(custody):
    return [task_id.number for task_id in custody.waiting]


def test_runner_is_busy_until_it_has_ended_its_batch():
    """Until then it may write into the record, although all results are in the batch progress."""
    custody = TaskTable()
    batch = give(custody, 1)
    custody.finish(batch, id_of(1))
    assert custody.is_busy
    custody.end_batch(batch)
    assert not custody.is_busy


def test_end_of_a_batch_leaves_a_revoked_task_in_its_next_batch():
    custody = TaskTable()
    first = give(custody, 1, 2)
    custody.revoke(reached=first)
    assert waiting(custody) == [2]
    give(custody)
    custody.finish(first, id_of(1))
    custody.end_batch(first)
    assert waiting(custody) == []


def test_task_that_was_reached_but_not_run_keeps_its_place():
    custody = TaskTable()
    first, second = give(custody, 1), give(custody, 2, 3)
    custody.revoke(reached=second)
    assert not custody.hand_back(id_of(2))
    for batch in (first, second):
        assert not custody.may_give(task(3))
        custody.end_batch(batch)
    assert waiting(custody) == [1, 2, 3]
    assert custody.may_give(task(1))


def test_retry_takes_neither_the_result_nor_the_start_of_its_earlier_run():
    custody = TaskTable()
    first = give(custody, 1, 2)
    assert custody.finish(first, id_of(1))
    second = give(custody, 1)
    assert custody.finish(first, id_of(1)) is None
    assert custody.running(first, id_of(1)) is None
    assert custody.running(second, id_of(1))


def test_chunk_that_the_runner_refuses_after_its_cut_stays_cut():
    custody = TaskTable()
    custody.accept(HeldTask(p.Assignment(id_of(1), b"f", b"context", b"", with_calls(p.CHUNK | p.DIVISIBLE, 0, 10))))
    batch = give(custody)
    custody.revoke(reached=batch)
    assert custody.calls_kept(id_of(1)) == 1
    custody.end_batch(batch)
    assert custody.waiting[id_of(1)].assignment.flags == with_calls(p.CHUNK | p.DIVISIBLE | p.PART, 0, 1)


def test_death_costs_only_the_task_that_was_reached():
    custody = TaskTable()
    custody.lend(task(0).assignment, b"program")
    batch = give(custody, 1, 2)
    custody.register(task(3), is_unread=False)
    custody.revoke(reached=batch)
    assert [lost.assignment.id for lost in custody.end_runner(id_of(1))] == [id_of(1)]
    assert waiting(custody) == [2, 3]
    assert not custody.is_busy


def test_late_registration_finds_its_result_after_a_further_loan():
    custody = TaskTable()
    for number in (1, 2):
        custody.keep(Unregistered(b"program", p.RunResult(id_of(number), p.RETURNED, b"")))
    assert custody.register(task(1), is_unread=False).result.id == id_of(1)
    assert waiting(custody) == []


def test_chunk_that_stops_at_its_first_ticket_does_not_regain_the_calls_that_were_cut_off():
    custody = TaskTable()
    custody.accept(HeldTask(p.Assignment(id_of(1), b"f", b"context", b"", with_calls(p.CHUNK | p.DIVISIBLE, 4, 6))))
    batch = give(custody)
    custody.revoke(reached=batch)
    assert custody.calls_kept(id_of(1)) == 1
    custody.end_batch(batch)
    assert custody.waiting[id_of(1)].assignment.flags == with_calls(p.CHUNK | p.DIVISIBLE | p.PART, 4, 1)
