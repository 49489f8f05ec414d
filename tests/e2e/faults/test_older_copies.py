"""Nodes that come back with older copies of their files, and clusters that were copied or moved as a whole."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.cli.commands import z
from tests.e2e.judging import both_engines, state, wait_applied
from tests.polling import eventually, until
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.admin.restoring import recover

pytestmark = both_engines


@pytest.fixture(autouse=True)
def purge(private_home: Path) -> Iterator[None]:
    yield
    for name in os.listdir(private_home):
        lifecycle.down(name, purge=True)


def new_cluster(nodes: int) -> Cluster:
    cluster, _ = lifecycle.up("default", {"nodes": nodes, "workers": 0})
    z("put", "k", "old")
    return cluster


def put_back(copy: Path, place: Path) -> None:
    shutil.rmtree(place)
    shutil.copytree(copy, place)


def renumber(path: Path) -> None:
    """Give a file another inode number."""
    Path(shutil.copy2(path, path.with_suffix(".new"))).replace(path)


def older_copies(cluster: Cluster) -> dict[str, bool]:
    return {event["node"]: event["rolled_back"] for event in cluster.events() if event["event"] == "older_copy"}


@pytest.mark.parametrize(("halt", "go_on"), [("stop", "start"), ("pause", "resume")])
def test_older_node_is_repaired_before_it_votes(tmp_path: Path, halt: str, go_on: str) -> None:
    cluster = new_cluster(3)
    z(halt, "n2")
    shutil.copytree(cluster.spec.data_directory("n2"), tmp_path / "copy")
    z(go_on, "n2")
    z("stop", "n1")
    z("put", "k", "new")
    z("kill", "n2", "n3")
    put_back(tmp_path / "copy", cluster.spec.data_directory("n2"))
    cluster.start("n1")
    cluster.start("n2")
    until(lambda: state(cluster, "n1")["responsive"] and state(cluster, "n2")["responsive"])
    shown = z("status", code=5).stdout
    assert "n2 is being repaired from its peers: its files are an older copy" in shown
    assert "damaged" not in shown and "recover" not in shown
    z("start", "n3")
    z("status", "--strict", "--wait", "60s")
    assert z("get", "k").stdout.strip() == "new"
    for attempt in eventually():
        with attempt:
            assert older_copies(cluster) == {"n2": False}


@pytest.mark.parametrize("nodes", [1, 3])
def test_cluster_of_older_nodes_starts_with_a_warning(tmp_path: Path, nodes: int) -> None:
    cluster = new_cluster(nodes)
    cluster.down()
    shutil.copytree(cluster.directory / "data", tmp_path / "copy")
    lifecycle.up("default", {})
    z("put", "k", "new")
    cluster.down()
    put_back(tmp_path / "copy", cluster.directory / "data")
    assert {found.problem for found in recover.survey(cluster).values()} == {"its files are an older copy"}
    assert "started from older copies" in z("up").stderr
    assert z("get", "k").stdout.strip() == "old"
    assert "started from older copies" in z("status").stdout
    assert cluster.status()["problems"] == []
    for attempt in eventually():
        with attempt:
            assert older_copies(cluster) == {node.name: True for node in cluster.spec.nodes}
    assert not [event for event in cluster.events() if event.get("damage") or event["event"] == "repaired"]
    assert "older copy" in z("logs", "n1").stdout


def test_copy_of_a_running_cluster_starts_and_survives_its_leader(private_home: Path) -> None:
    cluster = new_cluster(3)

    with cluster.connect() as client:

        def write() -> None:
            client.kv.put("meanwhile", b"x")
            for name in cluster.nodes:
                wait_applied(cluster, name)

        copy = private_home / "copy"
        shutil.copytree(cluster.directory, copy, ignore=shutil.ignore_patterns("run"))
        write()
        shutil.copy2(cluster.directory / "data/n1/wal/proof", copy / "data/n1/wal/proof")
        write()
        cluster.checkpoint()
        put_back(cluster.directory / "data/n3/checkpoints", copy / "data/n3/checkpoints")
        put_back(cluster.directory / "witness", copy / "witness")
    assert "first try to start all nodes together: zcluster -c copy up" in z("-c", "copy", "recover").stderr
    warnings = z("-c", "copy", "up").stderr
    assert "started from older copies" in warnings and "not restored" not in warnings
    Cluster(copy).wait_leader().kill()
    assert z("-c", "copy", "get", "k").stdout.strip() == "old"


def crash_with_a_bad_node() -> Cluster:
    cluster = new_cluster(3)
    z("kill", "all")
    cluster.down()
    (cluster.spec.data_directory("n3") / "identity.json").write_bytes(b"")
    return cluster


@pytest.mark.medium(only=["raft"])
def test_majority_serves_after_a_crash_and_a_change_of_modes() -> None:
    cluster = crash_with_a_bad_node()
    for path in cluster.directory.rglob("*"):
        path.chmod(0o2770 if path.is_dir() else 0o660)
    assert z("recover").stderr.endswith("without loss: zcluster up\n")
    assert "n3" in z("up", code=4).stderr
    z("wait", "--for", "leader")
    assert z("get", "k").stdout.strip() == "old"
    for attempt in eventually():
        with attempt:
            assert "zcluster start n3 --wipe" in cluster.status()["fix"][-1]
    z("start", "n3", "--wipe")
    z("status", "--strict", "--wait", "60s")


def test_status_and_recover_agree_after_a_crash_and_a_change_of_inode_numbers() -> None:
    cluster = crash_with_a_bad_node()
    for path in list(cluster.directory.glob("witness/?")):
        renumber(path)
    advice = z("recover").stderr.splitlines()[-1]
    assert "recover --force-new" in advice
    z("up", code=4)
    for attempt in eventually():
        with attempt:
            status = cluster.status()
            assert [node["responsive"] for node in status["nodes"]] == [True, True, False]
            assert (status["leader"], status["fix_details"][-1]["verb"]) == (None, "recover")
    cluster.down()
    assert z("recover").stderr.splitlines()[-1] == advice
    z("--yes", "recover", "--force-new", advice.split()[-1])
    assert z("get", "k").stdout.strip() == "old"


def test_restart_ends_the_suspicion_of_a_follower(tmp_path: Path) -> None:
    cluster = new_cluster(3)
    name = next(name for name in cluster.nodes if name != cluster.wait_leader().name)
    cluster.stop(name)
    shutil.copytree(cluster.spec.data_directory(name), tmp_path / "copy")
    cluster.restart(name)
    cluster.stop(name)
    put_back(tmp_path / "copy", cluster.spec.data_directory(name))
    renumber(cluster.directory / "witness" / str(cluster.spec.replica_id(name)))
    cluster.restart(name)
    assert (state(cluster, name)["rolled_back"], state(cluster, name)["suspect"]) == (True, False)
    cluster.wait_leader().kill()
    z("put", "k", "new")


@pytest.mark.parametrize("copy_file", [shutil.copy2, shutil.copy])
def test_copy_over_newer_files_is_reported_and_can_be_restored(tmp_path: Path, copy_file) -> None:
    cluster = new_cluster(1)
    cluster.down()
    shutil.copytree(cluster.directory, tmp_path / "copy")
    lifecycle.up("default", {})
    z("put", "k", "new")
    cluster.checkpoint()  # the newer file: on a slow disk, a stop gives up its own checkpoint
    cluster.down()
    shutil.copytree(tmp_path / "copy", cluster.directory, copy_function=copy_file, dirs_exist_ok=True)
    assert f"move {cluster.directory} away" in z("up").stderr
    assert [problem["code"] for problem in cluster.status()["open_problem_details"]] == ["copy_not_restored"]
    cluster.down()
    put_back(tmp_path / "copy", cluster.directory)
    cluster, _ = lifecycle.up("default", {})
    assert (z("get", "k").stdout.strip(), cluster.status()["open_problems"]) == ("old", [])


def test_recover_ranks_a_longer_copy_from_before_a_rollback_last(tmp_path: Path) -> None:
    cluster = new_cluster(3)
    cluster.down()
    shutil.copytree(cluster.directory / "data", tmp_path / "short")
    lifecycle.up("default", {})
    with cluster.connect() as client:
        for _ in range(50):
            client.kv.put("k", b"abandoned")
    cluster.down()
    shutil.copytree(cluster.directory / "data", tmp_path / "long")
    put_back(tmp_path / "short", cluster.directory / "data")
    lifecycle.up("default", {})
    z("put", "k", "new")
    cluster.down()
    for node in ("n1", "n2"):
        put_back(tmp_path / "long" / node, cluster.spec.data_directory(node))
    findings = recover.survey(cluster)
    assert [found.abandoned for found in findings.values()] == [True, True, False]
    assert recover.advise(findings, cluster.spec).endswith("--force-new n3")
    assert "All writes since the copy" in " ".join(recover.explain(findings, "n1", cluster.spec.settings))


def test_copied_and_moved_clusters_start_without_a_warning(private_home: Path) -> None:
    cluster = new_cluster(3)
    cluster.down()
    shutil.copytree(cluster.directory, private_home / "copied")
    cluster.directory.rename(private_home / "moved")
    for name in ("moved", "copied"):
        cluster, _ = lifecycle.up(name, {})
        assert z("-c", name, "get", "k").stdout.strip() == "old"
        z("-c", name, "put", "k", "new")
        assert (older_copies(cluster), cluster.status()["open_problems"]) == ({}, [])
        cluster.down()
