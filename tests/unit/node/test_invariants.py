"""Each check of the replica's invariants accepts a busy replica, and notices one wrong value in it."""

from __future__ import annotations

import pytest

from tests.unit.node.scripted import META0, A, effects, make
from tests.unit.node.shared_state import Leader
from zcluster.base import wire
from zcluster.machines.host import ClusterMachine
from zcluster.node.invariants import check_invariants
from zcluster.node.replica import Replica
from zcluster.node.requests import Backlog
from zcluster.sim.run import Case, run_case


def busy_replica() -> Replica:
    """A leader that has applied entry 1, and has a proposal, a waiting frame, and a read in each of the four queues."""
    replica, core, machine = make()

    def read(request, consistency, *ops):
        replica.client_message(A, wire.READ, request, wire.encode([consistency, 0, ops]), 0)

    for request in (1, 2):
        replica.client_message(A, wire.WRITE, request, b"frame", 0)
        effects(replica)
    core.commit(b"frame")
    read(3, wire.LINEARIZABLE)
    effects(replica)
    read(4, wire.LINEARIZABLE)
    machine.busy = True
    read(5, wire.EVENTUAL, "long")
    replica._reads.arrive_at(2, ((A, 6), []))
    replica.client_message(A, wire.WRITE, 7, b"frame", 0)
    return replica


def freeze_twice(replica: Replica) -> None:
    replica.digests.marked(1, free=True)
    replica.checkpoints.begin(META0)


MISTAKES = {
    "arrived read": (lambda r: r._reads._arrived[wire.LINEARIZABLE].clear(), "4 reads are counted, but 3"),
    "read at a barrier": (lambda r: r._reads._barriers.clear(), "4 reads are counted, but 3"),
    "read at an index": (lambda r: r._reads._indexed.clear(), "4 reads are counted, but 3"),
    "deferred read": (lambda r: r._reads.deferred.clear(), "4 reads are counted, but 3"),
    "waiter": (lambda r: r._backlog._waiting.clear(), "0 waiters for 1 frames"),
    "bytes": (lambda r: setattr(r._backlog, "_bytes", 4), "counts 4 bytes, but holds 5"),
    "proposal": (lambda r: r._proposals.add_frames(1, 3, b"", []), "a proposal waits for entry 1"),
    "checkpoint": (lambda r: setattr(r.checkpoints, "index", 2), "the checkpoint at 2 is ahead"),
    "commit": (lambda r: setattr(r.core, "commit_index", 0), "ahead of the commit index 0"),
    "frozen states": (freeze_twice, "run together"),
}


@pytest.mark.parametrize(("mistake", "complaint"), MISTAKES.values(), ids=MISTAKES)
def test_a_wrong_value_is_noticed(mistake, complaint) -> None:
    replica = busy_replica()
    check_invariants(replica)
    mistake(replica)
    with pytest.raises(AssertionError, match=complaint):
        check_invariants(replica)


def test_a_duty_of_a_replaced_machine_is_noticed() -> None:
    replica = Leader().replica
    check_invariants(replica)
    replica.applied.machine = ClusterMachine(64, 1 << 20, 100)
    with pytest.raises(AssertionError, match="another machine's service"):
        check_invariants(replica)


def test_the_simulator_notices_a_miscounted_backlog(monkeypatch) -> None:
    add = Backlog.add

    def add_and_miscount(backlog, waiter, frame):
        backlog._bytes += 1
        return add(backlog, waiter, frame)

    monkeypatch.setattr(Backlog, "add", add_and_miscount)
    assert "the backlog counts" in run_case(Case(seed=1)).detail
