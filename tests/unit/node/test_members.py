"""Membership requests to a replica: answered once the change has committed, and harmless when repeated."""

from __future__ import annotations

import pytest

from tests.unit.node.membership import ask, commit, config_entry, confirm, in_force
from tests.unit.node.scripted import META0, A, B, effects, make, refusal, result
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Configuration, Entry
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, Ready
from zcluster.errors import Busy, InvalidInput
from zcluster.node.requests import SHOW, decode_configuration


def test_change_is_answered_once_committed() -> None:
    replica, core, _ = make()
    ask(replica, ADD_LEARNER, 4, request=7)
    assert confirm(replica, core) == {}
    assert core.told == [("barrier", 1, False), (ADD_LEARNER, 4)]
    commit(core, config_entry(1, 3, (1, 2, 3), (4,)))
    assert effects(replica) == {"replies": [result(A, 7, in_force(1, (1, 2, 3), (4,)))]}
    assert decode_configuration(in_force(1, (1, 2, 3), (4,))) == Configuration((1, 2, 3), (4,), 1)


@pytest.mark.parametrize(("action", "who"), [(ADD_LEARNER, 2), (PROMOTE, 2), (REMOVE, 4), (SHOW, 0)])
def test_change_already_made_succeeds(action: str, who: int) -> None:
    replica, core, _ = make()
    ask(replica, action, who)
    assert confirm(replica, core) == {"replies": [result(A, 1, in_force(0, (1, 2, 3)))]}
    assert core.told == [("barrier", 1, False)]


def test_deposed_leader_confirms_no_change() -> None:
    """Replica 4 may have become a voter since: whoever believed that it is none would remove its data."""
    replica, core, _ = make()
    ask(replica, REMOVE, 4)
    assert effects(replica) == {}
    core.readys.append(Ready(seq=0, reads_failed=[1]))
    assert effects(replica) == {"replies": [refusal(A, 1, 1, 3)]}


def test_follower_redirects_membership_request() -> None:
    replica, core, _ = make()
    core.is_leader, core.leader = False, 2
    ask(replica, ADD_LEARNER, 4)
    assert effects(replica)["replies"] == [refusal(A, 1, 2, 3)]
    core.is_leader = True
    ask(replica, ADD_LEARNER, 4)
    effects(replica)
    core.is_leader = False
    core.readys.append(Ready(seq=0, reads=[(1, 0)]))
    assert effects(replica)["replies"] == [refusal(A, 1, 2, 3)], "leadership was lost behind the barrier"


def test_premature_change_gets_busy_with_reason() -> None:
    replica, core, _ = make()
    core.refuse = Busy("replica 4 is 312 entries behind; retry", code="behind", replicas=[4], entries=312)
    ask(replica, PROMOTE, 4)
    [(client, head, body)] = confirm(replica, core)["replies"]
    assert (client, head) == (A, wire.pack_head(wire.BUSY, 1))
    assert wire.decode(body) == ["replica 4 is 312 entries behind", "behind", ["replica 4"], {"entries": 312}]


def test_outdated_membership_request_changes_nothing() -> None:
    """Replica 4 was added and removed since; the request to add it is a copy that comes late."""
    replica, core, _ = make()
    commit(core, config_entry(1, 3, (1, 2, 3), (4,)))
    commit(core, config_entry(2, 3, (1, 2, 3)))
    effects(replica)
    ask(replica, ADD_LEARNER, 4, at=0)
    [(_, head, body)] = confirm(replica, core)["replies"]
    assert head == wire.pack_head(wire.BUSY, 1)
    assert wire.decode(body)[1] == "outdated"
    assert core.told == [("barrier", 1, False)]
    ask(replica, ADD_LEARNER, 5, at=2)
    confirm(replica, core, token=2)
    assert core.told[-1] == (ADD_LEARNER, 5)


def test_invalid_change_fails() -> None:
    replica, core, _ = make()
    core.refuse = InvalidInput("replica 4 is not a learner; add it as one first")
    ask(replica, PROMOTE, 4)
    [(_, head, body)] = confirm(replica, core)["replies"]
    assert head == wire.pack_head(wire.FAILED, 1)
    assert wire.decode(body) == [wire.E_BAD_REQUEST, "replica 4 is not a learner; add it as one first"]


@pytest.mark.parametrize(
    "body",
    [b"", b"\xc1", wire.encode([]), wire.encode(["vanish", 2]), wire.encode([REMOVE, "2"]), wire.encode([REMOVE])],
)
def test_garbage_gets_a_clear_refusal(body: bytes) -> None:
    replica, core, _ = make()
    replica.client_message(A, wire.MEMBERSHIP, 1, body, 0)
    [(_, head, _)] = effects(replica)["replies"]
    assert head == wire.pack_head(wire.FAILED, 1)
    assert core.told == []


@pytest.mark.parametrize(
    "other",
    [config_entry(1, 4, (1, 2)), Entry(1, 4, KIND_NOOP, b""), Entry(1, 4, KIND_FRAMES, wire.encode_payload(0, 1, []))],
)
def test_change_overwritten_by_new_leader_is_redirected(other: Entry) -> None:
    replica, core, _ = make()
    ask(replica, ADD_LEARNER, 4)
    confirm(replica, core)
    core.is_leader, core.leader, core.term = False, 2, 4
    commit(core, other)
    assert effects(replica)["replies"] == [refusal(A, 1, 2, 4)]


def test_removed_leader_hands_over_first() -> None:
    replica, core, _ = make()
    ask(replica, REMOVE, 1)
    [(_, head, body)] = confirm(replica, core)["replies"]
    assert head == wire.pack_head(wire.BUSY, 1)
    assert wire.decode(body)[1:] == ["leads", ["replica 1"], {}]
    assert core.told == [("barrier", 1, False), ("transfer", 0)]


def test_removed_leader_waits_for_successor() -> None:
    replica, core, _ = make()
    core.refuse = InvalidInput("leadership cannot go to replica 0: it must be another voter")
    ask(replica, REMOVE, 1)
    [(_, head, body)] = confirm(replica, core)["replies"]
    assert head == wire.pack_head(wire.BUSY, 1)
    assert wire.decode(body)[1] == "no_other_leader"


def test_only_voter_does_not_hand_over() -> None:
    replica, core, _ = make()
    commit(core, config_entry(1, 3, (1,)))
    core.last_index = 1
    effects(replica)
    core.refuse = InvalidInput("replica 1 is the last voter")
    ask(replica, REMOVE, 1)
    [(_, head, body)] = confirm(replica, core)["replies"]
    assert head == wire.pack_head(wire.FAILED, 1)
    assert "last voter" in wire.decode(body)[1]


def test_same_change_asked_twice_answers_both() -> None:
    replica, core, _ = make()
    ask(replica, REMOVE, 3)
    confirm(replica, core)
    ask(replica, REMOVE, 3, client=B)
    core.refuse = Busy("another membership change is not committed yet; retry")
    [(client, head, _)] = confirm(replica, core, token=2)["replies"]
    assert (client, head) == (B, wire.pack_head(wire.BUSY, 1))
    commit(core, config_entry(1, 3, (1, 2)))
    assert effects(replica)["replies"] == [result(A, 1, in_force(1, (1, 2)))]
    ask(replica, REMOVE, 3, client=B, request=2)
    assert confirm(replica, core, token=3)["replies"] == [result(B, 2, in_force(1, (1, 2)))]


def test_initial_configuration_is_the_checkpoints() -> None:
    replica, core, _ = make()
    ask(replica, SHOW, 0)
    assert confirm(replica, core)["replies"] == [result(A, 1, in_force(0, META0.configuration.voters))]
