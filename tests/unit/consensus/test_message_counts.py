"""A write and a leader change take as many messages in each engine as docs/internals/consensus.md says.

Messages of each kind are counted as they are sent. How many of them, and how many syncs, follow one after the other is
read off the clock: in one world a message takes a millisecond and a disk nothing, in the other one it is the opposite.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.unit.consensus.network import Network
from zcluster.base.types import MS, PAXOS, RAFT

IDLE = 500 * MS
AT_ONCE = (0, 0)
A_MILLISECOND = (MS, MS)

# kind: how many to or from each of the others; of those that live, for replies.
WRITE = {
    "raft": ({"AppendRequest"}, {"AppendReply"}),
    "paxos": ({"Accept"}, {"Accepted"}),
}
ROUND = ({"Heartbeat"}, {"HeartbeatReply"})
PROVEN_DEATH = {
    "raft": (
        {"PreVoteRequest", "VoteRequest", "Heartbeat", "AppendRequest"},
        {"PreVoteReply", "VoteReply", "HeartbeatReply", "AppendReply"},
    ),
    "paxos": ({"Prepare", "Heartbeat", "Accept"}, {"Promised", "HeartbeatReply", "Accepted"}),
}
SILENCE = {
    "raft": PROVEN_DEATH["raft"],
    "paxos": (PROVEN_DEATH["paxos"][0] | {"TrialPrepare"}, PROVEN_DEATH["paxos"][1] | {"TrialPromise"}),
}


def idle_network(engine: str, nodes: int, **options: Any) -> Network:
    """Somebody leads, everybody has everything, and nothing is under way."""
    network = Network(nodes, engine=engine, **options)
    network.elect()
    network.settle()
    network.run(IDLE)
    return network


def count_messages(network: Network) -> Counter[str]:
    """Counts from now on."""
    sent: Counter[str] = Counter()

    def note(sender: int, to: int, message: object) -> bool:
        sent[type(message).__name__] += 1
        return False

    network.drop = note
    return sent


def kill_leader(network: Network, *, proven: bool) -> None:
    leader = network.leader()
    incarnation = network.nodes[leader].incarnation
    network.crash(leader, tell=False)
    if proven:
        for node in network.nodes.values():
            network._lost(node, leader, incarnation)


def run_until_opened(network: Network, by: int = 0) -> None:
    """Until somebody (`by`) leads whose first value is chosen: from then on it serves."""
    network.run_until(
        lambda: (
            network.leader()
            and network.leader() == (by or network.leader())
            and network.core(network.leader()).status().term_started_committed
        )
    )


def expected(kinds: tuple[set[str], set[str]], asked: int, answering: int) -> dict[str, int]:
    requests, replies = kinds
    return dict.fromkeys(requests, asked) | dict.fromkeys(replies, answering)


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("engine", [RAFT, PAXOS])
@pytest.mark.parametrize("writes", [1, 64])
def test_write_costs_one_request_and_reply_per_follower(engine: str, nodes: int, writes: int) -> None:
    network = idle_network(engine, nodes)
    sent = count_messages(network)
    leader = network.leader()
    for _ in range(writes):
        index, _ = network.core(leader).propose(b"x", network.now)
    network.pump(network.nodes[leader])
    network.run_until(lambda: all(node.applied_index >= index for node in network.nodes.values()))
    request, reply = WRITE[engine]
    others = nodes - 1
    assert {kind: count for kind, count in sent.items() if kind not in ROUND[0] | ROUND[1]} == expected(
        (request, reply), others, others
    )


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("engine", [RAFT, PAXOS])
@pytest.mark.parametrize(("proven", "kinds"), [(True, PROVEN_DEATH), (False, SILENCE)])
def test_messages_from_leaders_death_to_service(engine: str, nodes: int, proven: bool, kinds: Any) -> None:
    network = idle_network(engine, nodes)
    sent = count_messages(network)
    kill_leader(network, proven=proven)
    run_until_opened(network)
    assert dict(sent) == expected(kinds[engine], nodes - 1, nodes - 2)


@pytest.mark.parametrize(
    ("engine", "event", "hops", "syncs"),
    [
        ("raft", "write", 2, 1),
        ("paxos", "write", 2, 1),
        ("raft", "proven death", 6, 3),
        ("paxos", "proven death", 4, 3),
        ("raft", "silence", 6, 3),
        ("paxos", "silence", 6, 3),
        ("raft", "hand-over", 5, 3),
        ("paxos", "hand-over", 5, 3),
    ],
)
def test_messages_and_syncs_one_after_other(engine: str, event: str, hops: int, syncs: int) -> None:
    """After silence: counted from the first question, for the time before is the election timeout."""
    for of, delays in ((hops, (A_MILLISECOND, AT_ONCE)), (syncs, (AT_ONCE, A_MILLISECOND))):
        network = idle_network(engine, 3, delay=delays[0], disk_delay=delays[1])
        began = network.now
        if event == "write":
            network.commit()
        elif event == "hand-over":
            leader = network.leader()
            successor = 1 + leader % 3
            network.core(leader).transfer_leadership(successor, network.now)
            network.pump(network.nodes[leader])
            run_until_opened(network, successor)
        else:
            kill_leader(network, proven=event == "proven death")
            if event == "silence":
                sent = count_messages(network)
                network.run_until(lambda sent=sent: sent)
                began = network.now
            run_until_opened(network)
        assert (network.now - began) / MS == of
