"""What a user sees of checkpoints that cannot be stored or read, and of writes that are not yet synced."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.e2e.judging import STEADY_MS, both_engines, state, wait_applied, wait_synced
from tests.polling import eventually, until
from zcluster.admin import lifecycle
from zcluster.metrics.collect import collect


@both_engines
@pytest.mark.deep(keep=["raft"])
def test_follower_that_cannot_store_a_checkpoint_is_named() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        away = next(name for name in cluster.nodes if name != cluster.wait_leader().name)
        where = ("-c", str(cluster.directory))
        z(*where, "partition", away)
        checkpoints = cluster.spec.data_directory(away) / "checkpoints"
        checkpoints.rename(checkpoints.with_name("hidden"))
        for _ in range(40):
            client.kv.put("k", bytes(200_000))
        cluster.checkpoint()
        z(*where, "heal")
        until(lambda: "node_stuck" in [problem["code"] for problem in cluster.status()["open_problem_details"]])
        for attempt in eventually():
            shown = z(*where, "status").stdout
            with attempt:
                assert f"{away} cannot catch up" in shown and "could not create" in shown
        checkpoints.with_name("hidden").rename(checkpoints)
        wait_applied(cluster, away)
        until(lambda: not cluster.status()["open_problems"])


def test_unsynced_writes_are_shown() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0, durability="buffered:60s") as cluster, cluster.connect() as client:
        client.kv.put("k", bytes(5000))
        until(lambda: state(cluster, "n1")["unsynced_ms"] > 0)
        node = state(cluster, "n1")
        assert node["unsynced_bytes"] > 5000 and node["unsynced_ms"] < node["loss_window_ms"] == 61_000
        assert "Unsynced: n1 " in z("-c", str(cluster.directory), "status").stdout
        lines = z("-c", str(cluster.directory), "metrics").stdout.splitlines()
        seconds, size = sorted(float(line.split()[-1]) for line in lines if line.startswith("zcluster_log_unsynced"))
        assert 0 < seconds < 61 and size > 5000


STALLING_DISK = """
import os, time
def stalling(sync):
    def call(descriptor):
        while os.path.exists(__file__ + ".stalled"):
            time.sleep(0.02)
        return sync(descriptor)
    return call
os.fsync, os.fdatasync = stalling(os.fsync), stalling(os.fdatasync)
"""


@pytest.mark.parametrize("durability", ["fsync", "buffered"])
def test_stalled_disk_is_a_problem_until_it_answers(tmp_path: Path, monkeypatch, durability: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(STALLING_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr("zcluster.admin.status.judge.STALLED_MS", 1000)
    cluster = zcluster.LocalCluster(nodes=3, workers=0, durability=durability, election_timeout_ms=STEADY_MS)
    with cluster, cluster.connect() as client:
        client.kv.put("k", b"before")
        wait_synced(cluster)  # a leader whose disk is behind would hand over, and no election can end during the stall
        (tmp_path / "sitecustomize.py.stalled").touch()
        with suppress(zcluster.Error):
            client.kv.put("k", b"during", timeout=1)
        until(lambda: "disk_stalled" in [problem["code"] for problem in cluster.status()["problem_details"]])
        samples = list(collect(cluster))
        assert max(sample.value for sample in samples if sample.metric == "zcluster_disk_wait_seconds") >= 1
        assert ("zcluster_state", ("degraded",), 1) in samples
        told = []
        lifecycle.up(str(cluster.directory), {}, progress=lambda event, facts: told.append(facts.get("text", "")))
        assert any("has not finished a sync" in text for text in told)
        (tmp_path / "sitecustomize.py.stalled").unlink()
        until(lambda: not cluster.status()["open_problems"])


def test_backup_of_an_idle_node_replaces_its_damaged_checkpoint(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.checkpoint()
        max(cluster.spec.data_directory("n1").glob("checkpoints/*.ckpt")).write_bytes(b"damaged")
        assert cluster.backup(tmp_path / "backup")["keys"] == 1
