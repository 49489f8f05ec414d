"""Paxos Made Simple, section 2.4: two proposers outbid each other between their phases, so that nothing is chosen."""

import pytest

from zcluster.testing import ClusterUnderTest

pytestmark = pytest.mark.zcluster(nodes=3, workers=0, engine="paxos", heartbeat_ms=20, election_timeout_ms=200)


def test_no_value_is_chosen_until_one_proposer_gives_way(zcluster_cluster: ClusterUnderTest) -> None:
    cluster = zcluster_cluster
    cluster.hold_elections()
    cluster.transfer("n1")
    cluster.drop("n1,n3", "n1,n3")  # the rivals hear only the acceptor n2
    cluster.drop("all", "all", kinds="Heartbeat")  # so n2 stays loyal to neither

    proposer, rival = "n1", "n3"
    for _ in range(4):
        assert cluster.campaign(rival)["won"]  # phase 1: n2 promises a higher ballot
        cluster.propose(proposer, "outbid", b"1")  # phase 2 of the lower ballot: n2 rejects it
        assert not cluster.entries(proposer)[-1]["committed"]
        assert ["outbid"] not in [entry["keys"] for entry in cluster.entries("n2")]
        proposer, rival = rival, proposer

    cluster.propose(proposer, "chosen", b"1")  # this time, the rival keeps still
    last = cluster.entries(proposer)[-1]
    assert (last["keys"], last["committed"]) == (["chosen"], True)
