"""The launcher starts and stops real replicas, routers and workers. These tests use no stand-in processes."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from tests.e2e.supervisor.conftest import pids, started_below
from tests.e2e.supervisor.owners import assert_nothing_left, end, line_of, script
from tests.polling import until
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import up
from zcluster.admin.local import LocalCluster
from zcluster.config import load_spec
from zcluster.errors import Degraded
from zcluster.system import control


@pytest.fixture(autouse=True)
def real_commands(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", control.DEFAULT_COMMANDS)


def test_life_of_a_cluster(home: Path) -> None:
    cluster, told = up("default", {})
    try:
        assert told["seconds"] > 0
        until(lambda: load_spec(cluster.directory).created)
        first = cluster.wait_leader()
        first.kill()
        second = cluster.wait_leader()
        assert second != first
        second.pause()
        assert cluster.leader != second
        second.resume()
        first.start()
        status = cluster.wait_healthy()
        assert status["term"] > 1
        assert all(node["disk_bytes"] > 0 for node in status["nodes"])
        until(lambda: all(node["commit_index"] > 0 for node in cluster.status()["nodes"]))
        assert all(node["loss_window_ms"] == 0 for node in status["nodes"])
        assert set(cluster.checkpoint()) == {"n1", "n2", "n3"}
    finally:
        cluster.down(5)
    assert started_below(home) == []
    again, _ = up("default", {})
    assert again.status()["state"] == "healthy"
    assert Cluster(again.directory).down(5, purge=True)


def test_sigkill_of_everything(home: Path) -> None:
    with LocalCluster(nodes=1) as cluster:
        for name, pid in pids(cluster).items():
            os.kill(pid, signal.SIGKILL)
            until(lambda name=name, pid=pid: pids(cluster).get(name) not in (None, pid))
        cluster.wait("healthy")
    assert_nothing_left(home)


def test_intentional_kill_charges_no_attempt(home: Path, tmp_path: Path) -> None:
    """More deliberate kills, of the worker and of its whole node, than a task has attempts."""
    place = str(tmp_path)

    def slow() -> int:
        (Path(place) / f"{os.getpid()}").touch()
        while len(list(Path(place).glob("[0-9]*"))) < 6:
            time.sleep(0.01)
        return len(list(Path(place).glob("[0-9]*")))

    with LocalCluster(nodes=1, attempts_max=2) as cluster, cluster.connect() as client:
        future = client.submit(slow)
        for number in range(1, 6):
            until(lambda number=number: len(list(tmp_path.glob("[0-9]*"))) == number)
            if number % 2:
                cluster.workers[0].kill()
            else:
                cluster.nodes["n1"].kill()
                cluster.nodes["n1"].start()
        assert future.result(60) == 6
    assert_nothing_left(home)


def cluster_with_log_cut_below_checkpoint(engine: str):
    cluster, _ = up("default", {"workers": 0, "engine": engine})
    with cluster.connect() as client:
        cluster.transfer(next(name for name in cluster.nodes if name != cluster.wait_leader().name))
        client.kv.put("k", b"v")  # in a term that the beginning of the log knows nothing of
    assert len(cluster.checkpoint()) == 3
    cluster.down(60)
    wal = cluster.directory / "data" / "n2" / "wal"
    for log in wal.glob("*.wal"):
        os.truncate(log, 200)
    (wal / "proof").unlink()  # it knows the vote too
    return cluster


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["raft"])
def test_witness_gives_back_the_vote_of_a_cut_log(home: Path, engine: str) -> None:
    cluster = cluster_with_log_cut_below_checkpoint(engine)
    up("default", {})
    until(lambda: '"repaired"' in (cluster.directory / "logs" / "events.jsonl").read_text())
    cluster.transfer("n2")
    with cluster.connect() as client:
        assert client.kv.get("k") == b"v"
    cluster.down(5, purge=True)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["paxos"])
def test_log_cut_below_checkpoint(home: Path, engine: str) -> None:
    cluster = cluster_with_log_cut_below_checkpoint(engine)
    (cluster.directory / "witness" / "2").unlink()  # the last record of the vote
    with pytest.raises(Degraded) as failed:
        up("default", {})
    assert failed.value.status is not None
    assert "DataLost" in [problem.facts.get("failure") for problem in failed.value.status.problems]
    with cluster.connect() as client:
        assert client.kv.get("k") == b"v"
    cluster.down(5, purge=True)


def test_owner_and_supervisor_killed_at_once(home: Path) -> None:
    """The children notice by themselves, after the moment that the supervisor would have had for it."""
    process = script(home, "print(cluster.identity('supervisor').pid, flush=True)\nsys.stdin.read()", commands=None)
    line_of(process)
    supervisor = int(line_of(process))
    os.kill(supervisor, signal.SIGSTOP)
    process.kill()
    end(process)
    until(lambda: set(started_below(home)) <= {supervisor})
