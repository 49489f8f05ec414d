"""Both engines send entries to a quorum first and to the other replicas later, and never wait for a slow replica."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo
from zcluster.base.types import MS
from zcluster.consensus.api import CoreSettings
from zcluster.consensus.leader import HELD_BYTES_MAX

DELAY = 5 * MS
SETTINGS = CoreSettings(thrifty_delay=DELAY)


Leading = Callable[..., Solo]


@pytest.fixture
def leading(new_solo: type[Solo]) -> Leading:
    """A leader of these voters, all of whom have everything."""

    def make(*voters: int, **bounds: int) -> Solo:
        solo = new_solo(voters=voters, settings=CoreSettings(thrifty_delay=DELAY, **bounds))
        solo.lead()
        for other in solo.others():
            solo.acknowledge(other)
        solo.take()
        return solo

    return make


def test_deferred_follower_gets_all_entries_in_one_request(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    for _ in range(4):
        index = solo.propose()
        solo.acknowledge(2)
        assert solo.core.commit_index == index
    assert solo.sent_values() == [(2, 1)] * 4
    solo.wait(DELAY)
    assert solo.sent_values() == [(3, 4)]


def test_nothing_is_held_back_longer_than_delay(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    solo.propose()
    solo.acknowledge(2)
    assert solo.core.next_deadline() <= solo.now + DELAY
    solo.wait(DELAY - 1)
    assert solo.sent_values() == [(2, 1)]
    solo.propose()
    solo.wait(1)
    assert solo.sent_values() == [(2, 1), (3, 2)], "the first entry held back sets the time"


def test_follower_far_behind_catches_up_without_further_delays(leading: Leading) -> None:
    """One batch a delay would never catch up with a busy leader. Found by the simulator, seed 428."""
    solo = leading(1, 2, 3, batch_bytes_max=1, inflight_max=1)
    for _ in range(3):
        index = solo.propose()
        solo.acknowledge(2)
    solo.wait(DELAY)
    assert solo.sent_values()[-1] == (3, 1)
    for _ in range(2):
        solo.acknowledge(3, index - 2)
        assert solo.sent_values() == [(3, 1)], "each answer lets the next batch go"
        index += 1
    solo.propose()
    assert solo.sent_values() == [(2, 1)], "what came after the release is held back again"


def test_slow_preferred_follower_is_replaced(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    index = solo.propose()  # replica 2 does not answer
    solo.wait(DELAY)
    assert solo.sent_values() == [(2, 1), (3, 1)]
    solo.acknowledge(3)
    assert solo.core.commit_index == index
    solo.propose()
    solo.wait(DELAY)
    solo.take()
    solo.acknowledge(3)
    solo.propose()
    assert solo.sent_values() == [(3, 1)], "replica 3 is further ahead"


def test_dead_preferred_follower_is_not_waited_for(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    solo.propose()
    assert solo.sent_values() == [(2, 1)]
    solo.core.peer_lost(2, 1, solo.now)
    solo.pump()
    assert solo.sent_values() == [(3, 1)], "what was held back leaves at once"
    solo.propose()
    assert solo.sent_values() == [(3, 1)], "and so does everything as long as it is away"


def test_large_entries_are_held_back_from_nobody(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    solo.propose(bytes(HELD_BYTES_MAX))
    assert solo.sent_values() == [(2, 1), (3, 1)]


def test_five_replicas_prefer_two_followers(leading: Leading) -> None:
    solo = leading(1, 2, 3, 4, 5)
    index = solo.propose()
    assert solo.sent_values() == [(2, 1), (3, 1)]
    solo.acknowledge(2)
    solo.acknowledge(3)
    assert solo.core.commit_index == index


def test_two_replicas_need_each_other(leading: Leading) -> None:
    solo = leading(1, 2)
    solo.propose()
    assert solo.sent_values() == [(2, 1)]


def test_nothing_is_held_back_while_leadership_moves(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    solo.propose()
    solo.acknowledge(2)
    solo.core.transfer_leadership(3, solo.now)
    solo.pump()
    assert (3, 1) in solo.sent_values()


def test_nothing_is_held_back_after_rejection(leading: Leading) -> None:
    solo = leading(1, 2, 3)
    leadership = solo.core.leadership
    assert leadership is not None
    leadership.progress[2].become_probe(1, solo.now)
    solo.propose()
    assert 3 in [to for to, _ in solo.sent_values()]


def test_deferred_followers_apply_everything_without_further_writes(new_network: Callable[..., Network]) -> None:
    network = new_network(5, seed=3, settings=SETTINGS)
    network.elect()
    for _ in range(5):
        network.commit()
    network.run(100 * MS)
    assert len({node.applied_index for node in network.nodes.values()}) == 1


def test_two_deferred_followers_wait_twice_as_long(leading: Leading) -> None:
    solo = leading(1, 2, 3, 4, 5)
    solo.propose()
    solo.wait(2 * DELAY - 1)
    assert solo.sent_values() == [(2, 1), (3, 1)]
    solo.wait(1)
    assert solo.sent_values() == [(4, 1), (5, 1)]
