"""Both engines elect a leader, and replicas follow the right one. `test_contract_deaths` covers dead leaders."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo
from zcluster.base.types import MS, NEVER
from zcluster.consensus.api import Heartbeat, TimeoutNow

TIMEOUT = 600 * MS
START = 1_000 * MS

NewSolo = type[Solo]
NewNetwork = Callable[..., Network]


# -- becoming leader ---------------------------------------------------------------------------------------------------


def test_s5_2_timeouts_are_drawn_from_one_to_one_and_half(new_solo: NewSolo) -> None:
    waits = [new_solo(seed=seed).core.next_deadline() - START for seed in range(200)]
    assert all(TIMEOUT <= wait < TIMEOUT * 3 // 2 for wait in waits)
    assert len(set(waits)) > 150


def test_asking_changes_no_term_and_writes_nothing(new_solo: NewSolo) -> None:
    term = new_solo.term(3)
    solo = new_solo(term=term, log=new_solo.log(1, 3))
    solo.time_out()
    assert [(to, type(message)) for to, message in solo.take()] == [(2, solo.trial), (3, solo.trial)]
    assert (solo.core.term, solo.core.role, solo.writes) == (term, "pre_candidate", [])


def test_requests_and_own_vote_wait_for_disk(new_solo: NewSolo) -> None:
    solo = new_solo(2, auto=False)
    solo.campaign()
    assert solo.written_vote() == (solo.core.term, 2)
    assert not solo.said(solo.request)
    solo.vote(1)  # cannot honestly be here yet; and the own vote is not on disk
    assert not solo.core.is_leader
    solo.persist()
    assert solo.said(solo.request) == 2
    assert solo.core.is_leader


def test_new_leader_sends_heartbeat_and_no_op(new_solo: NewSolo) -> None:
    solo = new_solo(2, auto=False)
    solo.campaign()
    solo.persist()
    solo.take()
    solo.vote(3)
    assert [type(m) for _, m in solo.sent] == [Heartbeat, Heartbeat, solo.values, solo.values]
    first, second = (m for _, m in solo.sent if isinstance(m, solo.values))
    assert first is second, "one object for followers at one position"
    assert [(e.index, e.epoch, e.kind) for e in first.entries] == [(1, solo.core.term, 1)]


def test_duplicated_votes_count_once(new_solo: NewSolo) -> None:
    solo = new_solo(2, voters=(1, 2, 3, 4, 5))
    solo.time_out()
    for _ in range(5):
        solo.support(1)
    assert solo.core.role == "pre_candidate"
    solo.support(3)
    for _ in range(5):
        solo.vote(1)
    assert solo.core.role == "candidate"
    solo.vote(3)
    assert solo.core.is_leader


def test_votes_of_learners_and_strangers_do_not_count(new_solo: NewSolo) -> None:
    solo = new_solo(2)
    solo.time_out()
    solo.support(9)
    assert solo.core.role == "pre_candidate"


def test_refused_by_majority_candidate_falls_back(new_solo: NewSolo) -> None:
    solo = new_solo(2)
    solo.time_out()
    solo.support(1, False)
    solo.support(3, False)
    assert solo.core.role == "follower"
    assert solo.core.next_deadline() < NEVER


def test_lowest_voter_stands_at_once_at_first_creation(new_solo: NewSolo) -> None:
    assert new_solo(1, bootstrap=True).core.next_deadline() == START
    assert new_solo(2, bootstrap=True).core.next_deadline() >= START + TIMEOUT
    assert new_solo(1, bootstrap=True, term=new_solo.term(1)).core.next_deadline() >= START + TIMEOUT


def test_one_node_cluster_leads_at_once_even_after_restart(new_solo: NewSolo) -> None:
    log = new_solo.log(4, leader=1)
    solo = new_solo(voters=(1,), term=new_solo.term(4, 1), voted_for=1, log=log, hold_votes=True)
    solo.wait(0)
    assert solo.core.is_leader
    assert solo.core.commit_index == 2


# -- granting ----------------------------------------------------------------------------------------------------------


def test_vote_waits_for_disk(new_solo: NewSolo) -> None:
    solo = new_solo(auto=False)
    solo.core.step(2, 1, solo.request(solo.term(1), 1, 0), solo.now)
    solo.pump()
    assert solo.written_vote() == (solo.term(1), 2)
    assert not solo.sent
    solo.persist()
    sent: list[tuple[int, Any]] = list(solo.take())
    assert [(to, reply.term, reply.granted) for to, reply in sent] == [(2, solo.term(1), True)]


def test_leader_that_is_heard_is_stood_by(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2)
    solo.now += TIMEOUT - 1
    assert not solo.ask(3, 2, last=9)
    assert not solo.ask_for_vote(3, 2, last=9)
    assert (solo.core.term, solo.core.leader) == (solo.term(1), 2)
    solo.now += 1
    assert solo.ask(3, 2, last=9)
    assert solo.ask_for_vote(3, 2, last=9)


def test_leader_keeps_its_term_against_disrupting_candidate(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    term = solo.core.term
    assert not solo.ask(3, 9, last=9)
    assert not solo.ask_for_vote(3, 9, last=9)
    assert solo.core.is_leader
    assert solo.core.term == term


def test_leader_of_older_term_is_told_and_stands_down(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(5, 3))
    solo.follow(2, solo.term(4))
    ((to, refusal),) = solo.take()
    assert (to, refusal.term) == (2, solo.term(5, 3))
    leader = new_solo()
    leader.lead()
    leader.step(3, refusal)
    assert leader.core.role == "follower"
    leader.campaign()
    assert leader.core.term > solo.core.term, "its next term is a newer one"


def test_restarted_replica_neither_votes_nor_stands_for_one_timeout(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(1), hold_votes=True)
    solo.now += TIMEOUT - 1
    assert not solo.ask(2, 2, last=9)
    assert not solo.ask_for_vote(2, 2, last=9)
    assert solo.core.term == solo.term(1)
    assert solo.core.next_deadline() > solo.now
    solo.now += 1
    assert solo.ask_for_vote(2, 2, last=9)


def test_vote_hold_counts_from_end_of_previous_life(new_solo: NewSolo) -> None:
    term = new_solo.term(1)
    solo = new_solo(term=term, hold_votes=True, stopped_at=START - 200 * MS)
    solo.wait(TIMEOUT - 200 * MS - 1)
    assert not solo.ask(2, 2, last=9)
    solo.now += 1
    assert solo.ask(2, 2, last=9)
    future = new_solo(term=term, hold_votes=True, stopped_at=START + 10_000 * MS)
    future.wait(TIMEOUT - 1)
    assert future.core.stickiness.binds(future.now), "no moment of a former life is later than now"
    future.now += 1
    assert not future.core.stickiness.binds(future.now)


def test_election_after_restart_of_all_is_prompt(new_network: NewNetwork) -> None:
    network = new_network(3, seed=5)
    network.elect()
    network.commit()
    for stopped_at, span in ((network.now - 10_000 * MS, 100 * MS), (NEVER, TIMEOUT + 100 * MS)):
        for replica in (1, 2, 3):
            network.crash(replica)
        for replica in (3, 2, 1):
            network.start(replica, stopped_at=stopped_at)
        network.run(span)
        assert network.leader()


def test_restart_after_clean_stop_causes_no_election(new_network: NewNetwork) -> None:
    network = new_network(3, seed=6)
    leader = network.elect()
    term = network.core(leader).term
    other = next(i for i in (1, 2, 3) if i != leader)
    network.crash(other, tell=False)
    network.start(other, stopped_at=0)
    network.run(3_000 * MS)
    assert (network.leader(), network.core(leader).term) == (leader, term)


def test_replica_in_repair_neither_votes_nor_stands(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(1), repair=True)
    assert not solo.ask(2, 2, last=9)
    assert not solo.ask_for_vote(2, 2, last=9)
    solo.time_out()
    assert (solo.core.role, solo.core.next_deadline()) == ("follower", NEVER)


def test_suspect_candidate_needs_every_voter(new_solo: NewSolo) -> None:
    term = new_solo.term(1)
    solo = new_solo(term=term, suspect_after=term)
    solo.time_out()
    solo.support(2)
    assert solo.core.role == "pre_candidate"
    solo.support(3)
    solo.vote(2)
    assert solo.core.role == "candidate"
    solo.vote(3)
    assert solo.core.is_leader
    refused = new_solo(term=term, suspect_after=term)
    refused.time_out()
    refused.support(2, False)
    assert refused.core.role == "follower"


def test_one_suspect_vote_makes_candidate_need_every_voter(new_solo: NewSolo) -> None:
    options: dict[str, Any] = {"term": new_solo.term(1), "log": new_solo.log(1)}
    solo = new_solo(**options)
    solo.time_out()
    solo.support(2, suspect=True)
    assert solo.core.role == "pre_candidate"
    solo.support(3)
    solo.vote(3)
    assert solo.core.is_leader, "the second vote was sound; so the first one need not be waited for"
    solo = new_solo(**options)
    solo.time_out()
    solo.support(2)
    solo.vote(2, suspect=True)
    assert solo.core.role == "candidate"
    solo.vote(3)
    assert solo.core.is_leader


def test_suspect_vote_does_not_spoil_a_sound_majority(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1, 2, 3, 4, 5))
    solo.time_out()
    for answer in (solo.support, solo.vote):
        answer(2, suspect=True)
        answer(3)
        assert not solo.core.is_leader
        answer(4)
    assert solo.core.is_leader


def test_leader_wants_a_new_term_for_a_suspect_only_if_all_can_vote(new_network: NewNetwork) -> None:
    network = new_network(3, pidfds=True)
    leader = network.core(network.elect())
    suspect, third = (replica for replica in network.nodes if replica != leader.id)
    network.run(TIMEOUT)
    assert not leader.needs_new_term
    network.crash(suspect)
    network.start(suspect, suspect_after=leader.term)
    network.pause(third)
    network.run(TIMEOUT)
    assert leader.must_stay and not leader.needs_new_term
    network.resume(third)
    network.run_until(lambda: leader.needs_new_term)
    leader.transfer_leadership(0, network.now)
    network.run(3 * TIMEOUT)
    assert not network.core(suspect).status().suspect
    assert not network.core(network.leader()).needs_new_term


@pytest.mark.parametrize("absence", ["crash", "pause"])
def test_three_sound_votes_of_five_begin_a_new_term_for_a_suspect(new_network: NewNetwork, absence: str) -> None:
    network = new_network(5, pidfds=True)
    leader = network.core(network.elect())
    absent, suspect, sound, _ = (replica for replica in network.nodes if replica != leader.id)
    network.settle()
    getattr(network, absence)(absent)
    network.crash(suspect)
    network.start(suspect, suspect_after=leader.term)
    network.pause(sound)
    network.run(TIMEOUT)
    assert leader.must_stay and not leader.needs_new_term
    network.resume(sound)
    network.run_until(lambda: leader.needs_new_term)
    leader.transfer_leadership(0, network.now)
    network.run(TIMEOUT)
    assert not network.core(suspect).status().suspect


def test_votes_for_a_new_term_must_be_newer_than_the_suspicion(new_network: NewNetwork) -> None:
    network = new_network(5)
    leader = network.core(network.elect())
    network.settle()
    suspect, *unnoticed, _ = (replica for replica in network.nodes if replica != leader.id)
    for replica in (suspect, *unnoticed):
        network.crash(replica)
    network.start(suspect, suspect_after=leader.term)
    network.run_until(leader.leadership.has_suspect)
    assert not leader.needs_new_term


def test_suspect_vote_protects_applied_entries(
    new_network: NewNetwork,
) -> None:
    """Replica 3 stopped cleanly and early; 1 and 2 went on. The power cut takes 2's copy, 1 has a checkpoint."""
    network = new_network(3, seed=11, pidfds=True)
    network.elect()
    network.commit(b"early")
    network.settle()
    network.crash(3)
    for number in range(5):
        network.commit(b"late %d" % number)
    network.settle()
    network.compact(1)
    terms = {i: network.nodes[i].disk.hard_state.term for i in (1, 2)}
    for replica in (1, 2):
        network.crash(replica)
    network.nodes[2].disk.lose_end(2)
    network.start(3, hold_votes=False)
    network.start(2, hold_votes=False, suspect_after=terms[2])
    network.run(5_000 * MS)
    assert not network.leader(), "it lacks what replica 1 has applied"
    network.start(1, hold_votes=False, suspect_after=terms[1])
    network.elect()
    network.commit(b"after")
    network.settle()  # the oracle compares what each replica is given to apply


