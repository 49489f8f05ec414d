"""Raft paper, section 5.4.1: a node refuses its vote to a candidate whose log is less up to date than its own."""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=3, workers=0, engine="raft", heartbeat_ms=20, election_timeout_ms=200)


def test_a_node_that_lacks_a_committed_entry_cannot_win(zcluster_cluster: ClusterUnderTest) -> None:
    cluster = zcluster_cluster
    cluster.hold_elections()
    cluster.transfer("n1")
    cluster.drop("n1", "n3")
    cluster.propose("n1", "x", b"1")
    assert cluster.entries("n1")[-1]["committed"]
    cluster.kill("n1")

    assert cluster.campaign("n3")["votes"] == ["n3"]
    assert cluster.campaign("n2")["votes"] == ["n2", "n3"]

    assert cluster.entries("n3") == cluster.entries("n2")
    assert cluster.connect().kv.get("x") == b"1"
