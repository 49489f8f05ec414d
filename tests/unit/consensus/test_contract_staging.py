"""In both engines, the steps of a staged scenario replace the election timer, and override no promise."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from zcluster.base.types import MS
from zcluster.consensus.api import AnyMessage, Prepare, PreVoteReply, TrialPromise, VoteRequest
from zcluster.consensus.core import PRE_CANDIDATE
from zcluster.errors import Busy

TIMEOUT = 600 * MS
NewNetwork = Callable[..., Network]


def hold(network: Network, is_held: bool = True) -> None:
    for node in network.nodes.values():
        if node.core is not None:
            node.core.hold(is_held, network.now)
            network.turn(node)


def campaign(network: Network, replica: int) -> None:
    network.core(replica).campaign(network.now)
    network.pump(network.nodes[replica])
    network.run(20 * MS)


def terms(network: Network) -> list[int]:
    return [node.core.term for node in network.nodes.values() if node.core is not None]


@pytest.fixture
def held(new_network: NewNetwork) -> Network:
    """Three held replicas, of which the first leads."""
    network = new_network(3, pidfds=True)
    assert network.elect() == 1
    network.settle()
    hold(network)
    return network


def test_no_death_starts_an_election_until_the_hold_ends(held: Network) -> None:
    before = terms(held)[1:]
    held.crash(1)
    held.run(10 * TIMEOUT)
    assert (held.leader(), terms(held)) == (0, before)
    hold(held, False)
    assert held.elect() != 1


def test_a_pre_vote_from_before_the_hold_starts_no_election(new_network: NewNetwork) -> None:
    network = new_network(3, delay=(5 * MS, 5 * MS))
    network.elect()
    network.crash(1)
    late: list[tuple[int, int, AnyMessage]] = []

    def keeps(sender: int, to: int, message: AnyMessage) -> bool:
        if isinstance(message, PreVoteReply | TrialPromise) and message.granted:
            late.append((sender, to, message))
        return bool(late)

    network.drop = keeps
    network.run_until(lambda: late)
    [(sender, to, message)], before = late, terms(network)
    assert network.core(to).role == PRE_CANDIDATE
    hold(network)
    network.drop = None
    network.send(network.nodes[sender], to, message)
    network.run(TIMEOUT)
    assert terms(network) == before


def test_a_leader_without_a_quorum_stays_and_serves_no_read(held: Network) -> None:
    held.partition([1], [2, 3])
    held.run(3 * TIMEOUT)
    tokens = [held.read(1), held.read(1, lease=True)]
    held.run(3 * TIMEOUT)
    assert held.core(1).is_leader and [held.answer(1, token) for token in tokens] == [None, None]
    hold(held, False)
    held.run(TIMEOUT)
    assert not held.core(1).is_leader


def test_a_leader_without_a_quorum_gives_way_to_a_candidate(held: Network) -> None:
    held.partition([1], [2], [3])
    held.run(2 * TIMEOUT)
    held.cut -= {(2, 1)}
    campaign(held, 2)
    assert not held.core(1).is_leader and held.core(1).voted_for == 2


def test_a_leader_with_a_quorum_and_its_follower_refuse_a_candidate(held: Network) -> None:
    held.cut.add((1, 3))
    held.run(2 * TIMEOUT)
    before = terms(held)
    campaign(held, 3)
    assert held.core(1).is_leader and terms(held)[:2] == before[:2]


@pytest.mark.parametrize("replica", [1, 2])
def test_a_replica_that_hears_a_leader_does_not_campaign(held: Network, replica: int) -> None:
    before = terms(held)
    with pytest.raises(Busy, match="still hears a leader"):
        campaign(held, replica)
    assert terms(held) == before and held.core(replica).bound_until() > held.now


def test_a_learner_does_not_campaign(new_network: NewNetwork) -> None:
    with pytest.raises(Busy, match="no vote"):
        campaign(new_network(3, learners=1), 4)


def test_a_campaign_sends_each_request_once(held: Network) -> None:
    held.crash(1)
    held.run(TIMEOUT)
    sent: list[tuple[int, type]] = []
    held.drop = lambda sender, to, message: not sent.append((to, type(message)))
    campaign(held, 2)
    held.run(10 * TIMEOUT)
    assert [to for to, _ in sent] == [1, 3] and {kind for _, kind in sent} <= {VoteRequest, Prepare}


def test_a_leader_that_has_resigned_wins_once_the_promises_have_run_out(held: Network) -> None:
    term = held.core(1).term
    for replica in (1, 2):  # this leaves a follower alone
        held.core(replica).resign(held.now)
    assert (held.leader(), held.core(2).leader) == (0, 1)
    held.run(TIMEOUT + MS)
    campaign(held, 1)
    assert held.leader() == 1 and held.core(1).term > term


def test_a_transfer_works_under_the_hold(held: Network) -> None:
    held.core(1).transfer_leadership(3, held.now)
    held.pump(held.nodes[1])
    held.run_until(lambda: held.leader() == 3, TIMEOUT)


def test_a_trim_forgets_only_what_a_checkpoint_covers(held: Network) -> None:
    leader = held.core(1)
    held.cut.add((1, 3))
    first, covered = held.commit(), held.commit()
    assert leader.trim(covered) == 0
    held.compact(1)
    last = held.commit()
    assert [leader.trim(first), leader.trim(last), leader.trim(first)] == [first, covered, covered]
    held.heal()
    held.settle()
    assert held.core(3).snapshot == leader.snapshot