# -- time --------------------------------------------------------------------------------------------------------------


def test_resumed_follower_does_not_stand_under_living_leader(new_network: NewNetwork, new_solo: NewSolo) -> None:
    network = new_network(3, seed=3)
    leader = network.elect()
    follower = next(i for i in network.nodes if i != leader)
    network.pause(follower)
    network.run(10 * TIMEOUT)
    network.drop = lambda sender, to, message: isinstance(message, new_solo.trial) and pytest.fail("it stood")
    network.resume(follower)
    network.run(10 * TIMEOUT)
    assert network.core(leader).is_leader


def test_resumed_leader_without_majority_steps_down(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.now += 10 * TIMEOUT
    solo.wait(0)
    assert (solo.core.role, solo.core.leader) == ("follower", 0)


def test_check_quorum_counts_last_election_timeout(new_solo: NewSolo) -> None:
    solo = new_solo(voters=(1, 2, 3, 4, 5))
    solo.lead()
    start = solo.now
    while solo.now < start + 3 * TIMEOUT:
        solo.wait(50 * MS)
        for peer in (2, 3) if solo.now < start + TIMEOUT else (2,):
            solo.confirm(peer, 0)
        if not solo.core.is_leader:
            break
    assert start + 2 * TIMEOUT - 100 * MS <= solo.now <= start + 2 * TIMEOUT + 50 * MS


# -- partial partitions ------------------------------------------------------------------------------------------------


def settled_leader(network: Network) -> int:
    """The leader that serves after a few timeouts, and that stays."""
    network.run(6 * TIMEOUT)
    leader = network.elect()
    terms = max(n.core.term for n in network.nodes.values() if n.core)
    network.commit()
    network.run(10 * TIMEOUT)
    assert network.leader() == leader
    assert max(n.core.term for n in network.nodes.values() if n.core) == terms
    network.commit()
    return leader


@pytest.mark.parametrize("seed", range(3))
def test_chained_partition_keeps_stable_leader(new_network: NewNetwork, seed: int) -> None:
    network = new_network(3, seed=seed)
    network.elect()
    network.partition([1, 2], [2, 3])
    settled_leader(network)


@pytest.mark.parametrize("seed", range(3))
def test_quorum_loss_partition_elects_only_connected_replica(new_network: NewNetwork, seed: int) -> None:
    network = new_network(5, seed=seed)
    leader = network.elect()
    network.commit()
    hub = next(i for i in network.nodes if i != leader)
    network.partition(*[[hub, other] for other in network.nodes if other != hub])
    assert settled_leader(network) == hub


@pytest.mark.shows(mistake="a removed or partly connected replica disrupts")
@pytest.mark.parametrize("seed", range(3))
def test_constrained_partition_elects_hub(new_network: NewNetwork, seed: int) -> None:
    network = new_network(5, seed=seed)
    leader = network.elect()
    network.commit()
    network.settle()
    hub = next(i for i in network.nodes if i != leader)
    network.partition([leader], *[[hub, other] for other in network.nodes if other not in (hub, leader)])
    assert settled_leader(network) == hub


@pytest.mark.parametrize("seed", range(3))
def test_isolated_replica_comes_back_without_election(new_network: NewNetwork, seed: int) -> None:
    network = new_network(3, seed=seed)
    leader = network.elect()
    other = next(i for i in network.nodes if i != leader)
    network.partition([i for i in network.nodes if i != other], [other])
    network.run(10 * TIMEOUT)
    network.heal()
    network.run(10 * TIMEOUT)
    assert (network.leader(), len(network.oracle.leaders)) == (leader, 1)


def test_timeout_now_of_another_term_or_sender_is_ignored(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(3))
    solo.follow(2, solo.term(3))
    solo.step(2, TimeoutNow(solo.term(2)))
    solo.step(3, TimeoutNow(solo.term(3)))
    assert (solo.core.role, solo.core.term) == ("follower", solo.term(3))


@pytest.mark.parametrize("seed", range(3))
def test_hub_gives_way_to_each_only_once(new_network: NewNetwork, seed: int) -> None:
    """All were restarted. Each of the others has the better claim, its lower id, and reaches nobody but the hub."""
    network = new_network(7, seed=seed)
    network.elect()
    network.settle()
    for replica in network.nodes:
        network.crash(replica)
    network.partition(*[[other, 7] for other in range(1, 7)])
    for replica in network.nodes:
        network.start(replica)
    network.run_until(lambda: network.core(7).is_leader, 2 * TIMEOUT)
