"""Nodes can be added and removed repeatedly, while other nodes are suspended, down or cut off, or tasks never end."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

import zcluster
from tests.depth import DEPTH
from tests.e2e.judging import STRONG, assert_linearizable, both_engines, wait_answers
from tests.e2e.links import Links
from tests.e2e.node_programs import LINKED
from tests.e2e.running import home_of
from tests.e2e.supervisor.conftest import kill_supervisor
from tests.e2e.supervisor.scaling import assert_settled, when
from tests.polling import until
from zcluster.base.problems import ChangeStep
from zcluster.chaos.traffic import Traffic
from zcluster.system import control


@both_engines
@pytest.mark.deep(keep=["paxos"])
def test_scale_one_to_nine_and_back(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        with Traffic(cluster.connect, consistency=STRONG, pace_s=0.05, timeout_s=60.0) as traffic:
            for count in (2, 1, 9, 4, 1, 3) if DEPTH > 1 else (9, 1):
                cluster.scale(count)
                assert_settled(cluster, count)
                traffic.wait_progress(2)
            wait_answers(traffic, 50)
        assert not traffic.errors
        assert_linearizable(traffic, tmp_path, answers_min=50)


@both_engines
@pytest.mark.parametrize("target", [3, 6])
@pytest.mark.deep(keep=["3-raft"])
def test_scale_with_minority_down(target: int) -> None:
    with zcluster.LocalCluster(nodes=5, workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.kill("n2,n5")
        found = cluster.scale(target)
        assert found["nodes"] == [f"n{i + 1}" for i in range(target)]
        client.kv.put("k", b"w")
        cluster.start("all")
        assert_settled(cluster, target)
        assert client.kv.get("k") == b"w"


def test_scale_waits_for_majority() -> None:
    with zcluster.LocalCluster(nodes=5, workers=0) as cluster:
        cluster.kill("n2,n5")
        waits = threading.Event()
        with ThreadPoolExecutor() as pool:
            asked = pool.submit(cluster.scale, 2, on_steps=when("too_few_answer", waits.set))
            assert waits.wait(60)
            with pytest.raises(zcluster.Timeout, match=r"voters respond; start n2 first\); it continues"):
                cluster.scale(2, timeout=1)
            cluster.start("n2")
            assert asked.result(60)["nodes"] == ["n1", "n2"]
        assert_settled(cluster, 2)


@both_engines
@pytest.mark.parametrize("target", [2, 4])
@pytest.mark.deep(keep=["2-paxos"])
def test_scale_with_frozen_leader(target: int) -> None:
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        leader = cluster.wait_leader()
        leader.pause()
        with ThreadPoolExecutor() as pool:
            asked = pool.submit(cluster.scale, target)
            client.kv.put("k", b"w")  # somebody else leads
            leader.resume()
            asked.result(60)
        assert_settled(cluster, target)
        assert client.kv.get("k") == b"w"


@both_engines
@pytest.mark.parametrize("target", [2, 4])
@pytest.mark.deep(keep=["4-raft"])
def test_scale_with_isolated_leader(target: int) -> None:
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        old = cluster.wait_leader()
        cluster.isolate(old.name)
        with ThreadPoolExecutor() as pool:
            asked = pool.submit(cluster.scale, target)
            client.kv.put("k", b"w")
            cluster.heal()
            asked.result(60)
        assert_settled(cluster, target)
        assert client.kv.get("k") == b"w"


@both_engines
@pytest.mark.deep(keep=["paxos"])
def test_isolated_new_node(private_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (LINKED,)})
    private_home.mkdir()
    place = private_home / "linked"
    with Links(place, nodes=5, seed=1) as links, zcluster.LocalCluster(workers=0, data_dir=place) as cluster:
        links.isolate("n4")
        with ThreadPoolExecutor() as pool:
            asked = pool.submit(cluster.scale, 5)
            until(lambda: cluster.status()["voters"] == ["n1", "n2", "n3", "n5"])
            links.heal()
            asked.result(60)
        assert_settled(cluster, 5)


def test_scale_without_links() -> None:
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.partition("n1", "n2", "n3")
        with pytest.raises(zcluster.NoQuorum, match="nothing was changed"):
            cluster.scale(5)
        cluster.heal()
        assert_settled(cluster, 3)
        assert client.kv.get("k") == b"v"


@pytest.fixture
def busy(tmp_path: Path) -> Iterator[tuple[zcluster.LocalCluster, Future[int], Path]]:
    """Two nodes, each with a task that must not run twice and waits for a word. The one on n2, where its word comes."""
    begun = tmp_path / "begun"
    os.mkfifo(begun)

    def wait_for_word(path: Path) -> int:
        with open(begun, "w") as file:
            file.write(f"{os.getpid()} {path}\n")
        path.read_text()
        return os.getpid()

    with zcluster.LocalCluster(nodes=2, workers=1) as cluster, cluster.connect() as client:
        futures = {}
        for name in "ab":
            os.mkfifo(tmp_path / name)
            futures[str(tmp_path / name)] = client.submit(wait_for_word, tmp_path / name, rerun=False)  # type: ignore[call-arg]
        with open(os.open(begun, os.O_RDWR)) as lines:  # without an end: who comes second finds a reader, too
            told = [lines.readline().split() for _ in futures]
        running = {int(pid): path for pid, path in told}  # where its word comes
        path = running[home_of(cluster, "n2")]
        yield cluster, futures[path], Path(path)


def test_scale_waits_for_unrepeatable_task(
    busy: tuple[zcluster.LocalCluster, Future[int], Path],
) -> None:
    cluster, future, word = busy
    pid = home_of(cluster, "n2")
    steps: list[Callable[[], object]] = [lambda: kill_supervisor(cluster), lambda: word.write_text("go on")]

    def on_steps(waits: tuple[ChangeStep, ...]) -> None:
        if ChangeStep("finishing_once", ("n2.w1",)) in waits and steps:
            status = cluster.wait_healthy()
            assert (status["voters"], status["draining"]) == (["n1"], ["n2"])
            assert cluster.verify()["missing"] == []
            steps.pop(0)()

    assert cluster.scale(1, on_steps=on_steps)["nodes"] == ["n1"]
    assert future.result(30) == pid
    assert_settled(cluster, 1)


def test_close_waits_for_no_task(busy: tuple[zcluster.LocalCluster, Future[int], Path]) -> None:
    cluster, _, _ = busy
    waits = threading.Event()
    with ThreadPoolExecutor() as pool:
        asked = pool.submit(cluster.scale, 1, on_steps=when("finishing_once", waits.set))
        assert waits.wait(30)
        cluster.close()
        with pytest.raises((zcluster.Conflict, zcluster.NotRunning)):
            asked.result(60)
    assert not cluster.directory.exists()
