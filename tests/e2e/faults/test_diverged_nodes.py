"""Two nodes get an older copy back unnoticed, and take a new write. The third still has the write that they lost."""

from __future__ import annotations

import os
import shutil

import pytest

from tests.e2e.cli.commands import z, z_json
from tests.e2e.judging import both_engines, state, wait_applied
from tests.polling import until
from zcluster.admin import lifecycle, readiness
from zcluster.errors import Degraded, Timeout


def put_back(copy, cluster):
    for part in ("witness", "data/n1", "data/n2"):
        shutil.rmtree(cluster.directory / part)
        shutil.copytree(copy / part, cluster.directory / part)


@pytest.fixture
def cluster(private_home, tmp_path):
    """n1 and n2 run, and have the keys `common` and `new`. n3 is down, and has `common` and `old`."""
    for key in ("common", "old"):
        cluster, _ = lifecycle.up("default", {"workers": 0})
        write(cluster, key, cluster.nodes)
        cluster.down()
        shutil.copytree(cluster.directory, tmp_path / key)
    put_back(tmp_path / "common", cluster)
    shutil.rmtree(cluster.directory / "data/n3")
    with pytest.raises(Degraded):
        lifecycle.up("default", {})
    write(cluster, "new", ["n1", "n2"])
    shutil.copytree(tmp_path / "old/data/n3", cluster.directory / "data/n3")
    yield cluster
    for name in os.listdir(private_home):
        lifecycle.down(name, purge=True)


def write(cluster, key, nodes):
    with cluster.connect() as client:
        client.kv.put(key, b"paid", timeout=120)
    for name in nodes:
        wait_applied(cluster, name)


def start_until_n3_stops(cluster, node):
    cluster.start(node)
    until(lambda: state(cluster, "n3")["failure_code"] == "Diverged" and cluster.status()["leader"])


def keys(name="default"):
    return z("-c", name, "keys").stdout.split()


def check_ways_out(said, index):
    assert f"at entry {index}" in said and "power failure" in said
    assert "start n3 --wipe" in said and "recover --force-new n3" in said
    assert "without loss" not in said and "loses nothing" not in said


@pytest.mark.medium(guide="operations.md")
def test_outvoted_node_stops_and_its_wipe_keeps_its_files(cluster, private_home):
    directory = cluster.directory / "data/n3"
    (directory / "lost+found").mkdir()
    inode = directory.stat().st_ino
    start_until_n3_stops(cluster, "n3")
    (event,) = (event for event in cluster.events() if event["event"] == "history_diverged")
    check_ways_out(z("status", code=4).stdout, event["index"])
    check_ways_out(z("events").stdout, event["index"])
    assert str(directory / "diverged-3") in z("start", "n3", "--wipe").stderr
    z("status", "--wait", "120s")
    assert keys() == ["common", "new"] and z_json("verify")["equal"]
    cluster.stop("n3")
    cluster.wipe("n3")
    assert sorted(os.listdir(directory)) == ["diverged-3", "lost+found"], "a later wipe erases only the later files"
    assert directory.stat().st_ino == inode, "a mount point cannot be renamed"
    shutil.copytree(directory / "diverged-3", private_home / "rescue")
    z("-c", "rescue", "recover", "--force-new", "n3", "--yes")
    assert keys("rescue") == ["common", "old"]


@both_engines
def test_the_first_start_reports_that_the_node_stops(cluster, monkeypatch):
    monkeypatch.setattr(readiness, "FOLLOW_S", 60.0)  # the machine may be busy
    monkeypatch.setattr(readiness, "COMPARISON_S", 60.0)
    said = z("start", "n3", code=4)
    assert "n3 cannot start" in said.stderr and "Diverged" in said.stderr and "running:" not in said.stderr


def test_start_waits_for_no_leader_that_is_missing_or_out_of_reach(private_home, monkeypatch):
    cluster, _ = lifecycle.up("default", {"workers": 0})
    cluster.stop()
    with monkeypatch.context() as patch:
        patch.setattr(readiness, "FOLLOW_S", 3600.0)
        z("start", "n1")
        z("start", "n2")
        cluster.wait_leader()
        z("start", "n3")
        assert cluster.ask_status(["n3"]).nodes["n3"].leader
    z("partition", "n3")
    until(lambda: not cluster.ask_status(["n3"]).nodes["n3"].leader and cluster.leader_name())
    monkeypatch.setattr(readiness, "_outlasts_first_heartbeats", lambda *_: pytest.fail("it waits for a cut link"))
    assert "running: n3" in z("start", "n3").stderr
    cluster.down(purge=True)


@both_engines
def test_status_explains_that_no_history_has_a_quorum_and_recover_keeps_either(cluster):
    cluster.stop("n2")
    cluster.start("n3")
    until(lambda: "no_common_history" in [problem["code"] for problem in cluster.status()["problem_details"]])
    status = z_json("status", code=5)
    (problem,) = (problem for problem in status["problem_details"] if problem["code"] == "histories_differ")
    assert problem["nodes"] == ["n1", "n3"]
    assert [fix["args"] for fix in status["fix_details"]] == [["n2"], ["--force-new", "n1"], ["--force-new", "n3"]]
    assert "nothing is lost" not in z("recover", code=6).stderr
    start_until_n3_stops(cluster, "n2")
    cluster.down()
    survey = z("recover")
    check_ways_out(survey.stdout + survey.stderr, problem["facts"]["index"])
    said = z("recover", "--force-new", "n3", "--yes").stderr
    assert "The writes of n1, n2" in said and "instead" not in said and "loses nothing" not in said
    assert keys() == ["common", "old"]


@both_engines
def test_stopped_node_is_compared_at_each_start_and_rejoins_after_the_undo(cluster, tmp_path):
    start_until_n3_stops(cluster, "n3")
    with pytest.raises((Degraded, Timeout), match="its history differs"):
        cluster.restart("n3")
    cluster.down(0)
    assert "its history differs" in z("up", code=4).stderr
    assert keys() == ["common", "new"]
    cluster.down()
    put_back(tmp_path / "old", cluster)
    z("up")
    z("transfer", "n3")
    assert keys() == ["common", "old"] and z_json("verify")["equal"]
    assert not (cluster.directory / "data/n3/diverged.json").exists()
