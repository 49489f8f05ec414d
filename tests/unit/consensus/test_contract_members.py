"""Both engines change membership and transfer leadership safely."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest

from tests.unit.consensus.network import Network, propose_when_accepted
from tests.unit.consensus.solo import Solo, refusal
from zcluster.base.types import KIND_CONFIG, MS, NEVER, Configuration, Entry
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange, TimeoutNow
from zcluster.errors import Busy, InvalidInput

TIMEOUT = 600 * MS

NewSolo = type[Solo]
NewNetwork = Callable[..., Network]


def config_entry(index: int, term: int, voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> Entry:
    return Entry(index, term, KIND_CONFIG, msgspec.msgpack.encode(Configuration(voters, learners, index)))


# -- membership --------------------------------------------------------------------------------------------------------


def test_2015_no_change_before_commit_in_current_term(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.become_leader()
    assert refusal(solo.core, ConfigChange(ADD_LEARNER, 4), solo.now)[0] == "no_commit_yet"
    solo.acknowledge(2)
    assert solo.core.propose_config(ConfigChange(ADD_LEARNER, 4), solo.now) == 2


def test_only_one_change_is_uncommitted(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.core.propose_config(ConfigChange(ADD_LEARNER, 4), solo.now)
    solo.pump()
    assert refusal(solo.core, ConfigChange(REMOVE, 3), solo.now)[0] == "change_pending"
    solo.bring_into_force(2)
    assert solo.core.membership.current == Configuration((1, 2, 3), (4,), 2)


@pytest.mark.parametrize(
    "change",
    [(ADD_LEARNER, 2), (PROMOTE, 2), (PROMOTE, 9), (REMOVE, 9), (ADD_LEARNER, 0), (ADD_LEARNER, 1 << 16), ("", 4)],
)
def test_changes_that_make_no_sense_are_refused(new_solo: NewSolo, change: tuple[str, int]) -> None:
    solo = new_solo()
    solo.lead()
    with pytest.raises(InvalidInput):
        solo.core.propose_config(ConfigChange(*change), solo.now)
    assert solo.pump() == []


def test_s4_2_1_learner_is_promoted_once_it_has_caught_up(new_solo: NewSolo) -> None:
    solo = new_solo(configuration=Configuration((1, 2, 3), (4,)))
    solo.lead()
    promote = ConfigChange(PROMOTE, 4)
    assert refusal(solo.core, promote, solo.now) == ("silent", (4,), {})
    solo.acknowledge(4)
    for _ in range(9):
        solo.core.propose(bytes(500_000), solo.now)
        solo.pump()
        solo.acknowledge(2)
    assert refusal(solo.core, promote, solo.now) == ("behind", (4,), {"entries": 9})
    solo.acknowledge(4, 2)
    assert solo.core.propose_config(promote, solo.now) == 11, "eight entries of half a megabyte will be there soon"


def test_s4_2_1_many_small_entries_are_long_way_too(new_solo: NewSolo) -> None:
    """Fifteen thousand of them were a few megabytes: commits waited for a second until the new voter had them."""
    solo = new_solo(configuration=Configuration((1, 2, 3), (4,)))
    solo.lead()
    solo.acknowledge(4)
    for _ in range(1001):
        solo.core.propose(b"small", solo.now)
    solo.pump()
    solo.acknowledge(2)
    promote = ConfigChange(PROMOTE, 4)
    assert refusal(solo.core, promote, solo.now) == ("behind", (4,), {"entries": 1001})
    solo.acknowledge(4, 2)
    assert solo.core.propose_config(promote, solo.now) == 1003


def test_learner_that_has_fallen_silent_is_not_promoted(new_solo: NewSolo) -> None:
    solo = new_solo(configuration=Configuration((1, 2, 3), (4,)))
    solo.lead()
    solo.acknowledge(4)
    solo.now += TIMEOUT
    solo.acknowledge(2)
    assert refusal(solo.core, ConfigChange(PROMOTE, 4), solo.now) == ("silent", (4,), {})


def test_learner_that_is_not_there_is_not_promoted(new_network: NewNetwork) -> None:
    network = new_network(3)
    network.elect()
    network.commit(b"a")
    index = propose_when_accepted(network, ConfigChange(ADD_LEARNER, 4))
    network.run_until(lambda: network.nodes[network.leader()].applied_index >= index)
    assert refusal(network.core(network.leader()), ConfigChange(PROMOTE, 4), network.now) == ("silent", (4,), {})


def test_no_change_leaves_majority_of_silent_voters(new_solo: NewSolo) -> None:
    """If only voters 1 and 3 remained and 3 is dead, neither the change nor any later entry could commit."""
    solo = new_solo()
    solo.lead()
    solo.now += TIMEOUT
    solo.acknowledge(2)
    assert refusal(solo.core, ConfigChange(REMOVE, 2), solo.now) == ("too_few_answer", (3,), {})
    assert solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now) == 2


def test_no_change_stops_cluster_that_has_lost_two_of_five(new_network: NewNetwork) -> None:
    """With two of four voters dead, nothing could commit and the service would stop."""
    network = new_network(5)
    leader = network.elect()
    assert network.commit(b"a")
    dead = [replica for replica in network.nodes if replica != leader][:2]
    going = next(replica for replica in network.nodes if replica not in (leader, *dead))
    for replica in dead:
        network.crash(replica)
    until = network.now + 3 * TIMEOUT
    while network.run_once(until):
        pass
    core = network.core(leader)
    assert refusal(core, ConfigChange(REMOVE, going), network.now) == ("too_few_answer", tuple(sorted(dead)), {})
    assert core.propose_config(ConfigChange(REMOVE, dead[0]), network.now), "a dead one may go"


def test_voter_silent_in_this_term_is_not_heard(new_solo: NewSolo) -> None:
    """Right after an election: of voters 1 2 3 4 only 1 and 2 are known to be there, and 3 would be needed."""
    solo = new_solo(voters=(1, 2, 3, 4, 5))
    solo.become_leader()
    solo.acknowledge(2)
    solo.acknowledge(5)
    assert refusal(solo.core, ConfigChange(REMOVE, 5), solo.now) == ("too_few_answer", (3, 4), {})
    solo.acknowledge(3)
    assert solo.core.propose_config(ConfigChange(REMOVE, 5), solo.now) == 2


def test_dead_voter_does_not_count_as_responsive(new_solo: NewSolo) -> None:
    """Its death is proved at once; it was heard a moment ago."""
    solo = new_solo()
    solo.lead()
    solo.core.peer_lost(3, 1, solo.now)
    assert refusal(solo.core, ConfigChange(REMOVE, 2), solo.now) == ("too_few_answer", (3,), {})
    assert solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now) == 2


def test_no_change_makes_damaged_voter_indispensable(new_solo: NewSolo) -> None:
    """It has no vote until it is repaired. Were this leader to die before that, nobody could be elected to do it."""
    solo = new_solo()
    solo.lead()
    solo.confirm(3, repair=True, incarnation=2)
    assert refusal(solo.core, ConfigChange(REMOVE, 2), solo.now) == ("repairing", (3,), {})
    assert solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now) == 2


def test_last_voter_cannot_be_removed(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1,), bootstrap=True)
    solo.wait(0)
    with pytest.raises(InvalidInput):
        solo.core.propose_config(ConfigChange(REMOVE, 1), solo.now)


def test_configurations_survive_restart(new_solo: NewSolo) -> None:
    term = new_solo.term(1)
    log = (*new_solo.log(1), config_entry(2, term, (1, 2), (3,)), *new_solo.log(1, first=3))
    solo = new_solo(term=term, log=log, chosen=3)
    assert solo.core.membership.current == Configuration((1, 2), (3,), 2)
    assert solo.core.configuration_at(1) == Configuration((1, 2, 3))


def test_learner_neither_stands_nor_counts(new_solo: NewSolo) -> None:
    learner = new_solo(4, configuration=Configuration((1, 2, 3), (4,)))
    assert learner.core.next_deadline() == NEVER
    assert learner.core.status().role == "learner"
    solo = new_solo(configuration=Configuration((1, 2, 3), (4,)))
    solo.lead()
    solo.propose()
    solo.acknowledge(4)
    assert solo.core.commit_index == 1


def test_replica_of_empty_configuration_waits_to_be_told(new_solo: NewSolo) -> None:
    solo = new_solo(7, voters=())
    assert solo.core.next_deadline() == NEVER
    term = solo.term(3, 1)
    solo.replicate(1, 3, [*solo.log(3, leader=1), config_entry(2, term, (1,), (7,))], commit=2)
    assert solo.core.status().role == "learner"
    solo.replicate(1, 3, [config_entry(3, term, (1, 7))], commit=3)
    assert solo.core.next_deadline() < NEVER


def test_voter_stands_while_its_removal_is_not_committed(new_solo: NewSolo) -> None:
    """It may be the only one that can lead (thesis §4.2.2)."""
    term = new_solo.term(1, 1)
    log = (*new_solo.log(1, leader=1), config_entry(2, term, (1,)))
    solo = new_solo(2, voters=(1, 2), term=term, log=log)
    solo.campaign()
    assert solo.core.role == "candidate"


def test_cluster_grows_and_shrinks_under_load(new_network: NewNetwork) -> None:
    network = new_network(1, seed=5)
    network.elect()

    def change(action: str, replica: int) -> None:
        leader = network.leader()
        index = network.core(leader).propose_config(ConfigChange(action, replica), network.now)
        network.pump(network.nodes[leader])
        network.run_until(lambda: index in network.oracle.committed)
        network.run(2 * TIMEOUT)
        network.elect()
        network.commit()

    for replica in (2, 3, 4):
        network.add(replica)
        change(ADD_LEARNER, replica)
        change(PROMOTE, replica)
    assert network.core(network.leader()).membership.current.voters == (1, 2, 3, 4)
    for replica in (1, 2, 3):
        change(REMOVE, replica)
    assert network.core(4).membership.current.voters == (4,)
    assert network.core(4).is_leader


def test_learner_is_promoted_and_leader_leaves(new_network: NewNetwork) -> None:
    network = new_network(3)
    network.elect()
    network.commit(b"a")
    network.add(4)
    for change in (ConfigChange(ADD_LEARNER, 4), ConfigChange(PROMOTE, 4), ConfigChange(REMOVE, network.leader())):
        leader = network.nodes[network.leader()]
        index = propose_when_accepted(network, change)
        network.run_until(lambda node=leader, at=index: node.applied_index >= at)
        network.run(TIMEOUT)
        network.elect()
    assert len(network.core(network.leader()).membership.current.voters) == 3
    assert network.commit(b"b")


def test_single_voter_that_is_left_knows_it_after_restart(new_network: NewNetwork) -> None:
    network = new_network(2)
    leader = network.elect()
    other = 3 - leader
    index = network.core(leader).propose_config(ConfigChange(REMOVE, other), network.now)
    network.pump(network.nodes[leader])
    network.run_until(lambda: network.nodes[leader].applied_index >= index)
    network.crash(other)
    network.crash(leader)
    network.start(leader)
    network.elect()
    assert network.commit(b"alone")


def test_single_voter_asks_others_found_in_its_log(new_solo: NewSolo) -> None:
    """A change that it may have brought about made others voters: they may have elected somebody since."""
    log = (*new_solo.log(1, leader=1), config_entry(2, new_solo.term(1, 1), (1, 2)))
    solo = new_solo(voters=(1,), term=new_solo.term(1, 1), log=log)
    assert solo.core.next_deadline() >= solo.now + TIMEOUT
    alone = new_solo(voters=(1,), term=new_solo.term(1, 1), log=log[:1])
    assert alone.core.next_deadline() == alone.now


# -- transfer ----------------------------------------------------------------------------------------------------------


def test_transfer_catches_target_up_and_refuses_proposals(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    index = solo.propose()
    solo.core.transfer_leadership(3, solo.now)
    with pytest.raises(Busy):
        solo.propose()
    with pytest.raises(Busy):
        solo.core.propose_config(ConfigChange(REMOVE, 3), solo.now)
    assert not solo.said(TimeoutNow)
    solo.acknowledge(3, index)
    assert [to for to, m in solo.sent if isinstance(m, TimeoutNow)] == [3]
    assert solo.core.status().transfer_to == 3


def test_transfer_is_given_up_after_election_timeout(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.propose()
    solo.core.transfer_leadership(3, solo.now)
    assert solo.core.status().transfer_to == 3
    for _ in range(12):
        solo.wait(50 * MS)
        solo.confirm(2, 0)
    assert not solo.core.status().transfer_to
    solo.propose()


def test_transfer_to_nobody_in_particular_takes_longest_log(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.propose()
    solo.acknowledge(3)
    solo.core.transfer_leadership(0, solo.now)
    assert solo.core.status().transfer_to == 3


def test_transfer_goes_to_another_voter_only(new_solo: NewSolo) -> None:
    solo = new_solo(configuration=Configuration((1, 2), (3,)))
    solo.lead()
    for target in (1, 3, 9):
        with pytest.raises(InvalidInput):
            solo.core.transfer_leadership(target, solo.now)
    alone = new_solo(voters=(1,), bootstrap=True)
    alone.wait(0)
    with pytest.raises(InvalidInput):
        alone.core.transfer_leadership(0, alone.now)


def test_target_stands_without_asking_past_all_promises(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2)
    solo.step(2, TimeoutNow(solo.term(1)))
    assert not solo.said(solo.trial) and solo.said(solo.request) == 2
    assert solo.last(solo.request).transfer
    voter = new_solo(3)
    voter.follow(2)
    assert voter.ask_for_vote(1, 2, transfer=2)
    assert voter.core.voted_for == 1


@pytest.mark.parametrize("seed", range(5))
def test_transfer_takes_milliseconds(new_network: NewNetwork, seed: int) -> None:
    network = new_network(3, seed=seed)
    old = network.elect()
    network.commit()
    start = network.now
    network.core(old).transfer_leadership(0, network.now)
    network.pump(network.nodes[old])
    network.run_until(lambda: network.leader() != old and network.elect())
    assert network.now - start < 10 * MS


def test_learner_in_repair_is_not_promoted(new_solo: NewSolo) -> None:
    solo = new_solo(configuration=Configuration((1, 2, 3), (4,)))
    solo.lead()
    solo.acknowledge(4, repair=True)
    assert refusal(solo.core, ConfigChange(PROMOTE, 4), solo.now) == ("repairing", (4,), {})
