"""Loans: short tasks bypass the router and the worker, and any other loaned task becomes an ordinary one."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.integration.tasks.links import link_of
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import eventually, until
from tests.skips import linux_only
from zcluster.errors import WorkerDied
from zcluster.tasks import protocol as p
from zcluster.tasks.client import loan
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.client.sent_definitions import SentDefinitions
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker.runner_protocol import loan_socket_path
from zcluster.transport.datagrams import DatagramReceiver

pytestmark = linux_only("loans")
LARGE = 1 << 20


def act(what: str, notes: str = "") -> object:
    """One function, since a loan is for tasks of one kind. Each run leaves a line in the file `notes`."""
    if notes:
        with open(notes, "a") as file:
            file.write(f"{os.getpid()}\n")
    if what == "wait":
        until(Path(f"{notes}.go").exists)
    elif what == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    elif what == "print":
        print("printed", end="")
    elif what == "raise":
        raise KeyError("raised")
    return bytes(LARGE) if what == "large" else os.getpid()


def runs(notes: Path) -> int:
    return len(notes.read_text().split()) if notes.exists() else 0


def borrow(pool: TaskPool) -> None:
    """Submit until a worker is lent to this pool. In the test itself: before, the environment is another one."""
    give_up = time.monotonic() + TIMEOUT_S
    while not link_of(pool).sender.loans.by_worker:
        pool.submit(act, "quick").result(TIMEOUT_S)
        assert time.monotonic() < give_up


@pytest.fixture
def processes(tmp_path: Path, short_directory: str) -> Iterator[Processes]:
    with Processes(tmp_path / "c", short_directory + "/l", workers=1, attempts_max=2) as found:
        yield found


@pytest.fixture
def pool(processes: Processes) -> Iterator[TaskPool]:
    with TaskPool(processes.spec) as one:
        yield one


@contextmanager
def stopped(processes: Processes) -> Iterator[None]:
    """Without router and worker."""
    assert processes.router is not None
    pids = [processes.router.pid, processes.workers["n1.w1"].pid]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_a_client_with_a_task_for_each_worker_borrows_them_all(shared: Processes, tmp_path: Path) -> None:
    give_up, notes = time.monotonic() + TIMEOUT_S, tmp_path / "notes"
    with TaskPool(shared.spec) as pool:
        while len(link_of(pool).sender.loans.by_worker) < 2:
            for future in [pool.submit(act, "quick") for _ in range(2)]:
                future.result(TIMEOUT_S)
            assert time.monotonic() < give_up
        slow = [pool.submit(act, "wait", str(notes)) for _ in range(2)]
        until(lambda: runs(notes) == 2 and all(future.running() for future in slow))  # both were registered
        Path(f"{notes}.go").touch()
        assert len({future.result(TIMEOUT_S) for future in slow}) == 2
    assert runs(notes) == 2


def test_short_tasks_need_neither_router_nor_worker_and_are_counted(
    processes: Processes, pool: TaskPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    borrow(pool)
    monkeypatch.setattr(loan, "REGISTER_NS", 10**12)  # they are short, even if this machine has no time for them
    before = processes.wait_status(lambda status: status["running"] == 0)
    with stopped(processes):
        pids = {pool.submit(act, "quick").result(TIMEOUT_S) for _ in range(50)}
        with pytest.raises(KeyError, match="raised"):
            pool.submit(act, "raise").result(TIMEOUT_S)
    assert pids == {processes.runner("n1.w1")}
    after = processes.wait_status(lambda status: status["done_total"] >= before["done_total"] + 51)
    assert after["done_total"] == before["done_total"] + 51
    assert after["workers"][0]["done"] == before["workers"][0]["done"] + 51
    for attempt in eventually():  # the runner counts a task first, and then its failure
        with attempt:
            assert processes.status()["failed_total"] == before["failed_total"] + 1


def test_long_task_is_seen_by_the_router_and_can_be_ended(processes: Processes, pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    future = pool.submit(act, "wait", str(notes))
    processes.wait_status(lambda status: status["running"] == 1)
    until(future.running)
    assert not future.cancel()
    assert future.cancel(running=True)
    assert pool.submit(act, "quick").result(TIMEOUT_S)
    assert runs(notes) == 1


def test_task_that_is_cancelled_at_once_does_not_run_on(pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    assert pool.submit(act, "wait", str(notes)).cancel(running=True)
    assert pool.submit(act, "quick").result(TIMEOUT_S)


def test_large_results_and_output_arrive(pool: TaskPool) -> None:
    borrow(pool)
    printed: list[bytes] = []
    link_of(pool).on_output = lambda worker, stream, lines: printed.append(lines)
    assert pool.submit(act, "large").result(TIMEOUT_S) == bytes(LARGE)
    borrow(pool)
    assert pool.submit(act, "print").result(TIMEOUT_S)
    assert printed == [b"printed"]


def test_task_is_charged_when_its_process_dies(pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    with pytest.raises(WorkerDied):
        pool.submit(act, "die", str(notes)).result(TIMEOUT_S)
    assert runs(notes) == 2
    assert pool.submit(act, "quick").result(TIMEOUT_S)


def test_task_runs_again_when_its_worker_dies(processes: Processes, pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    future = pool.submit(act, "wait", str(notes))
    until(lambda: runs(notes) == 1)
    processes.kill(processes.workers["n1.w1"])
    processes.start_worker("n1.w1")
    until(lambda: runs(notes) == 2)
    Path(f"{notes}.go").touch()
    assert future.result(TIMEOUT_S) == processes.runner("n1.w1")


def test_task_survives_the_router_and_runs_once(processes: Processes, pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    processes.kill(processes.router)
    link = link_of(pool)
    with pytest.MonkeyPatch.context() as patch:  # on a busy machine, a late answer would end the loan
        patch.setattr("zcluster.tasks.client.loan.REGISTER_NS", int(TIMEOUT_S * 1e9))
        assert pool.submit(act, "quick").result(TIMEOUT_S)
    with link.channel.lock:
        link.sender.loans.register_overdue(time.monotonic_ns())  # forgets the distant deadline
    future = pool.submit(act, "wait", str(notes))
    until(lambda: runs(notes) == 1)
    processes.start_router()
    processes.wait_status(lambda status: status["running"] == 1)
    Path(f"{notes}.go").touch()
    assert future.result(TIMEOUT_S) == processes.runner("n1.w1")
    assert runs(notes) == 1


def test_others_get_the_worker_when_they_need_it(processes: Processes, pool: TaskPool) -> None:
    borrow(pool)
    with TaskPool(processes.spec) as same, TaskPool(processes.spec, Program()) as other:
        assert same.submit(act, "quick").result(TIMEOUT_S) == pool.submit(act, "quick").result(TIMEOUT_S)
        assert other.submit(act, "quick").result(TIMEOUT_S) != pool.submit(act, "quick").result(TIMEOUT_S)


def test_worker_that_stops_ends_its_task(processes: Processes, pool: TaskPool, tmp_path: Path) -> None:
    borrow(pool)
    notes = tmp_path / "notes"
    future = pool.submit(act, "wait", str(notes))
    until(lambda: runs(notes) == 1)
    worker = processes.workers["n1.w1"]
    worker.send_signal(signal.SIGTERM)
    time.sleep(0.05)
    Path(f"{notes}.go").touch()
    assert future.result(TIMEOUT_S)
    assert worker.wait(TIMEOUT_S) == 0
    assert runs(notes) == 1


def test_nothing_is_left_when_the_client_goes(processes: Processes, pool: TaskPool) -> None:
    borrow(pool)
    runner = processes.runner("n1.w1")
    pool.close()
    until(lambda: not psutil.pid_exists(runner))
    assert not list(Path(processes.spec.socket_directory).glob("*.loan"))


def test_a_loan_that_comes_too_late_is_not_taken(processes: Processes, pool: TaskPool) -> None:
    borrow(pool)
    link = link_of(pool)
    pool.close()
    runner = DatagramReceiver(loan_socket_path(processes.spec.socket_directory, "late"))
    link._on_message(0, [p.pack(p.LOAN, p.LoanOffer("late", b"", b"", ""))], 0)
    runner.close()
    assert not link.sender.loans.by_worker


def test_runner_ends_with_its_worker(processes: Processes, pool: TaskPool) -> None:
    borrow(pool)
    runner = processes.runner("n1.w1")
    processes.kill(processes.workers["n1.w1"])
    until(lambda: not psutil.pid_exists(runner))


def borrow_for(pool, workers, work):
    until(lambda: work() and len(link_of(pool).sender.loans.by_worker) == workers)


@pytest.fixture
def patient(monkeypatch):
    """Loaned tasks count as short, even if this machine has no time for them."""
    monkeypatch.setattr(loan, "REGISTER_NS", 10**12)
    monkeypatch.setattr(loan, "REGISTER_CHUNK_NS", 10**12)


def test_a_small_map_needs_neither_router_nor_worker_and_each_call_fails_alone(processes, pool, patient):
    borrow_for(pool, 1, lambda: list(pool.map(act, ["quick"] * 3, chunksize=3)))
    with stopped(processes):
        results = pool.map(act, ["quick", "raise", "quick"], chunksize=3, timeout=TIMEOUT_S)
        assert next(results) == processes.runner("n1.w1")
        with pytest.raises(KeyError, match="raised"):
            next(results)


def test_earlier_quick_maps_do_not_make_a_result_wait_for_the_next_call(shared, tmp_path):
    with TaskPool(shared.spec) as pool:
        for _ in range(30):
            list(pool.map(act, ["quick"] * 6, [""] * 6))
        notes = [str(tmp_path / str(number)) for number in range(6)]
        results = pool.map(act, ["quick", "wait", *["quick"] * 4], notes, timeout=TIMEOUT_S / 2)
        try:
            assert psutil.pid_exists(next(results))
        finally:
            Path(f"{notes[1]}.go").touch()
        assert len(list(results)) == 5


def test_data_of_medium_size_needs_neither_router_nor_worker(processes, pool, patient):
    borrow_for(pool, 1, lambda: all(pool.submit(copy, 1).result(TIMEOUT_S) for _ in range(20)))
    text = os.urandom(100_000).hex()
    with stopped(processes):
        for value in (text, text.encode(), bytearray(text.encode())):
            result = pool.submit(copy, value).result(TIMEOUT_S)
            assert (type(result), result) == (type(value), value)


def test_data_around_the_largest_datagram_arrives_whole(pool):
    for size in range(p.MEDIUM_BYTES_MAX - 300, p.MEDIUM_BYTES_MAX + 60, 30):
        for value in (os.urandom(size), "x" * size):
            borrow_for(pool, 1, lambda: all(pool.submit(copy, 1).result(TIMEOUT_S) for _ in range(10)))
            assert pool.submit(copy, value).result(TIMEOUT_S) == value


def test_a_loaned_chunk_does_not_wait_behind_a_long_task_while_a_worker_is_idle(shared, tmp_path):
    with TaskPool(shared.spec) as pool:
        for number in range(6):  # the chunk may take either loan
            notes, quick = tmp_path / f"long{number}", tmp_path / f"quick{number}"
            borrow_for(pool, 2, lambda: list(pool.map(act, ["quick"] * 2)))
            long = pool.options(name="long").submit(act, "wait", str(notes))
            until(notes.exists)
            list(pool.map(act, ["quick"], [str(quick)], timeout=TIMEOUT_S / 2))
            Path(f"{notes}.go").touch()
            long.result(TIMEOUT_S)
            assert runs(quick) == 1


@pytest.mark.medium
def test_loan_ends_when_its_function_is_forgotten(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SentDefinitions, "KEYS_MAX", 8)
    with TaskPool(processes.spec) as pool:
        borrow(pool)
        link = link_of(pool)
        (lent,) = link.sender.loans.by_worker.values()
        numbers = iter(range(500))
        while lent.function in link.sender.definitions:
            pool.submit(partial(max, next(numbers)), 1).result(TIMEOUT_S)
        assert not link.sender.loans.by_worker


def nap(number: int) -> int:
    """Take long enough for the calls of a map to wait for lent runners."""
    time.sleep(0.001)
    return number


def test_a_repeated_map_of_single_calls_needs_neither_router_nor_worker(processes, pool, patient, monkeypatch):
    monkeypatch.setattr("zcluster.tasks.client.sender.RELAY_NS", 10**12)
    sender = pool.backend.open().sender

    def bypasses_router():
        routed = sender._submitted
        assert list(pool.map(nap, range(4))) == [0, 1, 2, 3]
        return sender._submitted == routed

    # The router may renew a loan when it gets its last result.
    until(lambda: not processes.status()["running"] and all(bypasses_router() for _ in range(10)))
    with stopped(processes):
        assert list(pool.map(nap, range(10), timeout=TIMEOUT_S)) == list(range(10))
