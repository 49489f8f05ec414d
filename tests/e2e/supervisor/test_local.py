"""`LocalCluster` leaves nothing behind, however its owner ends."""

from __future__ import annotations

import os
import pkgutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.e2e.supervisor.conftest import kill_supervisor, pids, started_below
from tests.e2e.supervisor.owners import assert_nothing_left, end, line_of, script
from tests.polling import until
from zcluster.admin.local import LocalCluster
from zcluster.errors import Conflict, InvalidInput


def test_context_manager(home: Path) -> None:
    threads = set(threading.enumerate())  # a fixture of other tests may have a cluster of its own
    with LocalCluster(nodes=2, workers=2) as cluster:
        status = cluster.status()
        assert status["state"] == "healthy"
        assert len(cluster.workers) == 4
        assert cluster.directory.parent == home
        cluster.nodes["n1"].kill()
        cluster.nodes["n2"].pause()
    assert cluster.closed
    cluster.close()
    assert_nothing_left(home)
    assert "zcluster-guardian" not in [t.name for t in set(threading.enumerate()) - threads]


def test_one_node_and_bad_settings(home: Path) -> None:
    with pytest.raises(InvalidInput):
        LocalCluster(nodes=0)
    with pytest.raises(InvalidInput):
        LocalCluster(colour="red")
    with LocalCluster(nodes=1, workers=0) as cluster:
        assert cluster.leader is not None
    assert_nothing_left(home)


