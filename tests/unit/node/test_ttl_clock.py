"""Ttls make progress across changes of the leader, and never end early; leaders set the quota."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.node.shared_state import SECOND, A, Leader
from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.node.kv import leases
from zcluster.node.kv.leases import IDLE_AFTER, PAUSE, TICK
from zcluster.node.kv.ttl_clock import INTERVAL_MAX, INTERVAL_MIN

LEASE = 17
STEP = 10 * MS


def serve(leader: Leader, span: int, step: int = STEP) -> int:
    """Commit whatever is proposed. Returns: the number of entries."""
    until, before = leader.now + span, leader.core.commit_index
    while leader.now < until:
        leader.run_until(leader.now + step)
        leader.core.commit_all()
        leader.turn()
    return leader.core.commit_index - before


def successor(leader: Leader) -> Leader:
    """A leader in another process, with another clock, that has the same state."""
    restarted = Leader(version=4)
    restarted.machine.restore(leader.machine.capture().chunks())
    restarted.start()
    restarted.now = 10**6 * SECOND
    restarted.turn()
    return restarted


def read(leader: Leader, *op: Any) -> Any:
    leader.ask(wire.READ, wire.LINEARIZABLE, 0, [op])
    leader.turn()
    leader.core.confirm()
    [(_, _, _, [result])] = leader.turn()
    return result


def served_until_gone(leader: Leader, term_span: int) -> int:
    """The time in service after which the key "k" is gone, under leaders that each last `term_span`."""
    served = 0
    while read(leader, wire.OP_GET, "k") is not None:
        assert served < 60 * SECOND, "it never ends"
        serve(leader, STEP)
        served += STEP
        if served % term_span == 0:
            leader = successor(leader)
    return served


def test_key_ends_although_no_leader_lasts_for_its_ttl() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "k", b"v", 5_000])
    leader.turn()
    assert 5 * SECOND <= served_until_gone(leader, 2 * SECOND) <= 5 * SECOND + 3 * INTERVAL_MIN + TICK


def test_lease_of_a_dead_holder_ends_although_no_leader_lasts_for_its_ttl() -> None:
    leader = Leader(version=4)
    leader.turn()
    leader.apply([wire.OP_GRANT, LEASE, 5_000], [wire.OP_PUT_LEASE, "k", b"v", LEASE])
    leader.turn()
    assert 5 * SECOND <= served_until_gone(leader, 2 * SECOND) <= 10 * SECOND


def test_idle_lease_is_resumed_in_the_log_before_it_is_kept_alive() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_GRANT, LEASE, 10_000], [wire.OP_PUT_LEASE, "k", b"v", LEASE])
    leader = successor(leader)
    serve(leader, IDLE_AFTER + 4 * SECOND)
    kinds = []
    for _ in range(2):
        leader.ask(wire.KEEP_ALIVE, LEASE)
        leader.turn()
        leader.core.confirm()
        kinds += [kind for _, _, kind, _ in leader.turn()]
        leader.core.commit_all()
        leader.turn()
    assert kinds == [wire.BUSY, wire.RESULT]
    assert serve(leader, 3 * SECOND) == 0, "a held lease costs no write"
    assert read(successor(leader), wire.OP_TTL, "k") == 10_000


def test_lease_granted_by_this_leader_costs_no_write() -> None:
    leader = Leader(version=4)
    leader.turn()
    leader.apply([wire.OP_GRANT, LEASE, 10_000])
    assert serve(leader, 3 * SECOND) == 0


def test_key_put_between_ticks_is_not_dated_back() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "old", b"v", 3_600_000])
    serve(leader, 100 * SECOND, step=SECOND)
    while not leader.core.log:
        leader.run_until(leader.now + STEP)
    leader.run_until(leader.now + 5 * SECOND)  # the tick is slow to commit
    leader.apply([wire.OP_PUT_TTL, "k", b"v", 8_000])
    serve(leader, SECOND)
    assert 7_000 <= read(successor(leader), wire.OP_TTL, "k") < 8_000


def test_ttl_is_read_from_the_leaders_count_and_a_pause_does_not_restart_it() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "k", b"v", 60_000])
    leader.turn()
    leader.now += 12_345 * MS
    assert [read(leader, wire.OP_TTL, "k") for _ in range(2)] == [47_655] * 2


def test_replayed_log_gives_what_is_left() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "k", b"v", 60_000])
    leader.turn()
    leader.apply([wire.OP_TICK, 0, 250, 1], [wire.OP_TICK, 250, 50_250, 1])
    leader.turn()
    assert read(leader, wire.OP_TTL, "k") == 10_000
    serve(leader, 10 * SECOND + INTERVAL_MIN, step=TICK)
    assert read(leader, wire.OP_GET, "k") is None


def test_idle_cluster_writes_rarely() -> None:
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "k", b"v", wire.TTL_MS_MAX])
    serve(leader, 1_000 * SECOND, step=5 * SECOND)
    assert serve(leader, 20 * INTERVAL_MAX, step=5 * SECOND) in range(15, 21)


def test_long_deletion_takes_several_turns_and_no_checkpoint_falls_between() -> None:
    leader = Leader(version=4)
    leader.apply(*([wire.OP_PUT, f"{number}", b""] for number in range(12_000)))
    session = leader.machine.sessions.register(1)
    leader.replica.client_message(A, wire.WRITE, 9, wire.encode((session, 1, 1, [[wire.OP_DELETE_PREFIX, ""]])), 0)
    leader.turn()
    leader.core.commit_all()
    turns = 0
    while not (answers := leader.turn()):
        turns += 1
        assert leader.replica.next_deadline() == 0
        assert not leader.replica.capture_now(0)
    assert turns >= 2
    assert answers == [(A, 9, wire.RESULT, [12_000])]


def test_leases_are_kept_alive_during_a_long_deletion() -> None:
    leader = Leader(version=4)
    leader.turn()
    leader.apply([wire.OP_GRANT, LEASE, 1_000], *([wire.OP_PUT, f"{number}", b""] for number in range(12_000)))
    session = leader.machine.sessions.register(1)
    leader.replica.client_message(A, wire.WRITE, 9, wire.encode((session, 1, 1, [[wire.OP_DELETE_PREFIX, ""]])), 0)
    request = leader.ask(wire.KEEP_ALIVE, LEASE)
    leader.turn()
    leader.core.commit_all()
    leader.core.confirm()
    assert leader.turn() == [(A, request, wire.RESULT, [True])]
    assert len(leader.machine.kv) > 0


def test_a_new_leader_counts_many_keys_over_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Millions of keys in one turn would take longer than the election timeout, under every leader."""
    monkeypatch.setattr("zcluster.node.kv.leases.LOOKED_AT_MAX", 10)
    leader = Leader(version=4)
    leader.apply(*([wire.OP_PUT_TTL, f"k{number}", b"", 2_000] for number in range(95)))
    serve(leader, SECOND)
    leader = successor(leader)
    leases = leader.machine.kv.leases
    assert sum(leader.lease_clock.left_ms(leases, key, leader.now) is not None for key in leases.ttls) == 10
    leader.apply([wire.OP_PUT_TTL, "k0", b"again", 10_000])  # before its turn has come
    serve(leader, SECOND - TICK)
    assert len(leader.machine.kv) == 95
    serve(leader, 3 * SECOND)
    assert dict(leader.machine.kv.items()) == {"k0": b"again"}


def test_key_that_is_put_again_during_a_pause_does_not_end_by_its_earlier_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keys are counted again in slices, and this one is in the last."""
    monkeypatch.setattr(leases, "LOOKED_AT_MAX", 1)
    leader = Leader(version=4)
    leader.apply([wire.OP_PUT_TTL, "k", b"v", 1_000])
    serve(leader, 50 * STEP)
    leader.apply([wire.OP_PUT_TTL, "k", b"again", 30_000])
    leader.apply(*([wire.OP_PUT_TTL, f"other{number}", b"v", 60_000] for number in range(20)))
    leader.now += 5 * PAUSE
    for _ in range(5):
        leader.turn()
        assert leader.ended() == []
        leader.core.commit_all()
    assert read(leader, wire.OP_GET, "k") == b"again"
