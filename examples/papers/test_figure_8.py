"""Raft paper, Figure 8: an entry of an older term is on a majority, and may still be overwritten.

The leaders' no-ops play the figure's entries of terms 3 and 4.
"""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=5, workers=0, engine="raft", heartbeat_ms=20, election_timeout_ms=200)


def terms(cluster: ClusterUnderTest, index: int) -> list[list[int]]:
    """Return each node's terms from `index` on. As in the figure, the entry before it counts as term 2."""
    logs = [{entry["index"]: entry["term"] for entry in cluster.entries(node)} for node in cluster.nodes]
    return [[term - log[index - 1] + 2 for at, term in log.items() if at >= index] for log in logs]


def step_a(cluster: ClusterUnderTest) -> int:
    cluster.hold_elections()
    cluster.transfer("n1")
    cluster.campaign("n1")  # begins term 2
    cluster.drop("n1", "n3,n4,n5")
    index = cluster.propose("n1", "x", b"old")
    assert terms(cluster, index) == [[2], [2], [], [], []]
    return index


def step_b(cluster: ClusterUnderTest, index: int) -> None:
    cluster.kill("n1")
    cluster.drop("n5", "all", kinds="AppendRequest")
    assert cluster.campaign("n5")["votes"] == ["n3", "n4", "n5"]
    assert terms(cluster, index) == [[2], [2], [], [], [3]]


def step_c(cluster: ClusterUnderTest, index: int) -> None:
    cluster.kill("n5")
    cluster.start("n1")
    cluster.allow("n1", "n3")
    cluster.drop("n1", "n2,n3", from_index=index + 1)
    assert not cluster.campaign("n1")["won"]  # n3 has voted in term 3
    assert cluster.campaign("n1")["won"]
    assert terms(cluster, index) == [[2, 4], [2], [2], [], [3]]
    assert not cluster.entries("n1")[-2]["committed"]


def step_d(cluster: ClusterUnderTest, index: int) -> None:
    cluster.kill("n1")
    cluster.start("n5")
    cluster.allow("n5", "all")
    assert not cluster.campaign("n5")["won"]  # n2 and n3 have voted in term 4
    assert cluster.campaign("n5")["won"]
    cluster.start("n1")
    cluster.allow("all", "all")
    assert terms(cluster, index) == [[3, 5]] * 5


def step_e(cluster: ClusterUnderTest, index: int) -> None:
    cluster.allow("n1", "n2,n3")
    assert cluster.entries("n1")[-2]["committed"]
    cluster.kill("n1")
    cluster.start("n5")
    cluster.campaign("n5")
    assert cluster.campaign("n5")["votes"] == ["n4", "n5"]
    assert terms(cluster, index) == [[2, 4], [2, 4], [2, 4], [], [3]]


def test_d_overwrites_the_entry_that_a_majority_held(zcluster_cluster: ClusterUnderTest) -> None:
    index = step_a(zcluster_cluster)
    for step in step_b, step_c, step_d:
        step(zcluster_cluster, index)
    zcluster_cluster.heal()
    assert zcluster_cluster.connect().kv.get("x") is None


def test_e_commits_the_entry_with_one_of_the_current_term(zcluster_cluster: ClusterUnderTest) -> None:
    index = step_a(zcluster_cluster)
    for step in step_b, step_c, step_e:
        step(zcluster_cluster, index)
    zcluster_cluster.heal()
    assert zcluster_cluster.connect().kv.get("x") == b"old"
