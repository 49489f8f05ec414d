"""Both engines follow the same rules to acknowledge, commit and deliver entries, and bound the entries in flight."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo
from zcluster.base.types import MS
from zcluster.consensus.api import CoreSettings, HeartbeatReply
from zcluster.errors import Busy, NotLeader

TIMEOUT = 600 * MS

NewSolo = type[Solo]
NewNetwork = Callable[..., Network]


# -- the follower ------------------------------------------------------------------------------------------------------


@pytest.mark.shows(mistake="acknowledging before the sync")
def test_acknowledgement_waits_for_disk_and_one_serves_turn(new_solo: NewSolo) -> None:
    solo = new_solo(auto=False)
    first, second, third, fourth = solo.log(1, 1, 1, 1)
    solo.replicate(2, 1, [first])
    solo.replicate(2, 1, [second])
    assert not solo.sent
    assert [(write.seq, write.truncate_after, write.entries) for write in solo.writes] == [
        (1, None, (first,)),
        (2, None, (second,)),
    ]
    assert solo.writes[0].hard_state is not None and solo.writes[0].hard_state.term == solo.term(1)
    assert solo.writes[1].hard_state is None
    solo.persist(1)
    assert solo.acknowledged() == [(2, 1)]
    solo.persist(2)
    assert solo.acknowledged() == [(2, 2)]
    with solo.one_turn():
        solo.replicate(2, 1, [third])
        solo.replicate(2, 1, [fourth])
    solo.persist()
    assert solo.acknowledged() == [(2, 4)]


def test_late_or_duplicate_messages_undo_nothing(new_solo: NewSolo) -> None:
    solo = new_solo()
    log = solo.log(1, 1, 1, 1)
    solo.replicate(2, 1, log)
    solo.replicate(2, 1, log[:2])
    assert solo.core.log.last_index == 4
    assert len(solo.writes) == 1 and solo.writes[-1].truncate_after is None
    solo.replicate(2, 1, log, commit=4)
    assert solo.committed == list(log)


def test_committed_entries_are_handed_out_once_and_in_order(new_solo: NewSolo) -> None:
    solo = new_solo()
    log = solo.log(1, 1, 1)
    solo.replicate(2, 1, log, commit=2)
    solo.replicate(2, 1, log, commit=3)
    assert solo.committed == list(log)


def test_committed_entries_come_in_bounded_readys(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(batch_bytes_max=50))
    new = solo.log(*[1] * 7, data=b"x" * 100)
    with solo.one_turn() as readys:
        solo.replicate(2, 1, new, commit=7)
    assert [len(ready.committed) for ready in readys] == [1] * 7
    assert solo.committed == list(new)


def test_committed_entry_is_never_replaced_whatever_is_sent(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.replicate(2, 1, solo.log(1, 1), commit=2)
    solo.replicate(2, 2, solo.log(2, 2, data=b"other"))
    assert solo.terms() == [solo.term(1)] * 2
    assert [entry.data for entry in solo.committed] == [b"x", b"x"]


def test_stalled_disk_does_not_stop_heartbeat_replies(new_solo: NewSolo) -> None:
    solo = new_solo(auto=False)
    solo.follow(2)
    assert not solo.said(HeartbeatReply), "the term is not on disk"
    solo.persist()
    solo.replicate(2, 1, solo.log(1))
    solo.take()
    solo.follow(2, round_=7)
    assert solo.take() == [(2, HeartbeatReply(solo.term(1), 7))]


# -- the leader --------------------------------------------------------------------------------------------------------


def test_own_copy_counts_only_when_durable(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.auto = False
    index = solo.propose()
    solo.acknowledge(2)
    assert solo.core.commit_index == index - 1
    solo.persist()
    assert solo.core.commit_index == index


@pytest.mark.shows(mistake="the leader counts its own entry before it is durable")
def test_leader_with_stalled_disk_needs_three_other_copies(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1, 2, 3, 4, 5))
    solo.lead()
    solo.auto = False
    index = solo.propose()
    solo.acknowledge(2)
    solo.acknowledge(3)
    assert solo.core.commit_index == index - 1
    solo.acknowledge(4)
    assert solo.core.commit_index == index


def test_one_node_cluster_commits_only_what_is_on_its_disk(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1,), bootstrap=True)
    solo.wait(0)
    solo.auto = False
    index = solo.propose()
    assert solo.core.commit_index == index - 1
    solo.persist()
    assert solo.core.commit_index == index


def test_reply_of_older_term_does_not_move_match_index(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    index, before = solo.propose(), solo.core.term
    solo.follow(3, solo.term(2, 3))  # deposed: another leader
    solo.now += 2 * TIMEOUT
    solo.become_leader()
    assert solo.core.term > before
    solo.acknowledge(2, index, term=before)
    assert solo.core.status().match_index[2] == 0


def test_new_incarnation_resets_progress(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1, 2, 3, 4, 5))
    solo.lead()
    index = solo.propose()
    solo.acknowledge(2)
    solo.confirm(2, 1, incarnation=2)
    assert solo.core.status().match_index[2] == 0
    solo.acknowledge(3)
    assert solo.core.commit_index == index - 1, "two copies of five that are still vouched for"
    solo.acknowledge(2, index, incarnation=1)
    assert solo.core.status().match_index[2] == 0


def test_requests_are_pipelined_up_to_window(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(inflight_max=3))
    solo.lead()
    solo.acknowledge(3)
    solo.take()
    for _ in range(5):
        solo.propose()
    assert [count for to, count in solo.sent_values() if to == 2] == [1, 1, 1]
    solo.acknowledge(2, 2)
    assert [count for _, count in solo.sent_values()] == [2]


def test_batches_are_bounded_by_bytes(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(batch_bytes_max=600))
    solo.lead()
    solo.take()
    for _ in range(6):
        solo.core.propose(b"x" * 100, solo.now)
    solo.pump()
    assert [count for to, count in solo.sent_values() if to == 2] == [2, 2, 2]


def test_lost_end_of_pipeline_is_noticed_by_heartbeats(new_network: NewNetwork, new_solo: NewSolo) -> None:
    network = new_network(3, seed=1)
    leader = network.elect()
    network.settle()
    other = next(i for i in network.nodes if i != leader)
    lost: list[int] = []
    network.drop = lambda sender, to, m: to == other and isinstance(m, new_solo.values) and not lost.append(to)
    network.commit()
    network.drop = None
    assert lost
    network.run(TIMEOUT)
    assert network.nodes[other].applied_index == max(network.oracle.committed)


def test_followers_learn_of_commit_without_further_writes(new_network: NewNetwork) -> None:
    network = new_network(3)
    network.elect()
    network.commit()
    network.run(15 * MS)
    assert {node.applied_index for node in network.nodes.values()} == {2}


def test_bounds_on_what_is_uncommitted(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(uncommitted_bytes_max=1000))
    solo.lead()
    solo.propose(b"x" * 5000)  # one is always let in
    with pytest.raises(Busy):
        solo.propose(b"x")
    solo.acknowledge(2)
    solo.propose(b"x")


def test_leader_with_stalled_disk_bounds_unwritten_bytes(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(uncommitted_bytes_max=1000))
    solo.lead()
    solo.auto = False
    with pytest.raises(Busy):
        for _ in range(100):
            index = solo.propose(b"x" * 100)
            solo.acknowledge(2)
            solo.acknowledge(3)
            assert solo.core.commit_index == index
    solo.persist()
    solo.propose(b"x")


def test_only_leader_takes_proposals(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2)
    with pytest.raises(NotLeader) as raised:
        solo.core.propose(b"", solo.now)
    assert (raised.value.leader, raised.value.term) == (2, solo.term(1))


def test_uncommitted_entries_are_those_after_the_commit_index(new_solo: NewSolo) -> None:
    solo = new_solo()
    new = solo.log(1, 1, 1)
    solo.replicate(2, 1, new, commit=1)
    assert solo.core.uncommitted() == list(new[1:])
