"""The messages between a pool, the router and a worker follow the protocol. The test plays the worker."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.integration.tasks.wire_peers import PROGRAM, HandCall, HandWorker, make_ready, run, wait
from tests.polling import eventually
from zcluster.base.types import SECOND
from zcluster.tasks import protocol as p
from zcluster.tasks.client import cancellation
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.sender import LARGE_BYTES
from zcluster.tasks.client.sent_definitions import SentDefinitions
from zcluster.tasks.running import RunningTask, record_path
from zcluster.tasks.shipping.definitions import UNNAMED, GlobalName, Kind, pack

pytestmark = pytest.mark.medium

DATA = p.Definition(b"data", b"x" * 100)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """A router."""
    with tempfile.TemporaryDirectory(prefix="zct-") as sockets:
        found = Processes(tmp_path / "t", sockets, workers=1)
        found.start_router()
        yield found
        found.__exit__()


@pytest.fixture
def link(processes: Processes) -> Iterator[RouterConnection]:
    one = RouterConnection(processes.spec)
    yield one
    one.close()


@pytest.fixture
def worker(processes: Processes) -> Iterator[HandWorker]:
    with HandWorker(processes.spec) as one:
        yield one


def put(link: RouterConnection, *calls: HandCall) -> None:
    for call in calls:
        link.put(call)  # type: ignore[arg-type]
    link.flush()


def finish(worker: HandWorker, status: int = p.RETURNED) -> None:
    """Finish all tasks that the worker holds."""
    tasks, worker.tasks = worker.tasks, []
    worker.done(*((task.id, status, b"r") for task in tasks))


def test_worker_that_is_asked_twice_who_it_is_gets_no_task_twice(link: RouterConnection, worker: HandWorker) -> None:
    """The worker's second report was in flight when the task arrived."""
    first, second = HandCall(flags=p.NO_RERUN), HandCall()
    put(link, first)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    worker.report()
    finish(worker)
    wait(link, first.done)
    put(link, second)
    worker.receive_until(lambda: bool(worker.tasks))
    assert [task.id.number for task in worker.tasks] == [second.number]
    finish(worker)
    wait(link, second.done)


def test_definitions_and_contexts_travel_once_for_all_clients_and_go_with_the_last(
    processes: Processes, link: RouterConnection, worker: HandWorker
) -> None:
    other = RouterConnection(processes.spec)
    for client in (link, link, other):
        call = HandCall(make_ready(b"f", DATA))
        put(client, call)
        worker.receive_until(lambda: len(worker.tasks) == 1)
        finish(worker)
        wait(client, call.done)
    context = make_ready(b"f", DATA).context.wire.key
    assert worker.sent == [PROGRAM.key, DATA.key, b"f", context]
    other.close()
    call = HandCall(make_ready(b"f", DATA))
    put(link, call)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert len(worker.sent) == 4
    finish(worker)
    wait(link, call.done)
    link.close()
    worker.receive_until(lambda: not worker.known)


def test_least_recently_used_definitions_are_evicted_unless_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SentDefinitions, "KEYS_MAX", 20)
    known, gone = SentDefinitions(), []
    unfinished = [HandCall(make_ready(b"first", DATA))]
    known.use(unfinished[0].prepared, [], [])
    for number in range(100):
        definitions: list[p.Definition] = []
        known.use(make_ready(b"f%d" % number), definitions, [])
        assert [definition.key for definition in definitions if definition != PROGRAM] == [b"f%d" % number]
        if known.is_over_limit():
            gone += known.forget(unfinished)  # type: ignore[arg-type]
        assert len(list(known)) <= 20
    assert {b"first", DATA.key, PROGRAM.key, b"f99"} <= set(known)
    assert gone == [b"f%d" % number for number in range(len(gone))]


