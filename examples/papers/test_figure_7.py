"""Raft paper, Figure 7: a new leader finds followers that lack entries, have extra ones, or both, and repairs them."""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=7, workers=0, engine="raft", heartbeat_ms=20, election_timeout_ms=100)

LEADER, A, B, C, D, E, F = "n1", "n2", "n3", "n4", "n5", "n6", "n7"
FIGURE = {  # the terms from its index 4 on; before that, all logs are the same
    LEADER: [4, 4, 5, 5, 6, 6, 6],
    A: [4, 4, 5, 5, 6, 6],
    B: [4],
    C: [4, 4, 5, 5, 6, 6, 6, 6],
    D: [4, 4, 5, 5, 6, 6, 6, 7, 7],
    E: [4, 4, 4, 4],
    F: [2, 2, 2, 3, 3, 3, 3, 3],
}


def lead(cluster: ClusterUnderTest, node: str, entries: int) -> None:
    """Elect a node, and let it append this many entries. The first is its no-op."""
    assert cluster.campaign(node)["won"]
    for _ in range(entries - 1):
        cluster.propose(node, "x", b"1")


def terms(cluster: ClusterUnderTest, node: str, last_common: dict[str, int]) -> list[int]:
    """Return the terms after the last common entry, which counts as term 1."""
    later = [entry for entry in cluster.entries(node) if entry["index"] > last_common["index"]]
    return [entry["term"] - last_common["term"] + 1 for entry in later]


def test_the_leader_makes_every_log_equal_to_its_own(zcluster_cluster: ClusterUnderTest) -> None:
    cluster = zcluster_cluster
    cluster.hold_elections()
    common = cluster.entries("leader")[-1]
    offset = common["index"] - 3
    cluster.drop("all", "all", kinds="Heartbeat")  # so no follower stays loyal to a leader

    cluster.drop([F, D, LEADER], "all", kinds="AppendRequest")
    lead(cluster, F, entries=3)  # term 2
    lead(cluster, F, entries=5)  # term 3

    cluster.drop([E, C], F, kinds="AppendRequest")
    cluster.drop(E, B, from_index=offset + 5)
    cluster.drop(E, [LEADER, A, C, D], from_index=offset + 6)
    lead(cluster, E, entries=4)  # term 4

    cluster.drop(C, [B, E], kinds="AppendRequest")
    cluster.drop(C, A, from_index=offset + 10)
    cluster.drop(C, [LEADER, D], from_index=offset + 11)
    lead(cluster, C, entries=2)  # term 5
    lead(cluster, C, entries=4)  # term 6
    lead(cluster, D, entries=2)  # term 7
    assert {node: terms(cluster, node, common) for node in cluster.nodes} == FIGURE

    assert cluster.campaign(LEADER)["votes"] == [LEADER, A, B, E, F]  # C and D have newer logs
    cluster.allow("all", "all")
    for node in cluster.nodes:
        assert terms(cluster, node, common) == [*FIGURE[LEADER], 8]
