"""Both engines elect a leader although a vote takes several election timeouts to reach the disk."""

from __future__ import annotations

import pytest

from tests.unit.consensus.network import Network
from zcluster.base.types import MS, PAXOS
from zcluster.consensus.quorum import ballot_number

QUICK, SLOW = (MS // 5, MS // 2), (900 * MS, 1000 * MS)
DISKS = {
    "a fifth of a second": [(200 * MS, 201 * MS)] * 5,
    "a second": [SLOW] * 5,
    "uneven": [(0, 1000 * MS)] * 5,
    "the first candidate's is quick": [QUICK, QUICK, SLOW, SLOW, SLOW],
    "the first candidate's is slow": [SLOW, SLOW, QUICK, SLOW, QUICK],
}


def replace_leader(network, disks, *, is_death_proved):
    """Slow the disks down and kill the leader. Return once another one has committed an entry."""
    leader = network.elect()
    network.settle()
    for node, sync_time in zip(network.nodes.values(), disks, strict=False):
        node.sync_time = sync_time
    network.crash(leader, tell=is_death_proved)
    network.run_until(
        lambda: network.leader() and network.core(network.leader()).status().term_started_committed, 20_000 * MS
    )


@pytest.mark.medium
@pytest.mark.parametrize("is_death_proved", [True, False])
@pytest.mark.parametrize("disks", DISKS)
def test_slow_disks_elect_a_leader_in_few_terms(new_network, engine, disks, is_death_proved):
    count_of = ballot_number if engine == PAXOS else int
    for seed in range(4):
        network = new_network(3 + seed % 2 * 2, seed=seed, pidfds=True)
        replace_leader(network, DISKS[disks], is_death_proved=is_death_proved)
        assert count_of(network.core(network.leader()).term) <= 4, seed


def test_proposer_waits_for_the_slow_acceptors_that_its_election_did_not_need():
    network = Network(5, engine=PAXOS, accept_quorum=4, pidfds=True)
    replace_leader(network, [QUICK, QUICK, QUICK, SLOW, SLOW], is_death_proved=True)
    assert ballot_number(network.core(network.leader()).term) == 2


def test_vote_counts_after_the_candidate_has_timed_out(new_solo):
    solo = new_solo()
    solo.campaign()
    term = solo.core.term
    solo.time_out()
    assert solo.core.role == "pre_candidate"
    solo.vote(2)
    assert (solo.core.is_leader, solo.core.term) == (True, term)


def test_vote_no_longer_counts_once_the_candidate_has_followed_a_leader(new_solo):
    solo = new_solo()
    solo.campaign()
    solo.follow(3, term=solo.term(1, 3))
    solo.time_out()
    solo.vote(2)
    assert not solo.core.is_leader


def test_replica_neither_gives_nor_asks_for_a_pre_vote_while_it_writes_its_vote(new_solo):
    solo = new_solo(3, auto=False)
    solo.ask_for_vote(2, 1)
    solo.time_out()
    assert not solo.said(solo.trial)
    assert not solo.ask(1, 2)
    solo.persist()
    assert solo.ask(1, 2)
    solo.time_out()
    assert solo.said(solo.trial)
