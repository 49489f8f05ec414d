"""Both engines elect a new leader promptly once the old one is known to be dead."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo
from zcluster.base.types import MS, PAXOS
from zcluster.consensus.quorum import ballot_number

TIMEOUT = 600 * MS

NewSolo = type[Solo]
NewNetwork = Callable[..., Network]


def test_survivors_stand_in_rank_order_within_milliseconds(new_solo: NewSolo) -> None:
    waits = {}
    for own in (2, 3, 4):
        solo = new_solo(own, voters=(1, 2, 3, 4))
        solo.follow(1)
        solo.core.peer_lost(1, 1, solo.now)
        waits[own] = (solo.core.next_deadline() - solo.now) / MS
        assert solo.core.leader == 0
    assert waits[2] == 0
    assert 8 <= waits[3] < 12
    assert 16 <= waits[4] < 20


@pytest.mark.parametrize("delay_ms", [0, 10, 25, 100, 200])
@pytest.mark.parametrize("is_death_proved", [True, False])
def test_one_election_replaces_the_leader_on_slow_links(new_network, engine, delay_ms, is_death_proved) -> None:
    count_of = ballot_number if engine == PAXOS else int
    for seed in range(8):
        network = new_network(3 + seed % 2 * 2, seed=seed, pidfds=True)
        leader = network.elect()
        network.delay = (delay_ms * MS + MS // 5, delay_ms * MS * 11 // 10 + MS // 2)
        network.run(250 * MS)
        if seed >= 4:  # the survivor that goes first has the shorter log
            network.cut = {(leader, 2)}
            network.commit()
        term, began = network.core(leader).term, network.now
        network.crash(leader, tell=is_death_proved)
        network.run_until(network.leader)
        if is_death_proved:
            assert network.now - began < (20 + 5 * delay_ms) * MS, seed
        network.commit()
        assert count_of(network.core(network.leader()).term) == count_of(term) + 1, seed


def test_candidate_repeats_its_request_while_votes_may_be_on_their_way(new_solo: NewSolo) -> None:
    solo = new_solo(3)
    solo.follow(1)
    solo.core.peer_lost(1, 1, solo.now)
    solo.time_out()
    solo.support(2)
    request = solo.last(solo.request)
    solo.take()
    solo.time_out()
    assert {message for _, message in solo.take()} == {request}


def test_requests_carry_certificate(new_solo: NewSolo) -> None:
    solo = new_solo(3)
    solo.follow(1)
    solo.core.peer_lost(1, 1, solo.now)
    solo.time_out()
    assert solo.last(solo.trial).certificate == (1, 1)
    solo.support(2)
    assert solo.last(solo.request).certificate == (1, 1)


@pytest.mark.parametrize("last", [0, 5])  # an equal log and a lower id; a longer log
def test_survivor_gives_way_to_one_with_better_claim(new_solo: NewSolo, last: int) -> None:
    solo = new_solo(3)
    solo.follow(1)
    solo.core.peer_lost(1, 1, solo.now)
    before = solo.core.next_deadline()
    assert solo.ask(2, 2, last=last, certificate=(1, 1))
    assert solo.core.next_deadline() > before + 50 * MS


def test_only_own_certificate_voids_promise(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2)
    assert not solo.ask_for_vote(3, 2, certificate=(2, 1))
    assert solo.core.term == solo.term(1)
    solo.core.peer_lost(2, 1, solo.now)
    assert solo.ask_for_vote(3, 2, certificate=(2, 1))


def test_certificate_of_older_incarnation_keeps_promise(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2, incarnation=5)
    before = solo.core.next_deadline()
    solo.core.peer_lost(2, 4, solo.now)
    assert not solo.ask_for_vote(3, 2, last=9, certificate=(2, 4))
    assert (solo.core.term, solo.core.leader, solo.core.next_deadline()) == (solo.term(1), 2, before)


def test_certificate_of_follower_changes_nothing(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.follow(2)
    before = solo.core.next_deadline()
    solo.core.peer_lost(3, 1, solo.now)
    assert (solo.core.leader, solo.core.next_deadline()) == (2, before)


def test_late_heartbeat_from_dead_leader_is_ignored(new_solo: NewSolo) -> None:
    solo = new_solo(2)
    solo.follow(1)
    solo.core.peer_lost(1, 1, solo.now)
    solo.follow(1, round_=2)
    assert solo.core.leader == 0
    assert solo.core.next_deadline() == solo.now
    solo.follow(1, solo.term(2, 1), incarnation=2)
    assert solo.core.leader == 1


def test_candidate_that_dies_with_our_vote_is_not_waited_for(new_solo: NewSolo) -> None:
    solo = new_solo(3)
    assert solo.ask_for_vote(2, 1)
    solo.core.peer_lost(2, 1, solo.now)
    assert solo.core.next_deadline() < solo.now + 20 * MS


@pytest.mark.parametrize("seed", range(10))
def test_killed_leader_is_replaced_within_milliseconds(new_network: NewNetwork, seed: int) -> None:
    network = new_network(3 + 2 * (seed % 2), seed=seed, pidfds=True)
    network.elect()
    network.run(3 * TIMEOUT)
    network.commit(b"before")
    start, old = network.now, network.leader()
    network.propose(b"maybe")
    network.run(seed * MS // 10)
    network.crash(old)
    assert network.elect() != old
    network.commit(b"after")
    assert network.now - start < 50 * MS


@pytest.mark.parametrize("seed", range(5))
def test_killed_leader_is_replaced_by_timeout(new_network: NewNetwork, seed: int) -> None:
    network = new_network(3, seed=seed)
    old = network.elect()
    network.run(3 * TIMEOUT)
    start = network.now
    network.crash(old)
    network.elect()
    assert TIMEOUT * 9 // 10 < network.now - start < 3 * TIMEOUT
