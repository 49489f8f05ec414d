"""In both engines, a leader holds its writes only for a successor that answers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from zcluster.base.types import MS
from zcluster.consensus.api import Accept, AppendRequest
from zcluster.errors import Busy, InvalidInput

TIMEOUT = 600 * MS


@pytest.fixture
def network(new_network: Callable[..., Network]) -> Network:
    network = new_network(3, pidfds=True)
    assert network.elect() == 1
    network.settle()
    return network


def hand_over(network: Network, to: int) -> None:
    network.core(1).transfer_leadership(to, network.now)
    network.pump(network.nodes[1])


@pytest.mark.parametrize("cut", [{(1, 3), (3, 1)}, {(1, 3)}, {(3, 1)}], ids=["both ways", "unreached", "unheard"])
def test_no_write_waits_for_a_target_that_is_cut_off(network: Network, cut: set[tuple[int, int]]) -> None:
    network.cut |= cut
    network.run(TIMEOUT + MS)
    with pytest.raises(Busy, match="does not answer"):
        hand_over(network, 3)
    network.commit()

    network.heal()
    network.run(TIMEOUT)
    hand_over(network, 3)
    network.run_until(lambda: network.leader() == 3, TIMEOUT)


def test_no_write_waits_for_a_dead_target(network: Network) -> None:
    network.crash(3)
    network.run(10 * MS)
    with pytest.raises(Busy, match="does not answer"):
        hand_over(network, 3)
    network.commit()


def test_a_target_that_answers_only_heartbeats_gets_one_attempt(network: Network) -> None:
    network.drop = lambda sender, to, message: to == 3 and isinstance(message, AppendRequest | Accept)
    network.commit()
    hand_over(network, 3)
    hand_over(network, 3)  # the attempt goes on
    network.run(TIMEOUT + MS)
    with pytest.raises(Busy, match="does not answer"):
        hand_over(network, 3)
    network.commit()

    network.drop = None
    network.run(TIMEOUT)
    hand_over(network, 3)
    network.run_until(lambda: network.leader() == 3, TIMEOUT)


def test_a_leader_that_chooses_its_successor_takes_none_that_is_stalled(network: Network) -> None:
    network.drop = lambda sender, to, message: isinstance(message, AppendRequest | Accept)
    network.propose()
    for successor in (2, 3):
        hand_over(network, 0)
        assert network.core(1).status().transfer_to == successor
        network.run(TIMEOUT + MS)
    with pytest.raises(InvalidInput):
        hand_over(network, 0)
    network.propose()
