"""In which order a pool's tasks leave while a share may return calls. The test plays connection and workers."""

import pickle
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest

from zcluster.multiprocessing._pool.shares import Dealer
from zcluster.tasks import protocol as p

PREPARED = SimpleNamespace(function=SimpleNamespace(key=b"f"), context=SimpleNamespace(wire=SimpleNamespace(key=b"c")))
HOUR_NS = 3600 * 10**9


class Bench:
    """Two lent workers, which have got the calls 1, 3, 5 and 2, 4, 6. Both shares are overdue, so the loans end."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr("zcluster.multiprocessing._pool.shares.RELAY_NS", HOUR_NS)
        self.link = mock.Mock(calls={}, alarms={}, put=self.put)
        self.link.sender.workers = 2
        loans = self.link.sender.loans
        loans.in_flight, loans.count_for, loans.has_carried = {}, lambda task: 2, lambda number: number in (-1, -2)
        self.dealer = Dealer(SimpleNamespace(link=self.link, is_stopped=False))
        self.routed = []
        for turn in range(1, 7):
            self.add(turn, HOUR_NS)
        self.dealer.advance()
        self.odd, self.even = self.dealer.shares
        loans.count_for = lambda task: 0

    def add(self, turn, hold_ns=0):
        call = mock.Mock(turn=turn, number=0, flags=0, prepared=PREPARED, payload=b"x", may_share=True)
        self.dealer.add(call, False, hold_ns)

    def put(self, task, gather):
        task.number = -len(self.link.calls) - 1 if task.flags & p.SHARE else task.turn
        self.link.calls[task.number] = task
        self.routed += [] if task.flags & p.SHARE else [task.turn]

    def cut(self, share, begun, records):
        share.settle(p.PARTIAL, bytes([begun]) + msgspec.msgpack.encode(records), None)
        self.dealer.advance()

    def end(self, task, outcomes=None):
        del self.link.calls[task.number]
        if outcomes is not None:
            task.settle(p.RETURNED, pickle.dumps((1, outcomes)), None)
        self.dealer.advance()


@pytest.fixture
def bench(monkeypatch):
    return Bench(monkeypatch)


def test_later_calls_leave_only_for_free_workers_while_an_unmarked_call_may_return(bench):
    bench.end(bench.even, [2, 4, 6])
    for turn in (7, 8):
        bench.add(turn)
    assert bench.routed == []
    bench.cut(bench.odd, 3, [None, 1, None, 3])
    assert bench.routed == [7]
    bench.end(bench.odd, [1, 3])
    assert bench.routed == [7, 5]


def test_later_calls_leave_at_once_if_the_last_call_of_a_cut_share_has_begun(bench):
    bench.end(bench.even, [2, 4, 6])
    for turn in (7, 8):
        bench.add(turn)
    bench.cut(bench.odd, 3, [None, 1, None, 3, None])
    assert bench.routed == [7, 8]


def test_returned_calls_leave_only_for_free_workers_while_a_later_call_runs(bench):
    bench.cut(bench.even, 3, [None, 2, None, 4, None])
    bench.cut(bench.odd, 1, [None])
    bench.add(7)
    bench.end(bench.odd, [1])
    assert bench.routed == [3]
    bench.end(bench.link.calls[3])
    assert bench.routed == [3, 5]
    bench.add(8)
    bench.end(bench.link.calls[5])
    assert bench.routed == [3, 5, 7, 8]
