"""The router's work for a task does not grow with its workers. A real router runs here without sockets or a clock."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from tests.unit.tasks.dispatcher_bench import LONG, A, B, C, F, P
from zcluster.base.types import MS, NEVER, SECOND
from zcluster.config import Settings
from zcluster.tasks import protocol as p
from zcluster.tasks.router import backend, frontend, loop, sockets
from zcluster.tasks.router.placement import WorkerIndex


class Peer:
    """A worker whose runner is still being prepared."""

    record = SimpleNamespace(run=lambda: None)
    revoker = None
    sequence = acknowledged = 0
    stopped = False

    def __init__(self, key: int) -> None:
        self.identity = key

    def is_stopped(self) -> bool:
        return self.stopped

    def running(self) -> None:
        return None


class Rig:
    def __init__(self, patch: pytest.MonkeyPatch, workers: int) -> None:
        self.now = SECOND
        for module in (loop, backend, frontend):
            patch.setattr(module, "time", SimpleNamespace(monotonic_ns=lambda: self.now))
        for name in ("zmq", "Security", "serve_authentication", "Reactor", "Wakeup", "Admission"):
            patch.setattr(loop, name, MagicMock())
        patch.setattr(sockets, "make_socket", MagicMock())
        patch.setattr(backend, "shared_files", MagicMock())
        self.router = loop.Router(MagicMock(settings=Settings()), lambda _: SimpleNamespace(due=NEVER))
        self.d, self.backend, self.frontend = self.router.dispatcher, self.router._workers, self.router._clients
        for side in (self.backend, self.frontend):
            side.unread = False
            side.deliver = lambda share: None
        self.numbers = count(1)
        for client in (A, B):
            self.d.client_joined(client)
            self.d.distributor.add_definitions(client, [P, F], [C])
        for key in range(1, workers + 1):
            self.backend.peers[key] = Peer(key)
            self.d.worker_joined(key, f"w{key}", [], 0)
        self.last = self.d.workers[workers]

    def turn(self) -> None:
        self.now += MS
        self.router.turn()

    def submit(self, client: int, tasks: int, flags: int = 0, lender: str = "", function: p.Definition = F) -> None:
        submissions = [p.Submission(next(self.numbers), function.key, C.key, b"", flags) for _ in range(tasks)]
        self.frontend._submit(SimpleNamespace(id=client), p.Submit([function], [], [], submissions, lender), [b""])
        self.turn()

    def finish(self, duration_ns: int = LONG, status: int = p.RETURNED) -> None:
        """Finish the first task of the last worker."""
        result = p.RunResult(next(iter(self.last.assigned)), status, b"", duration_ns)
        self.d.on_results(self.last.id, p.Done(0, [result]), [None], self.now)
        self.turn()


def one_at_a_time(rig: Rig) -> Callable[[], object]:
    rig.submit(A, len(rig.d.workers) - 1)
    return lambda: (rig.submit(A, 1), rig.finish())


def two_programs(rig: Rig) -> Callable[[], object]:
    rig.submit(A, 400)
    rig.submit(B, 400)
    return rig.finish


def prefetching(rig: Rig) -> Callable[[], object]:
    rig.d._durations.measure(F.key, False, [MS * 2 // 3])
    rig.submit(A, 600)
    assert len(rig.d.placement.prefetching) == len(rig.d.workers)
    return lambda: rig.finish(MS * 2 // 3)


def registered_loans(rig: Rig) -> Callable[[], object]:
    return lambda: (rig.submit(A, 1, p.LOANED | p.RESUBMITTED, rig.last.name), rig.finish())


def new_functions(rig: Rig) -> Callable[[], object]:
    """Each function earns a loan, which ends the one before."""
    rig.submit(B, len(rig.d.workers) - 1)
    rig.d.loans.IN_A_ROW = 1
    functions = (p.Definition(b"%d" % number, b"", "f") for number in count())
    return lambda: (rig.submit(A, 1, p.LOANABLE, function=next(functions)), rig.finish(1, p.ANSWERED))


def lines_run(step: Callable[[], object]) -> int:
    lines = count()

    def trace(*_: object) -> object:
        next(lines)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        for _ in range(40):
            step()
    finally:
        sys.settrace(previous)
    return next(lines)


@pytest.mark.parametrize("load", [one_at_a_time, two_programs, prefetching, registered_loans, new_functions])
def test_task_costs_about_the_same_with_128_workers_as_with_4(load, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WorkerIndex, "YIELD_NS", SECOND)
    few, many = (lines_run(load(Rig(monkeypatch, workers))) for workers in (4, 128))
    assert many <= 1.15 * few


def test_stopped_worker_is_found_before_it_gets_a_task(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, 4)
    rig.backend.peers[2].stopped = True
    rig.submit(A, 4)
    assert rig.d.placement.occupied == {1, 3, 4}


def test_worker_that_stops_with_a_task_is_found_while_others_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, 4)
    rig.submit(A, 5)
    rig.backend.peers[2].stopped = True
    for _ in range(50):
        rig.turn()
    assert [key for key, worker in rig.d.workers.items() if worker.silent] == [2]


def test_only_idle_workers_and_those_that_wake_up_are_pinged(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, 4)
    rig.submit(A, 2, p.NO_RERUN)
    rig.d.worker_silent(2, [], rig.now)
    rig.backend.peers[3].stopped = True
    rig.backend.send = MagicMock()
    rig.backend.tick(rig.now)
    assert [call.args[0] for call in rig.backend.send.call_args_list] == [2, 4]


def test_polls_reach_every_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, 40)
    rig.submit(A, 40)
    assert {key for _ in range(3) for key in rig.d.workers_to_poll()} == set(rig.d.workers)


def test_tick_tells_overtaken_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, 4)
    two_programs(rig)()
    shares = []
    rig.frontend.deliver = shares.append
    rig.frontend.tick = lambda now: None
    rig.now += 10 * SECOND
    rig.turn()
    assert [share.client for share in shares if share.output] == [A]
