"""Raft paper, section 7: a leader that has discarded the entries that a follower lacks sends a snapshot instead."""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=3, workers=0, engine="raft", heartbeat_ms=20, election_timeout_ms=200)


def test_a_follower_behind_the_leaders_log_gets_its_checkpoint(zcluster_cluster: ClusterUnderTest) -> None:
    cluster = zcluster_cluster
    cluster.hold_elections()
    cluster.transfer("n1")
    cluster.drop("n1", "n3")
    cluster.propose("n1", "x", b"1")
    cluster.checkpoint(trim=True)
    assert cluster.entries("n1") == []
    client = cluster.connect()
    assert client.kv.get("x", node="n3") is None

    with cluster.messages() as seen:
        cluster.allow("n1", "n3")

    arrived = [(one.kind, one.sender, one.receiver) for one in seen.messages if one.fate == "arrived"]
    assert ("InstallSnapshot", "n1", "n3") in arrived
    assert client.kv.get("x", node="n3") == b"1"
    assert cluster.entries("n3") == []  # it has the value, but has never had the entry
