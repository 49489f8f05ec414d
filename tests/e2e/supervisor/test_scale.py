"""Adding and removing nodes under load and kills loses no acknowledged write and leaves no change half done."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.e2e.judging import STEADY_MS
from tests.e2e.supervisor.conftest import kill_supervisor
from tests.e2e.supervisor.scaling import assert_settled, names, when
from tests.e2e.writers import Writer
from tests.polling import eventually, until
from zcluster import config
from zcluster.admin.access import Control
from zcluster.admin.cluster import Cluster, Node
from zcluster.admin.directory import create
from zcluster.admin.lifecycle import up
from zcluster.config import LEAVING, make_settings, save_spec
from zcluster.errors import Conflict, Degraded, InvalidInput, NoQuorum
from zcluster.supervisor.plan import Enter, after
from zcluster.supervisor.reconcile import ANSWER_NS

WRITERS = 8


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[zcluster.LocalCluster]:
    """With further settings, if the test has some (`indirect`)."""
    with zcluster.LocalCluster(nodes=3, workers=0, **getattr(request, "param", {})) as started:
        yield started


@pytest.fixture
def writers(cluster: zcluster.LocalCluster) -> Iterator[list[Writer]]:
    """Writing from the start of the test to its end; then every acknowledged write must be there."""
    with cluster.connect() as client:
        found = [Writer(client, f"w{i}") for i in range(WRITERS)]
        for writer in found:
            writer.start()
        for writer in found:
            writer.wait_acknowledged(5)
        yield found
        for writer in found:
            writer.wait_acknowledged(5)
            writer.stop.set()
        for writer in found:
            writer.join(60)
            writer.check()


def test_nodes_come_and_go_under_writers(cluster: zcluster.LocalCluster, writers: list[Writer]) -> None:
    for count in (5, 3, 1, 4):
        assert cluster.scale(count)["nodes"] == [f"n{i + 1}" for i in range(count)]
        assert_settled(cluster, count)
        for writer in writers:
            writer.wait_acknowledged(5)
    ids = [node.replica_id for node in cluster.nodes.values()]
    assert ids == [1, 6, 7, 8], "ids 2 to 5 are spent"


@pytest.mark.parametrize(("code", "node"), [("adding", "n5"), ("catching_up", "")])
@pytest.mark.deep(keep=["adding-n5"])
def test_supervisor_killed_while_nodes_join(
    cluster: zcluster.LocalCluster, writers: list[Writer], code: str, node: str
) -> None:
    cluster.scale(5, on_steps=when(code, lambda: kill_supervisor(cluster), node))
    assert_settled(cluster, 5)


@pytest.mark.parametrize(("code", "node"), [("removing", "n5"), ("removing", "n4"), ("ending", "")])
@pytest.mark.deep(keep=["removing-n4"])
def test_supervisor_killed_while_nodes_leave(
    cluster: zcluster.LocalCluster, writers: list[Writer], code: str, node: str
) -> None:
    cluster.scale(5)
    cluster.scale(3, on_steps=when(code, lambda: kill_supervisor(cluster), node))
    assert_settled(cluster, 3)


@pytest.mark.parametrize("code", ["adding", "catching_up"])
@pytest.mark.parametrize("node", ["n4", "n5"])
@pytest.mark.deep(keep=["n4-catching_up"])
def test_leader_killed_while_nodes_join(
    cluster: zcluster.LocalCluster, writers: list[Writer], code: str, node: str
) -> None:
    dead: list[str] = []

    def kill_leader() -> None:
        leader = cluster.wait_leader()
        dead.append(leader.name)
        leader.kill()

    cluster.scale(5, on_steps=when(code, kill_leader, node))
    for name in dead:
        cluster.nodes[name].start()
    assert_settled(cluster, 5)


@pytest.mark.parametrize("lost", ["frozen", "killed"])
@pytest.mark.deep(keep=["frozen"])
def test_lost_leader_delays_no_change(cluster: zcluster.LocalCluster, lost: str) -> None:
    took: list[float] = []
    while not took or min(took) >= ANSWER_NS / 1e9:  # on a busy machine all the rest may take as long
        assert len(took) < 5, took
        cluster.scale(3)
        leader = cluster.wait_leader()
        lost_at: list[float] = []

        def lose(leader: Node = leader, lost_at: list[float] = lost_at) -> None:
            leader.pause()  # so that it does not answer what it is asked before it is killed
            lost_at.append(time.monotonic())
            if lost == "killed":
                leader.kill()

        cluster.scale(5, on_steps=when("adding", lose, "n4"))
        took.append(time.monotonic() - lost_at[0])
        leader.resume()
        leader.start()
        assert_settled(cluster, 5)


@pytest.mark.parametrize("cluster", [{"election_timeout_ms": STEADY_MS}], indirect=True)
def test_leader_goes(cluster: zcluster.LocalCluster, writers: list[Writer]) -> None:
    """It goes last, and hands over first: once, to a node that stays."""
    cluster.scale(5)
    cluster.transfer("n4")
    until(lambda: leaders(cluster)[-1:] == ["n4"])  # events are written by the way
    before = len(leaders(cluster))
    cluster.scale(1)
    assert_settled(cluster, 1)
    for attempt in eventually():
        with attempt:
            assert leaders(cluster)[before:] == ["n1"]


def leaders(cluster: Cluster) -> list[str]:
    return [e["node"] for e in cluster.events() if e["event"] == "leader" and not e.get("resumed")]


def test_killed_client_and_undone_change(cluster: zcluster.LocalCluster) -> None:
    command = [sys.executable, "-m", "zcluster", "-c", str(cluster.directory), "scale", "5"]
    asker = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    until(lambda: len(cluster.nodes) == 5)
    asker.send_signal(signal.SIGKILL)
    asker.wait()
    cluster.scale(3)
    assert_settled(cluster, 3)
    assert all(node.replica_id <= 3 for node in cluster.nodes.values())
    cluster.scale(4)
    assert cluster.nodes["n4"].replica_id == 6


def test_concurrent_changes_conflict(cluster: zcluster.LocalCluster) -> None:
    with ThreadPoolExecutor() as pool:
        begun = threading.Event()
        first: Future[Any] = pool.submit(cluster.scale, 5, on_steps=when("starting", begun.set))
        assert begun.wait(60)
        with pytest.raises(Conflict, match=r"another change is running: scale to 5 .*; try again when it is done"):
            cluster.scale(4)
        assert cluster.scale(5)["nodes"] == first.result(30)["nodes"], "to ask for the same is to join"
    assert_settled(cluster, 5)


@pytest.mark.parametrize("asker", ["waits", "was killed"])
@pytest.mark.deep(keep=["was killed"])
def test_pending_change_conflicts(cluster: zcluster.LocalCluster, asker: str) -> None:
    """To ask for what still is so is not to join it; and who has died does not begin it later."""
    cluster.pause("all")  # so nobody agrees to begin
    command = [sys.executable, "-m", "zcluster", "-c", str(cluster.directory), "scale", "1"]
    first = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    until(lambda: cluster.control.call("status")["change"] is not None)
    if asker == "waits":
        with pytest.raises(Conflict, match="another change is running: scale to 1"):
            cluster.scale(3)
        cluster.resume("all")
        assert first.wait(30) == 0
        assert_settled(cluster, 1)
    else:
        first.kill()
        first.wait()
        assert not cluster.scale(3)["changed"]
        cluster.resume("all")
        with cluster.connect() as client:  # there is a leader that would agree
            client.kv.put("k", b"v")
        assert cluster.status()["change"] is None
        assert_settled(cluster, 3)


def test_change_during_creation(private_home: Path) -> None:
    """The caller may learn that all nodes answer before the supervisor does."""
    spec = create("default", make_settings(nodes=1, workers=0))
    Control(spec.path).start()
    cluster = Cluster(spec.path)
    try:
        assert cluster.scale(2)["nodes"] == ["n1", "n2"]
        assert_settled(cluster, 2)
    finally:
        cluster.down()


def test_change_without_majority(cluster: zcluster.LocalCluster) -> None:
    for name in ("n2", "n3"):
        cluster.nodes[name].kill()
    with pytest.raises(NoQuorum, match="nothing was changed"):
        cluster.scale(5)
    with pytest.raises(NoQuorum, match="nothing was changed"):
        cluster.nodes["n2"].wipe()
    with pytest.raises(zcluster.Timeout, match=r"no (leader|proposer) has answered yet; nothing was changed"):
        cluster.scale(5, timeout=1)
    assert cluster.status()["change"] is None
    cluster.start("all")
    assert_settled(cluster, 3)


def test_leaving_node_needed_for_majority(private_home: Path) -> None:
    """One of two dies when its leaving has been written down and nothing else; the supervisor dies as well."""
    cluster, _ = up("default", {"workers": 0, "nodes": 2})
    try:
        cluster.nodes["n2"].kill()
        kill_supervisor(cluster)
        settings = msgspec.structs.replace(cluster.spec.settings, nodes=1)
        wished = msgspec.structs.replace(cluster.spec, settings=settings)
        save_spec(after(wished, Enter("n2", LEAVING)))
        status = cluster.status()
        assert status["state"] == "no_quorum"
        assert [fix for fix in status["fix"] if fix.endswith("start n2")]
        cluster.start("n2")
        until(lambda: names(cluster) == ["n1"])
        assert_settled(cluster, 1)
    finally:
        cluster.down()


def test_wiped_node_gets_new_replica_id(cluster: zcluster.LocalCluster, writers: list[Writer]) -> None:
    node = cluster.wait_leader()
    with pytest.raises(Conflict, match=f"{node.name} is running; stop it first"):
        node.wipe()
    node.stop()
    old = node.replica_id
    node.wipe()
    assert (node.alive, node.replica_id) == (False, 4)
    status = cluster.status()
    assert status["quorum"] and node.name not in status["voters"]
    node.start()
    assert_settled(cluster, 3)
    for attempt in eventually():
        with attempt:
            assert old not in cluster.status()["nodes"][0]["voters"]


def test_lost_data_and_its_fix(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        client.kv.put("k", b"v")
        node = cluster.nodes["n2"]
        until(lambda: cluster.spec.created)  # from then on a missing store is one that was lost
        node.kill()
        (cluster.directory / "data" / "n2").rename(cluster.directory / "data" / "lost")
        node.start()
        with pytest.raises(Degraded, match="DataLost"):
            cluster.wait_healthy(60)
        assert [fix for fix in cluster.status()["fix"] if fix.endswith("start n2 --wipe")]
        node.wipe()
        node.start()
        shutil.rmtree(cluster.directory / "data" / "lost")
        assert_settled(cluster, 3)
        cluster.nodes["n1"].kill()  # now the copy of n2 counts
        assert client.kv.get("k") == b"v"


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.deep(keep=["2"])
def test_wipe_keeps_last_copies(count: int) -> None:
    with zcluster.LocalCluster(nodes=count, workers=0) as cluster:
        cluster.nodes["n1"].stop()
        with pytest.raises(NoQuorum, match="only node" if count == 1 else r"needs both.* recover"):
            cluster.nodes["n1"].wipe()
        cluster.nodes["n1"].start()
        cluster.wait_healthy()


@pytest.mark.medium(guide="operations.md")
def test_client_finds_new_nodes() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.scale(3)
        cluster.nodes["n1"].kill()
        assert client.kv.get("k", timeout=60) == b"v"
        client.kv.put("k", b"w", timeout=10)


def test_leaving_node_finishes_tasks(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=4, workers=1) as cluster, cluster.connect() as client:
        futures = [client.submit(time.sleep, 0.3) for _ in range(16)]
        cluster.scale(1)
        assert [future.result(30) for future in futures] == [None] * 16
        assert_settled(cluster, 1)


def test_scale_over_tcp() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0, transport="tcp") as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        cluster.scale(3)
        cluster.nodes["n1"].kill()
        assert client.kv.get("k", timeout=60) == b"v"


def test_change_outlives_down(private_home: Path) -> None:
    cluster, _ = up("default", {"workers": 0})
    try:
        with ThreadPoolExecutor() as pool:
            begun = threading.Event()
            asked = pool.submit(cluster.scale, 5, on_steps=when("starting", begun.set))
            assert begun.wait(60)
            cluster.down()
            with pytest.raises(Conflict, match="continues at the next start"):
                asked.result(30)
        again, _ = up("default", {})
        assert_settled(again, 5)
        assert config.load_spec(again.directory).settings.nodes == 5
    finally:
        cluster.down()


@pytest.mark.parametrize("count", [0, 10, "3"])
def test_node_count_bounds(private_home: Path, count: Any) -> None:
    handle = Cluster.__new__(Cluster)
    with pytest.raises(InvalidInput, match="nodes must be a whole number from 1 to 9"):
        handle.scale(count)


def test_shrinking_warns_only_of_a_dead_node_that_remains() -> None:
    with zcluster.LocalCluster(nodes=5, workers=0) as cluster:
        cluster.kill("n4")
        warning = z("-c", str(cluster.directory), "scale", "4").stderr
        assert "n4 is down" in warning and "survive 0 more failures" in warning and "start n4 --wipe" in warning
        assert list(cluster.nodes) == ["n1", "n2", "n3", "n4"]
        assert "warning" not in z("-c", str(cluster.directory), "scale", "3").stderr
