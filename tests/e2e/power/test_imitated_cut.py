"""`power-cut` and `up`: a cut loses only what was not synced, and the cluster comes back whole."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.e2e.cli.commands import COMMAND, in_process, z, z_json
from tests.e2e.judging import STEADY_MS
from tests.e2e.power.ledger import Ledger
from tests.polling import until
from zcluster.admin import access, directory, lifecycle, power_cut
from zcluster.admin.cluster import Cluster
from zcluster.config import make_settings
from zcluster.system import outsiders
from zcluster.system.shared_data import Addresses
from zcluster.testing import fixtures
from zcluster.testing.cluster import ClusterUnderTest

SMALL_FILES = {"segment_bytes": 65536, "checkpoint_bytes": 65536}


def cut_at_random(cluster: Cluster, random: Random, prefix: str) -> tuple[int, int]:
    """Cut the power under load, perhaps soon after another fault. Return the acknowledged and the lost writes."""
    with Ledger(cluster, prefix) as ledger:
        ledger.wait(random.randint(1, 300))
        event = random.choice(["none", "checkpoint", "kill", "pause", "isolate", "restart"])
        node = random.choice(list(cluster.nodes))
        if event == "checkpoint":
            cluster.checkpoint()
        elif event == "restart":
            cluster.kill(node)
            cluster.start(node)
        elif event != "none" and len(cluster.nodes) > 1:
            getattr(cluster, event)(node)
        ledger.wait(random.choice([0, random.randint(1, 100)]))
        cluster.power_cut()
        assert not cluster.running
    cluster.up()
    return len(ledger.writes), len(ledger.lost())


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("durability", ["fsync", "buffered:200ms", "none"])
@pytest.mark.medium(only=["fsync-raft", "buffered:200ms-paxos"])
def test_cut_under_load_loses_a_suffix_and_with_fsync_nothing(engine, durability):
    random = Random(f"{SEED} {engine} {durability}")
    with zcluster.LocalCluster(workers=0, engine=engine, durability=durability, **SMALL_FILES) as cluster:
        for number in range(deep(2)):
            _, lost = cut_at_random(cluster, random, f"{number}/")
            assert lost == 0 or durability != "fsync"


def followers_have_caught_up(cluster: Cluster) -> bool:
    nodes = cluster.status()["nodes"]
    leaders = [node for node in nodes if node["role"] == "leader"]
    return any(list(node["match_index"].values()).count(node["last_index"]) >= len(nodes) for node in leaders)


@pytest.mark.medium(guide="cluster.md")
def test_command_loses_a_buffered_write_but_only_with_yes():
    cluster, _ = lifecycle.up("default", {"workers": 0, "durability": "buffered:60s", "election_timeout_ms": STEADY_MS})
    try:
        until(lambda: followers_have_caught_up(cluster))  # a write that arrives with a leader's no-op is synced with it
        with cluster.connect() as client:
            revision = client.kv.put("receipt", b"paid")
            assert client.kv.get("receipt", consistency="cached") == b"paid"
            assert "--yes" in z("power-cut", code=2, stdin=subprocess.DEVNULL).stderr
            assert cluster.running

            lost = z_json("power-cut", "--yes")["lost_bytes"]

            assert list(lost) == ["n1", "n2", "n3"] and sum(size > 0 for size in lost.values()) >= 2
            assert (cluster.running, cluster.events()[-1]["event"]) == (False, "power_cut")
            assert in_process("power-cut", "--yes").returncode == zcluster.NotRunning.exit_code
            cluster.up()
            assert client.kv.get("receipt", consistency="cached") is None
            assert client.kv.put("receipt", b"paid again") > revision
    finally:
        cluster.down(0, purge=True)


@pytest.mark.parametrize("durability", ["fsync", "none"])
@pytest.mark.parametrize(("step", "calls"), [("end_processes", 0), ("cut_log", 0), ("cut_log", 1), ("cut_log", 2)])
@pytest.mark.medium(only=["end_processes-0-fsync"])
def test_up_repairs_an_interrupted_cut(step, calls, durability, monkeypatch):
    steps = iter([getattr(power_cut, step)] * calls)

    def interrupted(*arguments):
        for function in steps:
            return function(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(power_cut, step, interrupted)
    with zcluster.LocalCluster(workers=0, durability=durability) as cluster:
        with Ledger(cluster, "key/") as ledger:
            ledger.wait(50)
            with pytest.raises(KeyboardInterrupt):
                cluster.power_cut()
        cluster.up()
        assert ledger.lost() == [] or durability != "fsync"


@pytest.mark.medium
def test_no_command_starts_the_cluster_again_during_a_cut(monkeypatch):
    """Between the supervisor's death and that of its children, it looks as if only the supervisor had crashed."""
    cluster, _ = lifecycle.up("default", {"workers": 0, "nodes": 1})
    end_processes = power_cut.end_processes

    def end_supervisor_first(path):
        monkeypatch.setattr(power_cut, "end_processes", end_processes)
        supervisor = cluster.control.supervisor()
        supervisor.signal(signal.SIGKILL)
        supervisor.exited(None)
        supervisor.close()
        with monkeypatch.context() as patched, pytest.raises(zcluster.NotRunning):
            patched.setattr(access, "time", SimpleNamespace(sleep=lambda _: end_processes(path)))
            cluster.control.ensure()

    monkeypatch.setattr(power_cut, "end_processes", end_supervisor_first)
    try:
        cluster.power_cut()
    finally:
        cluster.down(0, purge=True)