def test_data_dir_changes_only_the_given_settings(home: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    data = tmp_path / "mine"
    with LocalCluster(1, 2, "paxos", "none", "random", data_dir=data, quota_bytes=1 << 30, queue_max=50) as cluster:
        first = cluster.spec.settings
    assert "durability" not in caplog.text
    with LocalCluster(data_dir=data, balance="round_robin", queue_max=60) as cluster:
        assert cluster.spec.settings == replace(first, balance="round_robin", queue_max=60)
    assert "keeps durability='none'" in caplog.text


def test_data_dir_has_workers_by_default(home: Path, tmp_path: Path) -> None:
    with LocalCluster(nodes=1, workers=0, data_dir=tmp_path / "mine") as cluster:
        assert cluster.spec.settings.workers == 0
    with LocalCluster(data_dir=tmp_path / "mine") as cluster:
        assert cluster.spec.settings.workers == 1


def test_data_dir_is_kept(home: Path, tmp_path: Path) -> None:
    data = tmp_path / "mine"
    with LocalCluster(nodes=2, data_dir=data) as cluster:
        cluster_id = cluster.spec.cluster_id
        with pytest.raises(Conflict, match="in use"):
            LocalCluster(nodes=2, data_dir=data)
        assert cluster.status()["state"] == "healthy"
    assert started_below(tmp_path) == []
    with LocalCluster(nodes=2, data_dir=data, balance="random") as cluster:
        assert cluster.spec.cluster_id == cluster_id
    with pytest.raises(Conflict, match="nodes is 2, not 3"):
        LocalCluster(nodes=3, data_dir=data)
    assert (data / "cluster.json").exists()
    assert started_below(tmp_path) == []


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_only_the_creator_can_close(home: Path) -> None:
    cluster = LocalCluster(nodes=1)
    try:
        before = pids(cluster)
        child = os.fork()
        if child == 0:
            try:
                cluster.__exit__(None, None, None)
                del cluster
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert pids(cluster) == before
    finally:
        cluster.close()
    assert_nothing_left(home)


def test_made_and_closed_in_a_thread(home: Path) -> None:
    """The creating thread ends while the cluster lives: no process may notice."""
    made: list[LocalCluster] = []
    thread = threading.Thread(target=lambda: made.append(LocalCluster(nodes=1)))
    thread.start()
    thread.join()
    assert made[0].status()["state"] == "healthy"
    thread = threading.Thread(target=made[0].close)
    thread.start()
    thread.join()
    assert_nothing_left(home)


def test_guardian_replaces_supervisor(home: Path) -> None:
    with LocalCluster(nodes=2) as cluster:
        before = pids(cluster)
        old = kill_supervisor(cluster)
        until(lambda: (i := cluster.identity("supervisor")) is not None and i.pid != old)
        assert pids(cluster) == before
        os.kill(before["n1.w1"], signal.SIGKILL)
        until(lambda: pids(cluster).get("n1.w1") not in (None, before["n1.w1"]))
    assert_nothing_left(home)


@pytest.mark.shows(mistake="exit hangs")
def test_forgotten_cluster_is_closed_at_exit(home: Path) -> None:
    process = script(home, "sys.exit(7)")
    assert end(process) == 7
    assert_nothing_left(home)


def test_collected_cluster_is_closed(home: Path) -> None:
    process = script(home, "del cluster\nimport gc; gc.collect()\nprint(os.listdir(os.environ['ZCLUSTER_HOME']))")
    line_of(process)
    assert line_of(process) == "[]"
    assert end(process) == 0


@pytest.mark.shows(mistake="orphans after SIGKILL")
def test_killed_owner_leaves_nothing(home: Path) -> None:
    took = []
    while not took or min(took) >= 1.0:  # so it is where nobody else needs the processors: on a busy machine, once
        process = script(home, "cluster.nodes['n1'].pause()\nprint('ready', flush=True)\nsys.stdin.read()")
        line_of(process)
        assert line_of(process) == "ready"
        assert len(started_below(home)) == 6
        process.kill()
        process.wait()
        began = time.monotonic()
        until(lambda: not started_below(home) and not os.listdir(home))
        took.append(time.monotonic() - began)
        assert len(took) < 10, took
        end(process)
        assert_nothing_left(home)


def test_forked_children_of_owner(home: Path) -> None:
    """A child of the owner keeps all its pipes open: only the owner's own death counts."""
    body = """
        child = os.fork()
        if child == 0:
            signal.pause()
        print(child, flush=True)
        sys.stdin.read()
    """
    process = script(home, body)
    line_of(process)
    child = int(line_of(process))
    try:
        process.kill()
        process.wait()
        until(lambda: not started_below(home) and not os.listdir(home))
    finally:
        os.kill(child, signal.SIGKILL)
        end(process)


def test_control_c_reaches_owner_only(home: Path) -> None:
    body = """
        import time
        try:
            print('ready', flush=True)
            while True:  # `pause` would miss a signal that comes just before it
                time.sleep(0.05)
        except KeyboardInterrupt:
            print(cluster.status()['state'], flush=True)
    """
    process = script(home, body)
    line_of(process)
    assert line_of(process) == "ready"
    process.send_signal(signal.SIGINT)
    assert line_of(process) == "healthy"
    assert end(process) == 0
    assert_nothing_left(home)


def test_sweep_without_owner_and_supervisor(home: Path) -> None:
    """Both killed at once: a child that notices becomes `zcluster.system.cleanup`."""
    body = """
        cluster.nodes['n2'].pause()
        print(cluster.identity('supervisor').pid, flush=True)
        sys.stdin.read()
    """
    process = script(home, body)
    directory = line_of(process)
    sweep = [sys.executable, "-m", "zcluster.system.cleanup", directory]
    supervisor = int(line_of(process))
    assert subprocess.run(sweep, check=False).returncode == 0
    assert len(started_below(home)) == 6, "the owner lives: nothing is swept"
    os.kill(supervisor, signal.SIGSTOP)  # as good as dead, and it holds the lock
    process.kill()
    end(process)
    assert len(started_below(home)) == 6
    assert subprocess.run(sweep, check=False).returncode == 0
    assert_nothing_left(home)


def test_down_gives_a_kept_cluster_its_timeout(home: Path, tmp_path: Path) -> None:
    cluster = LocalCluster(nodes=1, workers=0, data_dir=tmp_path / "kept")
    assert cluster.down(timeout=0)
    assert [event["reason"] for event in cluster.events() if event["event"] == "died"] == ["SIGKILL", "SIGKILL"]


@pytest.mark.parametrize(
    "step", ["pathlib.Path.mkdir", "zcluster.admin.local.create", "zcluster.admin.access.load_spec"]
)
def test_ctrl_c_while_a_private_cluster_is_created_leaves_nothing(step, private_home, monkeypatch):
    original = pkgutil.resolve_name(step)

    def finish_and_interrupt(*arguments, **options):
        result = original(*arguments, **options)
        if list(private_home.glob("*")):
            monkeypatch.setattr(step, original)
            raise KeyboardInterrupt
        return result

    monkeypatch.setattr(step, finish_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        LocalCluster(nodes=1, workers=0)
    assert list(private_home.iterdir()) == []
