"""During a recording, the router notes what becomes of each task."""

from __future__ import annotations

import os
from contextlib import suppress

import msgspec
import pytest

from tests.unit.tasks.dispatcher_bench import A, C, F, context
from tests.unit.tasks.router_bench import Client, Worker, open_bench
from zcluster.base.types import MS, SECOND
from zcluster.system.message_notes import CALL_FAILED, DIRECT_COPY, HANDED_BACK, TaskNote
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import with_calls
from zcluster.tasks.failures import FailedRun, Failure
from zcluster.tasks.queries import RecordTasks
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.loans import RouterLoans
from zcluster.tasks.router.tap import STOP, TAKE

IDLE = "the worker was idle"
TEN = with_calls(p.CHUNK, 0, 10)
FIRST = p.TaskId(A, 1)


class Recording:
    """The reading end of a recording."""

    def __init__(self, bench) -> None:
        self.path = bench.spec.path / "run" / "tasks.test.pipe"
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK)
        bench.files.callback(os.close, self._pipe)
        bench.ask(RecordTasks())

    def notes(self) -> list[TaskNote]:
        """Return the notes since the last call."""
        data = b""
        with suppress(BlockingIOError):
            data = os.read(self._pipe, 1 << 16)
        return [msgspec.json.decode(line, type=TaskNote) for line in data.splitlines()]

    def story(self) -> list[tuple[str, int, str]]:
        """Return the kind, the task's number and the detail of the new notes about tasks."""
        return [(note.kind or note.what, note.number, note.detail) for note in self.notes() if note.what != "loaned"]


@pytest.fixture
def bench(tmp_path):
    with open_bench(tmp_path) as bench:
        yield bench


def test_a_task_is_noted_on_each_leg_of_its_way(bench):
    client, worker = bench.client(), bench.worker()
    recording = Recording(bench)
    client.submit(1)
    worker.done(1, ns=7 * MS)
    client.send(p.BYE)
    now = bench.now
    assert recording.notes() == [
        TaskNote(now, "loaned", worker.pid, 0),
        TaskNote(now, "received", A, 1, "Submit", function="m:f"),
        TaskNote(now, "sent", A, 1, "Work", "w1", IDLE, "m:f"),
        TaskNote(now, "received", A, 1, "Done", "w1", "returned", took=7 * MS),
        TaskNote(now, "sent", A, 1, "Result"),
        TaskNote(now, "left", A, 0),
    ]


def test_nothing_is_noted_after_the_end_of_a_recording(bench):
    client, recording = bench.client(), Recording(bench)
    recording.path.unlink()
    bench.ask(RecordTasks())
    client.submit(1)
    assert recording.notes() == []


def test_a_recording_outlives_its_router(bench):
    recording = Recording(bench)
    bench.restart()
    bench.client().submit(1, flags=p.RESUBMITTED)
    assert recording.story() == [("Submit", 1, "again, on a new connection")]


def test_messages_of_unknown_peers_are_not_noted(bench):
    recording = Recording(bench)
    Client(bench).submit(1)
    Worker(bench).done(1)
    assert (recording.notes(), bench.ask()["dropped_garbage"]) == ([], 0)


def test_a_task_that_fails_at_its_submission_is_noted_without_a_function(bench):
    client, recording = bench.client(), Recording(bench)
    client.send(p.SUBMIT, p.Submit(tasks=[p.Submission(1, b"unknown", b"unknown", b"")]))
    assert [(note.kind, note.function, note.detail) for note in recording.notes()] == [
        ("Submit", "", ""),
        ("Result", "", "lost"),
    ]


def test_a_retry_is_noted_with_its_reason(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1, context=context(retries=1, backoff_ns=SECOND))
    recording = Recording(bench)
    worker.done(1, status=p.RAISED)
    bench.wait(SECOND)
    worker.done(1, status=p.TIMED_OUT)
    assert recording.story() == [
        ("Done", 1, "raised an exception"),
        ("requeue", 1, "raised an exception on w1; the retry waits for its backoff"),
        ("Work", 1, IDLE),
        ("Done", 1, "timed out"),
        ("Result", 1, "timed out"),
    ]


