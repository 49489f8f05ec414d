"""A real Paxos cluster with a non-majority accept quorum serves as long as the quorums that it needs are alive.

Source: Howard, Malkhi and Spiegelman, "Flexible Paxos" (2016).
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.depth import PACE_S
from tests.e2e.judging import STEADY_MS, STRONG, assert_linearizable, wait_answers
from tests.polling import eventually
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.chaos.traffic import Traffic

UNANSWERED = (zcluster.NoQuorum, zcluster.Unknown)
"""The errors of an unanswered write. It is `Unknown` if the receiving node had just died or could no longer reply."""


def flexible(nodes: int = 5, accept_quorum: int = 2, **settings: Any) -> zcluster.LocalCluster:
    """Its proposer may be one that could not be elected again: it must not lose touch because the machine is busy."""
    steady = {"election_timeout_ms": STEADY_MS, **settings}
    return zcluster.LocalCluster(nodes=nodes, workers=0, engine="paxos", accept_quorum=accept_quorum, **steady)


def put_until(client: zcluster.Client, key: str, value: bytes, seconds: float) -> float:
    """Tries until it is surely stored; returns the seconds that it took."""
    began = time.monotonic()
    while True:
        try:
            client.kv.put(key, value, timeout=1)
            return time.monotonic() - began
        except UNANSWERED:  # refused, or perhaps stored: the same is written again
            assert time.monotonic() - began < seconds


def test_two_of_five_write_and_four_of_five_elect(tmp_path: Path) -> None:
    with flexible() as cluster, cluster.connect() as client:
        proposer = cluster.wait_leader()
        others = [node for node in cluster.nodes.values() if node.name != proposer.name]
        with Traffic(cluster.connect, seed=1, consistency=STRONG, pace_s=PACE_S) as traffic:
            traffic.wait_progress(10)
            for node in others[:3]:
                node.kill()
            traffic.wait_progress(10)
            wait_answers(traffic)
            # Two of five are left: reads and writes go on, because the proposer lives.
            assert cluster.wait_leader().name == proposer.name
            status = cluster.status()
            assert (status["state"], status["quorum"], status["electable"]) == ("degraded", True, False)
            assert "no_successor" in [problem["code"] for problem in status["problem_details"]]
        assert_linearizable(traffic, tmp_path)
        client.kv.put("last", b"of the old proposer")
        proposer.kill()
        with pytest.raises(UNANSWERED):
            client.kv.put("refused", b"", timeout=2)
        for node in others[:2]:  # three of five: a majority, and yet one too few
            node.start()
            cluster.wait(node.name)
        with pytest.raises(UNANSWERED):
            client.kv.put("refused", b"", timeout=2)
        assert cluster.leader is None
        assert cluster.status()["state"] == "no_quorum"
        others[2].start()
        seconds = put_until(client, "next", b"x", 60)
        print(f"the first write {1000 * seconds:.0f} ms after the fourth of five was started")
        assert client.kv.get("last") == b"of the old proposer"
        assert cluster.status()["state"] == "degraded"
        proposer.start()
        cluster.wait_healthy()


def test_with_four_of_five_to_write_two_of_five_elect() -> None:
    with flexible(accept_quorum=4) as cluster, cluster.connect() as client:
        client.kv.put("k", b"1")
        proposer = cluster.wait_leader()
        proposer.kill()
        client.kv.put("k", b"2")  # four are left
        second = cluster.wait_leader()
        follower = next(node for node in cluster.nodes.values() if node.alive and node.name != second.name)
        follower.kill()
        with pytest.raises(UNANSWERED):
            client.kv.put("k", b"3", timeout=2)
        assert cluster.status()["state"] == "no_quorum"
        proposer.start()
        put_until(client, "k", b"4", 60)
        assert client.kv.get("k") == b"4"


def test_members_change_and_all_agree_on_the_quorum(tmp_path: Path) -> None:
    """Down to as many as it takes, up to more than before, a disk replaced: the quorum stays what it was."""
    data = tmp_path / "data"
    with flexible(data_dir=data) as cluster, cluster.connect() as client:
        client.kv.put("k", b"1")
        with pytest.raises(zcluster.InvalidInput, match="accept_quorum 2 needs at least 2 nodes, not 1"):
            cluster.scale(1)
        for nodes in (2, 6, 5):
            cluster.scale(nodes)
            client.kv.put("k", b"%d" % nodes)
            assert agreed(cluster) == {2}
            quorums = cluster.status()["quorums"]
            assert (quorums["write"], quorums["leader"]) == (2, max(2, nodes - 1))
        lost = next(node for node in cluster.nodes.values() if node.name != cluster.wait_leader().name)
        lost.kill()
        lost.wipe()
        lost.start()
        cluster.wait_healthy()
        assert agreed(cluster) == {2}
        cluster.checkpoint()
    with pytest.raises(zcluster.Conflict, match="accept_quorum is 2, not 4"):
        flexible(accept_quorum=4, data_dir=data)
    with flexible(data_dir=data) as cluster, cluster.connect() as client:
        assert agreed(cluster) == {2}
        assert client.kv.get("k") == b"5"


def agreed(cluster: Cluster) -> set[int]:
    """The quorums that the replicas go by, once all of them are up to date."""
    cluster.wait_healthy()
    return {node["accept_quorum"] for node in cluster.status()["nodes"]}


def test_dead_nodes_can_be_removed_where_nobody_else_could_be_elected() -> None:
    with flexible() as cluster, cluster.connect() as client:
        cluster.transfer("n1")
        for name in ("n3", "n4", "n5"):
            cluster.nodes[name].kill()
        client.kv.put("k", b"1")
        assert not cluster.status()["electable"]
        cluster.scale(2)
        assert list(cluster.nodes) == ["n1", "n2"]
        assert cluster.status()["electable"]
        cluster.scale(5)
        assert client.kv.get("k") == b"1"


def test_a_replica_made_for_another_quorum_does_not_start() -> None:
    """Two that mean different quorums by the same log could choose two values. So each refuses its data."""
    cluster, _ = lifecycle.up("default", {"nodes": 3, "workers": 0, "engine": "paxos", "accept_quorum": 2})
    try:
        cluster.down()
        path = cluster.directory / "cluster.json"
        before = path.read_bytes()
        described = json.loads(before)
        described["settings"]["accept_quorum"] = 1
        path.write_text(json.dumps(described))
        with pytest.raises(zcluster.Degraded):
            lifecycle.up("default", {}, 60)
        for attempt in eventually():
            with attempt:
                status = cluster.status()
                assert all(node["failure_code"] == "QuorumChanged" for node in status["nodes"])
        assert "restore_accept_quorum" in [fix["first"] for fix in status["fix_details"]]
        cluster.down()
        path.write_bytes(before)
        assert lifecycle.up("default", {}, 30)[1]["accept_quorum"] == 2
    finally:
        cluster.down(purge=True)
