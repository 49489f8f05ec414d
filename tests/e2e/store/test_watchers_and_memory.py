"""Real replicas end watches, report previous values, warn about the quota, and handle running out of memory."""

from __future__ import annotations

import resource
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import zcluster
from tests.polling import Polling
from tests.skips import linux_only
from zcluster.metrics.collect import collect


@pytest.fixture(scope="module")
def shared() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0, watchers_max=2, quota_bytes=1 << 20) as cluster:
        yield cluster


def await_node(cluster: zcluster.LocalCluster, holds: Callable[[dict[str, Any]], object]) -> None:
    """Gives up before the leader would drop a silent watch by itself."""
    polling = Polling(18)
    while not holds(node := cluster.status()["nodes"][0]):
        polling.pause(node)


def test_closed_dropped_and_disconnected_watches_stop_counting(shared: zcluster.LocalCluster) -> None:
    with shared.connect() as client:
        watches = [client.kv.watch("a"), client.kv.watch("b")]
        await_node(shared, lambda node: node.get("watches") == 2)
        watches[0].close()
        await_node(shared, lambda node: node.get("watches") == 1)
        watches[1] = client.kv.watch("c")
        revision = client.kv.put("c", b"")
        assert watches[1].next(timeout=30) == ("c", b"", revision)
        await_node(shared, lambda node: node.get("watches") == 1)
    await_node(shared, lambda node: node.get("watches") == 0)


def test_previous_values(shared: zcluster.LocalCluster) -> None:
    with shared.connect() as client, client.kv.watch("p", previous=True) as watch:
        client.kv.put("p", b"1")
        client.kv.put("p", b"2")
        client.kv.delete("p")
        changes = [watch.next(timeout=30) for _ in range(3)]
        assert [(change.previous, change.value) for change in changes] == [(None, b"1"), (b"1", b"2"), (b"2", None)]


def test_status_and_metrics_warn_before_the_quota(shared: zcluster.LocalCluster) -> None:
    with shared.connect() as client:
        client.kv.put("large", bytes(900_000))
        await_node(shared, lambda node: node.get("quota_bytes"))
        status = shared.status()
        assert (status["state"], [problem["code"] for problem in status["problem_details"]]) == (
            "healthy",
            ["quota_near"],
        )
        assert status["fix"][0].endswith("config set quota_bytes 2097152")
        values = {sample.metric: sample.value for sample in collect(shared)}
        assert 900_000 < values["zcluster_store_bytes"] < values["zcluster_store_quota_bytes"] == 1 << 20
        client.kv.delete("large")
        assert shared.status()["problems"] == []


@linux_only("view of a process's memory limits")
def test_replica_without_memory_stays_down_and_says_so(shared: zcluster.LocalCluster) -> None:
    with shared.connect() as client:
        client.kv.put("kept", b"v")
        resource.prlimit(shared.status()["nodes"][0]["pid"], resource.RLIMIT_DATA, (1 << 20, resource.RLIM_INFINITY))

        def dies_of_a_write(node: dict[str, Any]) -> bool:
            with suppress(zcluster.Error):
                for _ in range(100):
                    client.kv.put("large", bytes(50_000), timeout=0.2)
            return bool(node["state"] == "down")

        await_node(shared, dies_of_a_write)
        status = shared.status()
        assert (status["nodes"][0]["failure_code"], status["nodes"][0]["restarts"]) == ("OutOfMemory", 0)
        assert [fix["first"] for fix in status["fix_details"]] == ["free_memory"]
        shared.start("n1")
        assert client.kv.get("kept", timeout=30) == b"v"
