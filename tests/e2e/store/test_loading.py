"""A start waits until the store is loaded, and a node that takes long to load it has not failed."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.cli.commands import in_process
from tests.e2e.judging import STEADY_MS, both_engines
from tests.e2e.node_programs import LOADING
from tests.polling import Polling, eventually
from zcluster.admin import lifecycle, loading
from zcluster.admin.cluster import Cluster
from zcluster.machines.kv.listings import INDEX_LAG_MAX
from zcluster.system import control

PATIENCE_S = 300


@pytest.fixture
def held_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (LOADING,)})


@pytest.fixture
def cluster(held_nodes: None, private_home: Path) -> Iterator[Cluster]:
    started, _ = lifecycle.up("default", {"workers": 0})
    yield started
    lifecycle.down("default", 0)


def fill(cluster: Cluster, count: int = 3 * INDEX_LAG_MAX, value: bytes = b"x") -> None:
    with cluster.connect() as client:
        for first in range(0, count, 1000):
            with client.kv.pipeline(timeout=PATIENCE_S) as pipeline:
                for number in range(first, min(count, first + 1000)):
                    pipeline.put(f"k{number}", value)


def transfers(cluster: Cluster) -> list[bool]:
    return [event["delivered"] for event in cluster.events() if event["event"] == "checkpoint_sent"]


@both_engines
@pytest.mark.deep(keep=["raft"])
def test_up_waits_until_all_nodes_have_replayed_and_sorted(cluster: Cluster) -> None:
    fill(cluster)
    followers = cluster.resolve("followers")
    holds = [cluster.directory / f"{followers[0]}.replay", cluster.directory / f"{followers[1]}.sort"]
    for name, hold in zip(followers, holds, strict=True):
        cluster.kill(name)
        hold.touch()
        cluster.start(name)
        cluster.wait_healthy()

    done = in_process("up", "--wait", "0", "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["ready"]) == (0, False)
    assert "not loaded yet" in done.stderr and set(followers) <= set(report["loading"])

    told = []

    def release(event: str, facts: dict[str, Any]) -> None:
        told.append(event)
        if event == "loading" and holds:
            holds.pop().unlink()

    _, report = lifecycle.up("default", {}, PATIENCE_S, release)
    assert (holds, told[-1], report["loading"]) == ([], "loaded", [])


@pytest.mark.usefixtures("held_nodes", "private_home")
def test_store_that_is_not_replayed_is_not_taken_for_empty() -> None:
    cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 0})
    try:
        assert loading.is_empty(cluster.describe())
        fill(cluster)
        cluster.kill("n1")
        (cluster.directory / "n1.replay").touch()
        cluster.start(wait=True)
        assert not loading.is_empty(cluster.describe())
    finally:
        lifecycle.down("default", 0)


@pytest.mark.usefixtures("held_nodes")
def test_local_cluster_and_restart_wait_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0, data_dir=tmp_path / "kept") as cluster:
        fill(cluster)
    (cluster.directory / "n1.sort").touch()
    wait_loaded = loading.wait_loaded
    monkeypatch.setattr(loading, "wait_loaded", lambda access, nodes, give_up: wait_loaded(access, nodes, 0))
    with zcluster.LocalCluster(data_dir=tmp_path / "kept") as cluster:
        assert caplog.text.count("not loaded yet on n1") == 1
        cluster.restart()
        assert caplog.text.count("not loaded yet on n1") == 2


@pytest.mark.usefixtures("held_nodes")
def test_sender_waits_while_its_checkpoint_is_loaded() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        with cluster.connect() as client:
            for _ in range(40):
                client.kv.put("k", bytes(200_000))
        cluster.checkpoint()
        cluster.scale(2)
        for attempt in eventually():
            with attempt:
                assert transfers(cluster) == [True]


@both_engines
@pytest.mark.deep
def test_node_joins_a_gigabyte_under_writes_with_one_transfer() -> None:
    value = os.urandom(500)
    with zcluster.LocalCluster(nodes=1, workers=0, quota_bytes=2 << 30, election_timeout_ms=STEADY_MS) as cluster:
        fill(cluster, 2_000_000, value)
        cluster.checkpoint(timeout=PATIENCE_S)
        with ThreadPoolExecutor(1) as thread:
            joined = thread.submit(cluster.scale, 2)
            polling = Polling(PATIENCE_S)
            while not joined.done():
                fill(cluster, 200, value)
                assert "node_stuck" not in [problem["code"] for problem in cluster.status()["open_problem_details"]]
                polling.pause()
            joined.result()
        for attempt in eventually():
            with attempt:
                assert transfers(cluster) == [True]
        assert cluster.verify(PATIENCE_S)["equal"]
