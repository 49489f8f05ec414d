"""A replica handles the behaviour that Paxos allows and Raft does not."""

from __future__ import annotations

import pytest

from tests.unit.node.membership import ask, commit, config_entry, confirm, in_force
from tests.unit.node.scripted import A, B, effects, make, refusal, result
from zcluster.base import wire
from zcluster.base.types import Configuration, SnapshotMeta
from zcluster.consensus.api import ADD_LEARNER
from zcluster.node.snapshots import CheckpointPolicy


@pytest.mark.shows(mistake="Paxos: a frame that is chosen twice, under two ballots")
def test_value_reproposed_by_another_is_answered() -> None:
    """It is the very entry, chosen under another ballot: to call it lost would be a lie, and end in a second one."""
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 1, b"mine", 0)
    effects(replica, wall_ms=100)
    core.is_leader, core.leader, core.term = False, 2, 4
    core.commit(b"mine", term=4, time_ms=100)
    assert effects(replica)["replies"] == [result(A, 1, b"MINE")]


def test_other_value_in_slot_redirects() -> None:
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 1, b"mine", 0)
    effects(replica, wall_ms=100)
    core.is_leader, core.leader, core.term = False, 2, 4
    core.commit(b"mine", term=4, time_ms=101)  # the same frame, sent again to another: another entry
    assert effects(replica)["replies"] == [refusal(A, 1, 2, 4)]


def test_change_reproposed_by_another_is_answered() -> None:
    """To send its client on would be harmless, for a change may be asked for twice; but it is not what happened."""
    replica, core, _ = make()
    ask(replica, ADD_LEARNER, 4)
    confirm(replica, core)
    core.is_leader, core.leader, core.term = False, 2, 4
    commit(core, config_entry(1, 4, (1, 2, 3), (4,)))
    assert effects(replica)["replies"] == [result(A, 1, in_force(1, (1, 2, 3), (4,)))]


def test_checkpoint_waits_for_members() -> None:
    """A checkpoint must name the members at its index, and a joining replica does not know them at first."""
    limits = CheckpointPolicy(checkpoint_bytes=1, checkpoint_interval=1000)
    replica, core, _ = make(limits, applied=SnapshotMeta(0, 0, Configuration()))
    core.is_leader = False
    core.commit(b"one", term=4)
    assert "capture" not in effects(replica, now=2000)
    commit(core, config_entry(2, 4, (1, 2, 3), (4,)))
    meta, _ = effects(replica, now=4000)["capture"]
    assert (meta.index, meta.configuration) == (2, Configuration((1, 2, 3), (4,), 2))


def test_older_frames_at_index_do_not_confirm_change() -> None:
    """Cut off, led again, proposed a change at the same index; in the end the frames are what is committed there."""
    replica, core, _ = make()
    replica.client_message(A, wire.WRITE, 1, b"mine", 0)
    effects(replica, wall_ms=100)
    core.last_index, core.term = 0, 5
    effects(replica)
    ask(replica, ADD_LEARNER, 4, client=B, request=2)
    confirm(replica, core)
    core.is_leader, core.leader, core.term = False, 2, 6
    core.commit(b"mine", term=3, time_ms=100)
    assert effects(replica)["replies"] == [refusal(B, 2, 2, 6)]
