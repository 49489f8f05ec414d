"""A client tracks the leader from announcements in any order, and chooses a node to ask when none replies."""

from __future__ import annotations

import itertools

from zcluster.base.types import MS, NO_REPLICA
from zcluster.client.session import ASK_NS, ASK_NS_MAX, Nodes


def make() -> Nodes:
    return Nodes((1, 2, 3), read_target=4)


def test_newest_term_with_a_leader_wins() -> None:
    news = [(1, 1, 1), (2, 2, 3), (3, 3, 5)]  # (sender, leader, term)
    for order in itertools.permutations(news):
        nodes = make()
        changes = [nodes.learn(*one) for one in order]
        assert (nodes.leader, nodes.term) == (3, 5)
        terms = [term for _, _, term in order]
        assert changes == [term == max(terms[: i + 1]) for i, term in enumerate(terms)], "old news change nothing"


def test_news_that_are_known_change_nothing() -> None:
    nodes = make()
    assert nodes.learn(1, 2, 4)
    assert not nodes.learn(3, 2, 4)
    assert not nodes.learn(3, NO_REPLICA, 4)


def test_candidates_term_is_not_remembered() -> None:
    """That term may vanish with a power cut, while the old leader goes on in its own."""
    nodes = make()
    nodes.learn(1, 2, 4)
    assert nodes.learn(3, NO_REPLICA, 9)
    assert (nodes.leader, nodes.term) == (NO_REPLICA, 4)
    assert not nodes.learn(3, 2, 4), "somebody who has not heard of the candidate yet"
    assert nodes.learn(2, 2, 4), "the leader itself: it still leads"
    assert nodes.leader == 2


def test_unknown_leader_is_a_stranger() -> None:
    nodes = make()
    assert nodes.learn(1, 9, 2)
    assert nodes.strangers == {9}
    nodes.add(9)
    assert (nodes.strangers, nodes.known) == (set(), {1, 2, 3, 9})


def test_nodes_are_asked_with_backoff() -> None:
    nodes = make()
    now, asked = 7, []
    while now < 5_000 * MS:
        if nodes.nodes_to_ask(now):
            asked.append(now)
            assert list(nodes.nodes_to_ask(now)) == []
        now = max(now + MS, nodes.ask_at)
    pauses = [after - before for before, after in itertools.pairwise(asked)]
    assert pauses[:5] == [ASK_NS, 2 * ASK_NS, 4 * ASK_NS, 8 * ASK_NS, ASK_NS_MAX]
    assert set(pauses[5:]) == {ASK_NS_MAX}
    assert nodes.searching
    nodes.learn(1, 2, 3)
    assert not nodes.searching
    nodes.nodes_to_ask(now)
    assert nodes.ask_at == now + ASK_NS, "the pauses begin anew"
    nodes.learn(1, 2, 3)
    assert not nodes.searching, "it leads still"


def test_removed_nodes_get_no_requests() -> None:
    nodes = make()
    assert nodes.keep({2, 8}) == [1, 3]
    assert list(nodes.nodes_to_ask(1)) == [2]
    assert nodes.read_target == 2
    assert not nodes.read_from(3)
    assert nodes.keep(()) == [2]
    assert nodes.read_target == NO_REPLICA


def test_the_read_target_goes_round() -> None:
    nodes = make()
    seen = []
    for _ in range(4):
        seen.append(nodes.read_target)
        nodes.change_read_target()
    assert seen == [2, 3, 1, 2]
    assert nodes.read_from(1)
    assert nodes.read_target == 1
