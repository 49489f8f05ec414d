"""Both engines send checkpoints to lagging replicas, and repair replicas whose disks were damaged."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo
from zcluster.base.types import MS, Configuration, SnapshotMeta
from zcluster.consensus.api import CoreSettings, Heartbeat, HeartbeatReply, InstallSnapshot
from zcluster.consensus.log import ENTRY_OVERHEAD_BYTES

TIMEOUT = 600 * MS

NewSolo = type[Solo]
NewNetwork = Callable[..., Network]


def meta_of(index: int, epoch: int, voters: tuple[int, ...] = (1, 2, 3)) -> SnapshotMeta:
    return SnapshotMeta(index, epoch, Configuration(voters))


# -- checkpoints -------------------------------------------------------------------------------------------------------


def test_what_checkpoint_holds_is_not_handed_out_again(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(2), log=new_solo.log(1, 1, 2))
    term = solo.term(3)
    solo.step(2, InstallSnapshot(term, meta_of(3, term, (1, 2))))
    write = solo.writes[-1]
    assert (write.snapshot, write.entries) == (meta_of(3, term, (1, 2)), ())
    assert (solo.core.log.base_index, solo.core.log.last_index, solo.core.log.last_term) == (3, 3, term)
    assert solo.core.membership.current.voters == (1, 2)
    assert solo.acknowledged()[-1] == (2, 3)
    new = solo.log(3, first=4)
    solo.replicate(2, 3, new, commit=4)
    assert solo.committed == list(new)


def test_old_snapshot_cuts_nothing(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.replicate(2, 1, solo.log(1, 1, 1), commit=3)
    solo.step(2, InstallSnapshot(solo.term(1), meta_of(2, solo.term(1))))
    assert solo.core.log.last_index == 3
    assert all(write.snapshot is None for write in solo.writes)
    assert solo.acknowledged()[-1] == (2, 3)


def test_snapshot_is_acknowledged_once_persisted(new_solo: NewSolo) -> None:
    solo = new_solo(auto=False, term=new_solo.term(3))
    solo.step(2, InstallSnapshot(solo.term(3), meta_of(9, solo.term(2))))
    assert not solo.sent
    solo.persist()
    assert solo.acknowledged() == [(2, 9)]


def test_compaction_keeps_bounded_tail(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(retained_bytes_max=3 * (100 + ENTRY_OVERHEAD_BYTES)))
    solo.lead()
    for _ in range(9):
        solo.propose(b"x" * 100)
    solo.acknowledge(2)
    solo.core.compacted(meta_of(8, solo.core.term))
    assert (solo.core.log.first_index, solo.core.log.last_index) == (6, 10)


def without_a_tail(new_solo: NewSolo, proposals: int, compacted: int) -> Solo:
    """A leader that has forgotten everything up to `compacted`; replica 3 has begun a new life without anything."""
    solo = new_solo(settings=CoreSettings(retained_bytes_max=0))
    solo.lead()
    for _ in range(proposals):
        solo.propose()
    solo.acknowledge(2)
    solo.core.compacted(meta_of(compacted, solo.core.term))
    solo.take()
    solo.confirm(3, 1, incarnation=2)
    return solo


def test_follower_behind_log_gets_snapshot_then_entries(new_solo: NewSolo) -> None:
    solo = without_a_tail(new_solo, 4, 4)
    assert solo.sent_values() == [(3, 0)], "how far is it?"
    solo.lacks(3, 2, incarnation=2)
    assert solo.take() == [(3, InstallSnapshot(solo.core.term, meta_of(4, solo.core.term)))]
    solo.propose()
    assert not [m for to, m in solo.take() if to == 3]
    solo.core.snapshot_status(3, True, solo.now)
    solo.pump()
    assert not [m for to, m in solo.take() if to == 3]  # delivered, but not yet on its disk
    solo.acknowledge(3, 4, incarnation=2)
    (request,) = [m for to, m in solo.take() if to == 3]
    assert isinstance(request, solo.values)
    assert [e.index for e in request.entries] == [5, 6]


def test_heartbeat_resumes_entries_after_lost_snapshot_reply(new_solo: NewSolo) -> None:
    solo = without_a_tail(new_solo, 1, 2)
    solo.lacks(3, 1, incarnation=2)
    solo.propose()
    solo.core.snapshot_status(3, True, solo.now)
    solo.take()
    solo.wait(60 * MS)
    solo.confirm(3, 1, incarnation=2)
    assert [e.index for e in solo.last(solo.values, to=3).entries] == [3]


def test_failed_snapshot_is_tried_again_at_heartbeat_pace(new_solo: NewSolo) -> None:
    solo = without_a_tail(new_solo, 1, 2)
    solo.lacks(3, 1, incarnation=2)
    assert solo.said(InstallSnapshot) == 1
    solo.core.snapshot_status(3, False, solo.now)
    solo.confirm(3, 1, incarnation=2)
    assert solo.said(InstallSnapshot) == 1
    solo.wait(60 * MS)
    solo.confirm(3, 1, incarnation=2)
    assert solo.said(InstallSnapshot) == 2


@pytest.mark.parametrize("retained", [0, 1 << 20])
def test_slow_follower_catches_up_after_compaction(new_network: NewNetwork, retained: int) -> None:
    network = new_network(3, seed=6, settings=CoreSettings(retained_bytes_max=retained))
    leader = network.elect()
    slow = next(i for i in network.nodes if i != leader)
    network.crash(slow)
    for _ in range(20):
        network.commit()
    network.compact(leader)
    network.commit()
    network.start(slow)
    network.settle()
    assert (network.nodes[slow].disk.snapshot is not None) == (retained == 0)


# -- repair ------------------------------------------------------------------------------------------------------------


def test_damaged_replica_does_not_count_until_repaired(
    new_solo: NewSolo,
) -> None:
    solo = new_solo()
    solo.lead()
    index = solo.propose()
    solo.acknowledge(2, 1, repair=True, incarnation=2)
    solo.acknowledge(2, index, repair=True, incarnation=2)
    assert solo.core.commit_index == 1
    solo.wait(60 * MS)
    assert solo.last(Heartbeat, to=2).repaired and not solo.last(Heartbeat, to=3).repaired
    assert solo.last(Heartbeat, to=2).incarnation == 2
    solo.acknowledge(2, index, incarnation=2)
    assert solo.core.commit_index == index


def test_repair_target_is_leaders_log_at_first_reply(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    for _ in range(4):
        solo.propose()
    solo.confirm(2, 1, repair=True, incarnation=2)
    solo.acknowledge(2, 3, repair=True, incarnation=2)
    solo.wait(60 * MS)
    assert not solo.last(Heartbeat, to=2).repaired


def test_replica_leaves_repair_only_for_its_own_life(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(1), repair=True)
    solo.follow(2, repaired=True, incarnation_meant=7)
    assert solo.core.repair
    solo.follow(2, solo.term(0), repaired=True, incarnation_meant=1)
    assert solo.core.repair
    with solo.one_turn() as readys:
        solo.follow(2, round_=2, repaired=True, incarnation_meant=1)
    (ready,) = readys
    assert ready.repaired and ready.write is not None and ready.write.repair is False
    assert solo.last(HeartbeatReply) == HeartbeatReply(solo.term(1), 2, False)


def test_damaged_replica_is_repaired_by_its_peers(new_network: NewNetwork) -> None:
    network = new_network(3, seed=8)
    leader = network.elect()
    other = next(i for i in network.nodes if i != leader)
    for _ in range(5):
        network.commit()
    network.settle()
    network.crash(other)
    network.nodes[other].disk.damage(1)
    network.start(other)
    assert network.core(other).repair
    network.run(TIMEOUT)
    assert not network.core(other).repair
    assert not network.nodes[other].disk.repair
    assert network.core(other).log.last_index == network.core(leader).log.last_index
