"""A second `up` restarts the missing processes and reports them."""

from __future__ import annotations

from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import up


def test_second_up_brings_nodes_back(cluster: Cluster) -> None:
    cluster.nodes["n1"].kill()
    cluster.pause("n2,router,n3.w1")
    status = cluster.status()
    problems = {(problem["code"], *problem["nodes"]) for problem in status["problem_details"]}
    assert problems >= {("node_paused", "n2"), ("router_paused",), ("worker_paused", "n3.w1")}
    assert status["fix"] == ["zcluster start n1", "zcluster resume n2 router n3.w1"]
    _, report = up("default", {})
    assert (report["started"], report["resumed"]) == (["n1"], ["n2", "router", "n3.w1"])
    _, report = up("default", {})
    assert (report["started"], report["resumed"]) == ([], [])


def test_up_while_cluster_stops(cluster: Cluster) -> None:
    told: list[str] = []

    def stop_once(event: str, facts: object) -> None:
        if not told:
            cluster.down(5)
        told.append(event)

    _, report = up("default", {}, progress=stop_once)
    assert told[:2] == ["found", "started"]
    assert (report["already_running"], cluster.status()["state"]) == (False, "healthy")


def test_paused_worker_is_not_healthy(cluster: Cluster) -> None:
    cluster.pause("n3.w1")
    assert cluster.status()["state"] == "degraded"
    cluster.resume("n3.w1")
    assert cluster.status()["state"] == "healthy"