def test_large_blobs_are_forgotten_by_their_size() -> None:
    known = SentDefinitions()
    calls: list[HandCall] = []
    for number in range(40):
        known.use(make_ready(b"f%d" % number, blob=b"x" * (8 << 20)), [], [])
        if known.is_over_limit():
            known.forget(calls)  # type: ignore[arg-type]
        assert sum(known._sizes.values()) <= SentDefinitions.BYTES_MAX
    assert b"f39" in known
    assert PROGRAM.key in known


def test_a_client_hears_which_of_its_tasks_run(processes: Processes, link: RouterConnection) -> None:
    record = RunningTask.create(processes.spec.path / "run", "n1.w1")
    with HandWorker(processes.spec) as worker:
        first, second = HandCall(), HandCall()
        put(link, first, second)
        worker.receive_until(lambda: len(worker.tasks) == 1)
        record.set(link.id, first.number, 0, time.monotonic_ns())
        wait(link, lambda: first.starts == 1)
        finish(worker)
        wait(link, first.done)
        assert (first.starts, second.starts) == (1, 0)


def test_only_started_tasks_are_ended_and_only_when_asked_for(link: RouterConnection, worker: HandWorker) -> None:
    calls = [HandCall() for _ in range(3)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert link.cancel(calls[1:2], 20) == [calls[1]]  # type: ignore[arg-type]
    with ThreadPoolExecutor(1) as other:
        taken = other.submit(link.cancel, calls, TIMEOUT_S, running=True)  # type: ignore[arg-type]
        worker.receive_until(lambda: bool(worker.ended))
        assert worker.ended == [worker.tasks[0].id]
        assert worker.recalled == []
        finish(worker, p.ENDED)
        assert taken.result() == [calls[2]]
    wait(link, calls[0].done)
    assert [call.results for call in calls] == [[(p.ENDED, b"r", None)], [], []]


def test_a_run_that_was_to_end_is_not_begun_again_when_the_answer_comes_late(
    link: RouterConnection, worker: HandWorker
) -> None:
    call = HandCall()
    put(link, call)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert link.cancel([call], 0.01, running=True) == []  # type: ignore[list-item]
    worker.receive_until(lambda: bool(worker.ended))
    worker.done(recalled=[p.RecallReply(worker.ended[0], True)])
    wait(link, call.done)
    assert call.results == ["cancelled"]


def test_many_cancels_one_after_the_other_need_few_messages(link: RouterConnection, worker: HandWorker) -> None:
    calls = [HandCall() for _ in range(3_000)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    sent = []
    send = link.channel.send
    link.channel.send = lambda *message: sent.append(1) or send(*message)  # type: ignore[assignment, func-returns-value]
    taken = [link.cancel([call], 20) for call in calls[1:]]  # type: ignore[list-item]
    assert all(len(one) == 1 for one in taken)
    assert len(sent) < 1_000


def test_cancelling_some_queued_calls_lets_the_others_run(link: RouterConnection, worker: HandWorker) -> None:
    calls = [HandCall() for _ in range(100)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert all(link.cancel([call], 20) for call in calls[1:10])  # type: ignore[list-item]
    rest = [calls[0], *calls[10:]]
    with worker.echoing():
        wait(link, lambda: all(call.done() for call in rest))
    assert all(len(call.results) == 1 for call in rest)
    assert not any(call.results for call in calls[1:10])


def test_a_series_of_cancels_leaves_the_other_calls_in_their_order(link: RouterConnection, worker: HandWorker) -> None:
    calls = [HandCall() for _ in range(400)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert all(link.cancel([call], 20) for call in calls[20:120])  # type: ignore[list-item]
    for call in [*calls[:20], *calls[120:]]:
        worker.receive_until(lambda: bool(worker.tasks))
        task = worker.tasks.pop(0)
        assert task.id.number == call.number
        worker.done((task.id, p.RETURNED, b"r"))


def test_a_series_of_cancels_leaves_the_next_call_its_attempts_and_its_backoff(
    link: RouterConnection, worker: HandWorker
) -> None:
    retried = HandCall(make_ready(b"fails", retries=1, backoff_ns=p.BACKOFF_NS_MAX))
    running, last = HandCall(), HandCall()
    unwanted = [HandCall(make_ready(priority=-1)) for _ in range(100)]
    put(link, retried, running, *unwanted)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    worker.done((worker.tasks.pop().id, p.RAISED, b""))
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert all(link.cancel([call], 20) for call in reversed(unwanted))  # type: ignore[list-item]
    wait(link, lambda: retried.sent)
    put(link, last)
    with worker.echoing():
        wait(link, last.done)
    assert not retried.done()


@pytest.fixture
def long_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any cancellations form a series, and its pause outlasts the test."""
    for name in ("SERIES_GAP_NS", "PAUSE_NS", "CONFIRM_NS"):
        monkeypatch.setattr(cancellation, name, 3600 * SECOND)


@pytest.mark.usefixtures("long_pauses")
@pytest.mark.parametrize("event", ["a lost message", "a new router"])
def test_calls_that_were_cancelled_during_a_pause_never_start(
    processes: Processes, link: RouterConnection, worker: HandWorker, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *unwanted, last = calls = [HandCall() for _ in range(100)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    assert all(link.cancel([call], 20) for call in unwanted)  # type: ignore[list-item]
    assert link.cancellations.pause.cancelled
    assert not link.cancellations.pause.covers(first.number)
    worker.done((worker.tasks.pop().id, p.RETURNED, b"r"))
    wait(link, first.done)
    if event == "a lost message":
        with link.channel.lock, monkeypatch.context() as patch:
            patch.setattr(link.sender, "send_frame", lambda _: True)
            link.cancellations.pause.end()
            link.session.reconnect()
    else:
        processes.kill(processes.router)
        processes.start_router()
        worker.known.clear()
        worker.report()
    worker.receive_until(lambda: bool(worker.tasks))
    assert [task.id.number for task in worker.tasks] == [last.number]
    wait(link, lambda: not link.cancellations.pause.cancelled)


@pytest.mark.usefixtures("long_pauses")
def test_a_program_that_keeps_submitting_and_cancelling_causes_no_pause(
    link: RouterConnection, worker: HandWorker
) -> None:
    put(link, HandCall())
    worker.receive_until(lambda: len(worker.tasks) == 1)
    for _ in range(2 * cancellation.SERIES_MIN):
        call = HandCall()
        put(link, call)
        assert link.cancel([call], 20)  # type: ignore[list-item]
    assert not link.cancellations.pause.cancelled


@pytest.mark.usefixtures("long_pauses")
def test_cancellations_that_come_too_late_lead_to_a_pause_too(link: RouterConnection, worker: HandWorker) -> None:
    """Otherwise a loop that follows the workers through short tasks would never overtake them."""
    first, *others = calls = [HandCall() for _ in range(3)]
    put(link, *calls)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    for _ in range(2 * cancellation.SERIES_MIN):
        assert not link.cancel([first], 0)  # type: ignore[list-item]
    wait(link, lambda: link.cancellations.pause.covers(others[-1].number))


def test_cancelling_does_not_block_an_event_loop(link: RouterConnection, worker: HandWorker) -> None:
    call = HandCall()
    put(link, call)
    worker.receive_until(lambda: len(worker.tasks) == 1)

    async def main() -> None:
        assert link.cancel([call], 60) == []  # type: ignore[list-item]

    asyncio.run(main())
    worker.receive_until(lambda: bool(worker.recalled))
    worker.done(recalled=[p.RecallReply(worker.recalled[0], True)])
    wait(link, call.done)
    assert call.results == ["cancelled"]


def test_output_is_there_before_the_result(link: RouterConnection, worker: HandWorker) -> None:
    seen = []
    call = HandCall()

    def show(name: str, stream: int, lines: bytes) -> None:
        seen.append((name, stream, lines, call.done()))
        raise ValueError("a bad listener loses no result")

    link.on_output = show
    put(link, call)
    worker.receive_until(lambda: len(worker.tasks) == 1)
    task_id = worker.tasks[0].id
    worker.done(output=[p.ClientOutput(link.id, p.Output("w", 1, b"one\n"))])
    worker.done((task_id, p.RETURNED, b"r"), output=[p.ClientOutput(link.id, p.Output("w", 2, b"two\n"))])
    wait(link, call.done)
    assert seen == [("w", 1, b"one\n", False), ("w", 2, b"two\n", False)]


def test_a_client_that_does_not_read_loses_no_output_and_no_result(link: RouterConnection, worker: HandWorker) -> None:
    seen: list[bytes] = []
    going_on = threading.Event()

    def show(name: str, stream: int, lines: bytes) -> None:
        assert going_on.wait(TIMEOUT_S)
        seen.append(lines)

    link.on_output = show
    calls = [HandCall(), HandCall()]
    put(link, *calls)
    for _ in calls:
        worker.receive_until(lambda: len(worker.tasks) == 1)
        task_id = worker.tasks.pop().id
        for count in range(100):
            line = b"%d %3d %s\n" % (task_id.number, count, b"x" * 50_000)
            worker.done(output=[p.ClientOutput(link.id, p.Output("w", 1, line))])
        worker.done((task_id, p.RETURNED, b"r"))
    worker.receive_until(lambda: worker.acknowledged > 0)
    going_on.set()
    wait(link, lambda: all(call.done() for call in calls))
    assert [(int(line[:1]), int(line[2:5])) for line in seen] == [(n, count) for n in (1, 2) for count in range(100)]


def test_finished_calls_leave_no_arguments_behind(link: RouterConnection, worker: HandWorker) -> None:
    payload, buffer = bytes(1000), bytes(1 << 20)
    with worker.echoing():
        run(link, *(HandCall(payload=payload, buffers=[buffer]) for _ in range(50)))
    link.channel.wait(lambda: sys.getrefcount(buffer) == 2, 5)  # the library gives them back in its own time
    assert (sys.getrefcount(payload), sys.getrefcount(buffer)) == (2, 2)


def test_the_next_router_gets_to_know_all_that_is_needed(
    processes: Processes, link: RouterConnection, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "zcluster")
    call = HandCall(make_ready(b"f", DATA))
    put(link, call)
    wait(link, lambda: call.sent)
    processes.kill(processes.router)
    processes.start_router()
    with HandWorker(processes.spec) as worker:
        worker.receive_until(lambda: len(worker.tasks) == 1)
        assert set(worker.known) == {PROGRAM.key, DATA.key, b"f", call.prepared.context.wire.key}
        finish(worker)
        wait(link, call.done)
    for attempt in eventually():
        with attempt:
            assert caplog.messages == ["the router was replaced; unfinished tasks resubmitted: 1"]


def test_large_data_behind_a_function_is_worth_a_warning(
    link: RouterConnection, caplog: pytest.LogCaptureFixture
) -> None:
    large = bytes(LARGE_BYTES)
    table = p.Definition(b"table", pack(Kind.GLOBAL, GlobalName("=m", "table"), large), "m:table")
    sent_ahead = p.Definition(b"ahead", pack(Kind.SCATTERED, UNNAMED, large), "bytes")
    calls = [HandCall(make_ready(b"f", table, sent_ahead)) for _ in range(2)]
    put(link, *calls)
    wait(link, lambda: calls[1].sent)
    for attempt in eventually():
        with attempt:
            assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert caplog.messages[0].startswith("m:table, 10.0 MB, ")


def test_a_record_that_cannot_be_made_leaves_no_descriptor(tmp_path: Path) -> None:
    record_path(tmp_path, "n1.w1").mkdir()  # nothing can be put in its place
    before = set(os.listdir("/dev/fd"))
    with pytest.raises(OSError, match="directory"):
        RunningTask.create(tmp_path, "n1.w1")
    gc.collect()
    assert set(os.listdir("/dev/fd")) <= before
    assert [path.name for path in tmp_path.iterdir()] == ["n1.w1.task"]