@pytest.mark.parametrize("reason", ["died", "is stopped", "missed the message"])
def test_a_task_that_leaves_its_worker_without_a_message_is_noted_with_the_reason(bench, reason):
    worker = bench.worker()
    bench.client().submit(1)
    bench.worker("w2")
    recording = Recording(bench)
    if reason == "died":
        worker.exit()
        bench.wait(Backend.VERDICT_NS)
    elif reason == "is stopped":
        bench.stopped.add(worker.pid)
        bench.wait(SECOND)
    else:
        worker.connect()
        worker.join()
    assert recording.story() == [("requeue", 1, f"w1 {reason}"), ("Work", 1, IDLE)]


def test_a_cancelled_task_that_its_worker_hands_back_is_not_noted_as_queued_again(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    recording = Recording(bench)
    client.send(p.CANCEL, p.Cancel([1], running=False))
    worker.done(recalled=[p.RecallReply(FIRST, True)])
    assert recording.story() == [
        ("Cancel", 1, TAKE),
        ("Recall", 1, TAKE),
        ("Reply", 1, HANDED_BACK),
        ("Result", 1, HANDED_BACK),
    ]


def test_the_end_of_a_running_task_is_noted(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    recording = Recording(bench)
    client.send(p.CANCEL, p.Cancel([1], running=True))
    worker.done(recalled=[p.RecallReply(FIRST, False)])
    worker.done(1, status=p.ENDED)
    assert recording.story() == [
        ("Cancel", 1, STOP),
        ("End", 1, STOP),
        ("Reply", 1, "has started, and stays"),
        ("Done", 1, "cancelled while running"),
        ("Result", 1, "cancelled while running"),
    ]


def test_a_shortage_of_processes_is_noted_as_the_reason_for_a_return(bench):
    worker = bench.worker()
    bench.client().submit(1)
    recording = Recording(bench)
    worker.done(recalled=[p.RecallReply(FIRST, True, shortage="the limit")])
    assert recording.story()[1:] == [("requeue", 1, "w1 can start no process; the retry waits for its backoff")]


def test_the_parts_of_a_cut_chunk_are_noted_with_their_calls(bench):
    worker = bench.worker()
    bench.client().submit(1, flags=TEN)
    recording = Recording(bench)
    worker.done(recalled=[p.RecallReply(FIRST, False, calls=3)])
    parts = [(note.number, note.calls, note.whole) for note in recording.notes() if note.what == "cut"]
    assert parts == [(4, 1, 1), (5, 3, 1), (8, 3, 1)]


def test_a_chunk_that_returns_with_a_failed_call_is_noted_as_such(bench):
    worker = bench.worker()
    bench.client().submit(1, flags=TEN)
    recording = Recording(bench)
    worker.done(1, failures=[Failure("m:f", FailedRun(A, 1, "KeyError"))])
    assert recording.story()[0] == ("Done", 1, CALL_FAILED)


def test_a_result_of_a_task_that_no_worker_holds_is_noted_alone(bench):
    worker, recording = bench.worker(), Recording(bench)
    worker.done(9)
    assert recording.story() == [("Done", 9, "returned")]


def test_a_loan_and_the_tasks_under_it_are_noted(bench):
    client, worker = bench.client(), bench.worker()
    recording = Recording(bench)
    for number in range(1, RouterLoans.IN_A_ROW + 1):
        client.submit(number, flags=p.LOANABLE)
        worker.done(number, status=p.RETURNED | p.ANSWERED, ns=MS // 10)
    assert worker.read(p.WORK)[-1].loan == p.Loan(A, F.key, C.key)
    done, loan = recording.notes()[-2:]
    assert done.detail == f"returned, {DIRECT_COPY}"
    assert loan == TaskNote(bench.now, "sent", A, 0, "Loan", "w1", function="m:f")
    worker.record.count_loaned(5, 2, MS)
    bench.wait(2 * SECOND)
    assert [(note.client, note.number, note.failed) for note in recording.notes() if note.what == "loaned"] == [
        (worker.pid, 5, 2)
    ]
    client.submit(99, flags=p.RESUBMITTED | p.LOANED, lender="w1")
    assert recording.story()[0] == ("Submit", 99, "first sent straight to w1, under a loan")


@pytest.mark.parametrize(("workers", "others"), [(1, ""), (2, "; the other has 1"), (3, "; the others have 1")])
def test_a_task_for_a_busy_worker_is_noted_with_the_loads(bench, workers, others):
    client = bench.client()
    for number in range(1, workers + 1):
        bench.worker(f"w{number}")
    client.submit(*range(1, workers + 1))
    recording = Recording(bench)
    client.submit(99, flags=p.RESUBMITTED | p.LOANED, lender="w1")
    assert ("Work", 99, f"the worker held 1, now 2{others}") in recording.story()
