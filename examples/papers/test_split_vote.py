"""Raft paper, section 5.2: two candidates split the votes of a term, so that it has no leader."""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=5, workers=0, engine="raft", heartbeat_ms=20, election_timeout_ms=200)


def test_a_split_vote_elects_no_leader_and_the_next_term_does(zcluster_cluster: ClusterUnderTest) -> None:
    cluster = zcluster_cluster
    cluster.hold_elections()
    cluster.transfer("n5")
    cluster.kill("n5")
    cluster.drop("n1", "n3,n4", kinds="VoteRequest")  # as if n3's requests had been faster

    first, second = cluster.campaign("n1"), cluster.campaign("n3")

    assert first["term"] == second["term"]
    assert (first["won"], first["votes"]) == (False, ["n1", "n2"])
    assert (second["won"], second["votes"]) == (False, ["n3", "n4"])  # n1 and n2 were asked, but have voted

    third = cluster.campaign("n3")  # normally, the node whose random timeout ends first
    assert (third["won"], third["term"]) == (True, first["term"] + 1)
