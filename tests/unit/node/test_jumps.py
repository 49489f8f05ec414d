"""A leader that has heard of a loss serves only after the jump, unless an old or absent member delays that."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.node.shared_state import A, Leader
from zcluster.base import wire

JUMPED = 1 << 40


def leader_after_loss(version: int = wire.VERSION) -> Leader:
    leader = Leader(version)
    status = leader.core.status
    leader.core.status = lambda: msgspec.structs.replace(status(), term_started_committed=True)
    leader.replica.jumps.note_loss(leader.core.term - 1)
    return leader


def settle(leader: Leader) -> list:
    """Commit and confirm all that the leader asks for, and return the contents of its answers."""
    answers = leader.turn()
    for _ in range(5):
        leader.core.commit_all()
        leader.core.confirm()
        answers += leader.turn()
    return [content for *_, content in answers]


def read_revision(leader: Leader) -> None:
    leader.replica.client_message(A, wire.READ, 1, wire.encode([wire.LINEARIZABLE, 0, [[wire.OP_INDEX]]]), leader.now)


def test_read_waits_for_the_jump_without_spinning():
    leader = leader_after_loss()
    read_revision(leader)
    leader.turn()
    leader.core.confirm()
    assert leader.turn() == [] and leader.replica.next_deadline() > leader.now
    (((_, revision),),) = settle(leader)
    assert revision == JUMPED


def test_jump_that_a_change_of_leader_has_dropped_is_still_due_and_then_settled():
    leader = leader_after_loss()
    leader.turn()
    assert len(leader.core.log) == 1
    leader.core.log.clear()
    for _ in range(2):
        leader.core.term += 1
        settle(leader)
        leader.replica.jumps.note_loss(2)  # a late member has seen the same loss
        assert leader.machine.kv.changes.gaps == [(0, JUMPED)]


@pytest.mark.parametrize("member", ["old", "absent"])
def test_leader_serves_without_the_jump_until_every_member_knows_it(member):
    leader = leader_after_loss(wire.JUMPS_SINCE - 1)
    leader.replica.meet_peer(2, wire.VERSION, shares_clock=True)
    if member == "old":
        leader.replica.meet_peer(3, wire.JUMPS_SINCE - 1, shares_clock=True)
    for expected in (0, JUMPED):
        read_revision(leader)
        (((_, revision),),) = settle(leader)
        assert revision == expected
        leader.replica.meet_peer(3, wire.VERSION, shares_clock=True)
