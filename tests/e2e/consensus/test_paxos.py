"""A real Multi-Paxos cluster stays linearizable through kills and membership changes."""

from __future__ import annotations

from pathlib import Path

import zcluster
from tests.depth import PACE_S, SEED, deep
from tests.e2e.judging import STRONG, assert_linearizable
from zcluster.chaos.traffic import Traffic


def square(number: int) -> int:
    return number * number


def test_history_is_linearizable_whichever_node_dies(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with zcluster.LocalCluster(engine="paxos", workers=1, data_dir=directory, checkpoint_bytes=50_000) as cluster:
        with Traffic(cluster.connect, seed=SEED, consistency=STRONG, prefix="first-", pace_s=PACE_S) as traffic:
            for _ in range(deep(2)):
                proposer = cluster.wait_leader()
                proposer.kill()
                traffic.wait_progress(10)
                proposer.start()
                traffic.wait_progress(10)
            everybody = list(cluster.nodes.values())
            for node in everybody:
                node.kill()
            for node in everybody:
                node.start()
            traffic.wait_progress(10)
            cluster.scale(4)
            traffic.wait_progress(10)
            cluster.wait_leader().kill()
            traffic.wait_progress(10)
            cluster.scale(3)
            traffic.wait_progress(10)
        assert_linearizable(traffic, tmp_path)
        with cluster.connect() as client:
            assert client.submit(square, 12).result(timeout=30) == 144
            client.kv.put("kept", b"x")
    with (
        zcluster.LocalCluster(engine="paxos", workers=1, data_dir=directory) as cluster,
        cluster.connect() as client,
    ):
        assert len(cluster.nodes) == 3
        assert client.kv.get("kept") == b"x"
        with Traffic(cluster.connect, seed=SEED + 1, prefix="second-", pace_s=PACE_S) as traffic:
            traffic.wait_progress(10)
        assert_linearizable(traffic, tmp_path, answers_min=20)