def test_cut_refuses_a_cluster_that_is_not_the_callers_to_cut(monkeypatch):
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        pid = cluster.nodes["n1"].pid
        with pytest.raises(zcluster.Conflict, match="LocalCluster"):
            Cluster(cluster.directory).power_cut()
        with monkeypatch.context() as patched, pytest.raises(zcluster.NoPermission, match="cut its power"):
            patched.setattr(outsiders, "owner_of", lambda directory: os.geteuid() + 1)
            cluster.power_cut()
        assert cluster.nodes["n1"].pid == pid and not cluster.nodes["n1"].paused
    spec = directory.create("shared", make_settings(nodes=1))
    directory.place_data(spec, Addresses("postgresql:///never-opened", ""))
    with pytest.raises(zcluster.NotSupported):
        Cluster(spec.path).power_cut()
    lifecycle.down("shared", purge=True)


def test_up_brings_back_a_running_or_stopped_cluster_but_no_removed_one():
    cluster, _ = lifecycle.up("default", {"workers": 0})
    try:
        cluster.isolate("n1")
        cluster.kill("n2")
        cluster.pause("n3")
        cluster.up()
        assert cluster.status()["state"] == "healthy"
        cluster.down()
        cluster.up()
        assert cluster.status()["state"] == "healthy"
    finally:
        cluster.down(0, purge=True)
    with pytest.raises(zcluster.NotRunning):
        cluster.up()
    assert not cluster.directory.exists()


@pytest.mark.medium
def test_private_cluster_stays_private_after_a_cut():
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        cluster.power_cut()
        cluster.up()
        assert client.submit(abs, -1).result() == 1
        assert (cluster.directory / "run" / "owner").exists()
        supervisor = cluster.identity("supervisor")
        os.kill(supervisor.pid, signal.SIGKILL)
        until(lambda: cluster.identity("supervisor") not in (None, supervisor))
        cluster.power_cut()
    assert not cluster.directory.exists()
    with pytest.raises(zcluster.Closed):
        cluster.up()


@pytest.mark.medium
def test_cluster_with_a_data_directory_ends_with_its_program_after_a_cut(tmp_path):
    program = (
        "import os, sys, zcluster; c = zcluster.LocalCluster(nodes=1, workers=0, data_dir=sys.argv[1]); "
        "c.connect().kv.put('k', b'v'); c.power_cut(); c.up(); os._exit(0)"
    )
    place = tmp_path / "data"
    subprocess.run([sys.executable, "-c", program, place], check=True)
    cluster = Cluster(place)
    try:
        until(lambda: not cluster.running)
    finally:
        z("-c", str(place), "down")
    with zcluster.LocalCluster(data_dir=place, workers=0) as again, again.connect() as client:
        assert client.kv.get("k") == b"v"


def test_private_cluster_that_a_command_starts_after_a_cut_ends_with_its_program():
    program = (
        "import zcluster; c = zcluster.LocalCluster(nodes=1, workers=0); c.power_cut(); input(f'{c.directory}\\n')"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], text=True, **pipes) as owner:
        try:
            place = Path(owner.stdout.readline().strip())
            z("-c", str(place), "up")
        finally:
            owner.kill()
    until(lambda: not place.exists())


@pytest.mark.medium
def test_up_keeps_the_data_of_a_private_cluster_whose_program_has_died_with_it():
    program = (
        "import os, zcluster; c = zcluster.LocalCluster(nodes=1, workers=0); c.connect().kv.put('k', b'v'); "
        "c.power_cut(); print(c.directory, flush=True); os._exit(0)"
    )
    place = subprocess.check_output([sys.executable, "-c", program], text=True).strip()
    z("-c", place, "up")
    try:
        assert z("-c", place, "get", "k").stdout == "v"
    finally:
        said = z("-c", place, "down").stderr
    assert "its data was removed" in said and not Path(place).exists()


def test_cut_does_not_bring_back_the_data_of_an_earlier_test():
    with ClusterUnderTest(nodes=1, workers=0, durability="buffered:60s") as cluster:
        cluster.connect().kv.put("earlier", b"")
        cluster.checkpoint()
        assert fixtures.restored(cluster)
        cluster.power_cut()
        cluster.up()
        assert cluster.connect().kv.list() == {}


def test_foreground_up_ends_as_after_a_crash():
    """So a service manager starts it again, as after a reboot."""
    with subprocess.Popen([*COMMAND, "up", "-f", "--nodes", "1"], stderr=subprocess.PIPE, text=True) as foreground:
        try:
            assert any("Running in the foreground" in line for line in foreground.stderr)
            z("power-cut", "--yes")
            foreground.communicate(timeout=60)
        finally:
            foreground.terminate()
    assert foreground.returncode == zcluster.NotRunning.exit_code
