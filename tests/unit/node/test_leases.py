"""No lease expires earlier than its client expects, and every lease eventually expires, despite faults."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.unit.node.shared_state import SECOND, A, Leader, ended_by
from zcluster.base import wire
from zcluster.base.types import MS, NEVER
from zcluster.errors import Busy
from zcluster.machines.kv.leases import Leases
from zcluster.node.kv.leases import ENDED_MAX, PAUSE, SPARE, TICK, LeaseClock

LEASE = 17


def leader_with_lease(ttl_ms: int = 10_000) -> Leader:
    leader = Leader()
    leader.apply([wire.OP_GRANT, LEASE, ttl_ms], [wire.OP_PUT_LEASE, "k", b"v", LEASE])
    leader.turn()
    return leader


def keep_alive(leader: Leader, *leases: int) -> list[Any]:
    """Returns: kind and content of the answer, if there is one."""
    leader.ask(wire.KEEP_ALIVE, *leases)
    leader.turn()
    leader.core.confirm()
    return [answer[2:] for answer in leader.turn()]


# -- the end of a lease ------------------------------------------------------------------------------------------------
def test_lease_ends_by_one_entry_after_its_ttl() -> None:
    leader = leader_with_lease()
    leader.run_until(10 * SECOND - 1)
    assert leader.core.log == []
    leader.run_until(10 * SECOND + TICK)
    assert leader.ended() == [LEASE]
    leader.run_until(30 * SECOND)
    assert leader.ended() == [LEASE], "proposed once, while it is under way"
    leader.core.commit_all()
    leader.turn()
    assert not leader.machine.kv.leases.ttls
    assert leader.machine.kv.apply([[wire.OP_GET, "k"]]) == [None]
    assert leader.lease_clock.due == NEVER


def test_key_with_ttl_ends_unless_put_again() -> None:
    leader = Leader()
    leader.apply([wire.OP_PUT_TTL, "a", b"1", 1000], [wire.OP_PUT_TTL, "b", b"1", 1000])
    leader.turn()
    leader.run_until(SECOND // 2)
    leader.apply([wire.OP_PUT_TTL, "b", b"2", 1000])
    leader.turn()
    leader.run_until(SECOND + TICK)
    assert leader.ended() == ["a"]
    leader.core.commit_all()
    leader.run_until(3 * SECOND // 2 - 1)
    assert leader.ended() == []
    leader.run_until(3 * SECOND // 2 + TICK)
    assert leader.ended() == ["b"]
    leader.apply([wire.OP_PUT_TTL, "b", b"3", 1000])  # while its end is under way
    leader.core.commit_all()
    leader.run_until(2 * SECOND)
    assert leader.apply([wire.OP_GET, "b"]) == [b"3"]
    leader.run_until(3 * SECOND)
    assert leader.ended() == ["b"]


def test_held_lease_costs_no_write_and_few_turns() -> None:
    leader = leader_with_lease()
    turns = 0
    for second in range(3, 600, 3):
        turns += leader.run_until(second * SECOND)
        assert keep_alive(leader, LEASE) == [(wire.RESULT, [True])]
    assert leader.core.log == []
    assert turns <= 600 / (10 - 3) + 1, "once between the first and the last moment at which it might be over"


@pytest.mark.shows(mistake="Paxos: a lease ends after another leader has kept it alive")
def test_expiry_waits_for_quiet_log_and_writes_wait_for_it() -> None:
    """`tests/scripts/paxos/expiry_behind_an_undecided_slot.txt` says why."""
    leader = leader_with_lease()
    leader.replica.client_message(A, wire.WRITE, 1, b"first", leader.now)
    leader.run_until(10 * SECOND + TICK)
    leader.replica.client_message(A, wire.WRITE, 2, b"second", leader.now)
    leader.turn()
    assert [wire.decode_payload(data).frames for data in leader.core.log] == [[b"first"]]
    assert leader.replica.next_deadline() > leader.now, "the loop sleeps until the commit"
    leader.core.commit_all()
    leader.turn()
    expiry, write = leader.core.log
    assert (ended_by(expiry), wire.decode_payload(write).frames) == ([LEASE], [b"second"])


def test_refused_expiry_is_tried_again() -> None:
    leader = leader_with_lease()
    leader.core.refuse = Busy("leadership is being transferred")
    leader.run_until(11 * SECOND)
    leader.core.refuse = None
    leader.run_until(11 * SECOND + 2 * TICK)
    assert leader.ended() == [LEASE]


def test_deleted_keys_are_forgotten_and_the_others_still_end_on_time() -> None:
    leader = leader_with_lease(20_000)
    gone = [f"gone{number}" for number in range(SPARE + 10)]
    leader.apply(*([wire.OP_PUT_TTL, key, b"v", 3_600_000] for key in gone))
    leader.turn()
    leader.apply(*([wire.OP_DELETE, key] for key in gone), *([wire.OP_PUT_TTL, key, b"v", 5_000] for key in "ab"))
    leader.turn()
    assert sum(map(len, leader.lease_clock._lists.values())) == len(leader.lease_clock._ends) == 3
    for end, ended in ((5 * SECOND, {"a", "b"}), (20 * SECOND, {LEASE})):
        leader.run_until(end - 1)
        assert leader.ended() == []
        leader.run_until(end + TICK)
        assert set(leader.ended()) == ended
        leader.core.commit_all()
        leader.turn()


def test_many_leases_end_in_several_entries() -> None:
    leader = Leader()
    leader.apply(*([wire.OP_GRANT, lease, 1000] for lease in range(1, 2 * ENDED_MAX + 2)))
    leader.turn()
    leader.run_until(SECOND + TICK)
    counts = []
    while ended := leader.ended():
        counts.append(len(ended))
        leader.core.commit_all()
        leader.turn()
    assert counts == [ENDED_MAX, ENDED_MAX, 1]
    assert not leader.machine.kv.leases.ttls


# -- keeping it alive --------------------------------------------------------------------------------------------------
def test_keep_alive_gives_fresh_ttl_from_answer_on() -> None:
    leader = leader_with_lease()
    leader.run_until(5 * SECOND)
    leader.ask(wire.KEEP_ALIVE, LEASE, 99)
    assert leader.turn() == [], "only once a majority has confirmed who leads"
    leader.run_until(6 * SECOND)
    leader.core.confirm()
    assert leader.turn() == [(A, 1, wire.RESULT, [True, False])]
    leader.run_until(16 * SECOND - 1)
    assert leader.ended() == []
    leader.run_until(16 * SECOND + TICK)
    assert leader.ended() == [LEASE]


def test_lease_does_not_end_while_its_keep_alive_waits() -> None:
    leader = leader_with_lease()
    leader.run_until(10 * SECOND - 1)
    leader.ask(wire.KEEP_ALIVE, LEASE)
    leader.run_until(11 * SECOND)
    assert leader.ended() == []


def test_keep_alive_is_busy_while_lease_is_being_ended() -> None:
    leader = leader_with_lease()
    leader.run_until(11 * SECOND)
    [(kind, _)] = keep_alive(leader, 99, LEASE)
    assert kind == wire.BUSY
    leader.core.commit_all()
    assert keep_alive(leader, LEASE) == [(wire.RESULT, [False])]


@pytest.mark.parametrize("kind", [wire.KEEP_ALIVE, wire.WATCH])
def test_older_cluster_version_knows_neither_leases_nor_watches(kind: int) -> None:
    """Judged once everything committed is applied: a new leader may not have come to the entry that begins it."""
    leader = Leader(version=2)
    leader.ask(kind, *([LEASE] if kind == wire.KEEP_ALIVE else [1, "", 0]))
    assert leader.turn() == []
    leader.core.confirm()
    [(_, _, kind, (code, _))] = leader.turn()
    assert (kind, code) == (wire.FAILED, wire.E_BAD_REQUEST)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (wire.KEEP_ALIVE, ["a"]),
        (wire.KEEP_ALIVE, [1] * (wire.OPS_MAX + 1)),
        (wire.WATCH, [1, "a"]),
        (wire.WATCH, [1, "a", -1]),
    ],
)
def test_invalid_request_is_refused(kind: int, body: list[Any]) -> None:
    leader = Leader()
    leader.ask(kind, *body)
    [(_, _, kind, (code, _))] = leader.turn()
    assert (kind, code) == (wire.FAILED, wire.E_BAD_ARGUMENTS)


# -- leaders and pauses ------------------------------------------------------------------------------------------------
@pytest.mark.shows(mistake="a lease of the store expires by a local clock")
def test_only_leader_counts_and_begins_with_fresh_ttls() -> None:
    leader = leader_with_lease()
    leader.core.is_leader, leader.core.leader, leader.core.term = False, 2, 4
    leader.run_until(20 * SECOND)
    leader.ask(wire.KEEP_ALIVE, LEASE)
    assert [kind for _, _, kind, _ in leader.turn()] == [wire.NOT_LEADER]
    leader.core.is_leader, leader.core.leader, leader.core.term = True, 1, 5
    leader.turn()
    leader.run_until(30 * SECOND - 1)
    assert leader.ended() == []
    leader.run_until(30 * SECOND + TICK)
    assert leader.ended() == [LEASE]


def test_expiry_lost_with_its_leader_is_counted_anew() -> None:
    leader = leader_with_lease()
    leader.run_until(11 * SECOND)
    assert leader.ended() == [LEASE]
    leader.core.log.clear()  # cut off by another leader, before this one led again
    leader.core.last_index = 0
    leader.core.term = 9
    leader.turn()
    assert keep_alive(leader, LEASE) == [(wire.RESULT, [True])]
    leader.run_until(22 * SECOND)
    assert leader.ended() == [LEASE]


def test_leader_that_did_not_run_gives_fresh_ttls() -> None:
    leader = leader_with_lease()
    leader.now = 10 * SECOND + PAUSE + TICK
    leader.turn()
    begun = leader.now
    leader.run_until(begun + 10 * SECOND - 1)
    assert leader.ended() == []
    leader.run_until(begun + 10 * SECOND + TICK)
    assert leader.ended() == [LEASE]


def test_pause_does_not_revive_what_is_being_ended() -> None:
    leader = leader_with_lease()
    leader.run_until(11 * SECOND)
    leader.now += 3600 * SECOND
    [(kind, _)] = keep_alive(leader, LEASE)
    assert kind == wire.BUSY


# -- against a model ---------------------------------------------------------------------------------------------------
LEASES = [1, 2, 3, "a", "b"]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("grant"), st.sampled_from(LEASES), st.sampled_from([100, 450, 3_000])),
        st.tuples(st.just("revoke"), st.sampled_from(LEASES), st.just(0)),
        st.tuples(st.just("keep"), st.sampled_from(LEASES[:3]), st.just(0)),
        st.tuples(st.just("sleep"), st.just(0), st.sampled_from([10, 90, 730])),
    ),
    max_size=60,
)


@settings(deadline=None)
@given(STEPS)
@example([("grant", 1, 100), ("sleep", 0, 100), ("keep", 1, 0)])
def test_clock_ends_each_lease_at_its_time(steps: list[tuple[str, Any, int]]) -> None:
    """Never before, and at most two ticks later, however leases are granted, put again, revoked and kept alive."""
    leases, clock, ends, now, revision = Leases(), LeaseClock(), dict[Any, int](), 0, 0
    for step, lease, number in [*steps, ("sleep", 0, 5_000)]:
        if step == "grant" and isinstance(lease, str):
            revision += 1
            leases.release(lease)
            leases.limit(lease, number, revision)
            ends[lease] = now + number * MS
        elif step == "grant" and lease not in leases.ttls:
            leases.grant(lease, number)
            ends[lease] = now + number * MS
        elif step == "revoke" and lease in leases.ttls:
            _end(leases, lease)
            del ends[lease]
        elif step == "keep":
            clock.update(leases, 1, 0, now)  # as a replica does when it has applied an end
            assert clock.keep(leases, [lease], now) == [lease in ends]
            if lease in ends:
                ends[lease] = now + leases.ttls[lease][0] * MS
        clock.expect(now)
        for _ in range(number // 10 if step == "sleep" else 1):
            now += 10 * MS if step == "sleep" else 0
            clock.update(leases, 1, 0, now)
            clock.expect(now)
            for lease, _ in _ended(clock, leases, now):
                assert ends.pop(lease) <= now
                _end(leases, lease)
            assert all(now < end + 2 * TICK for end in ends.values())


def _ended(clock: LeaseClock, leases: Leases, now: int) -> list[tuple[Any, int]]:
    frame = clock.end(leases, now) if clock.over else None
    if frame is None:
        return []
    clock.proposed(0)
    return [(lease, revision) for _, lease, revision in wire.decode_frame(frame).ops]


def _end(leases: Leases, lease: Any) -> None:
    leases.release(lease) if isinstance(lease, str) else leases.end(lease)
