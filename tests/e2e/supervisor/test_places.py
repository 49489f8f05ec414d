"""A cluster is identified by its directory.

The tests copy, rename and link the directory, and remove the cluster's sockets and its interpreter.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

import pytest

from tests.e2e.supervisor.conftest import pids, started_below, up_and_settled
from tests.polling import until
from zcluster import config
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import clusters, down, up
from zcluster.admin.local import LocalCluster
from zcluster.errors import Conflict, Error, NotRunning
from zcluster.system import control, run_files
from zcluster.system import process as system


def test_copy_of_running_cluster(home: Path) -> None:
    original = up_and_settled("one", {"nodes": 2, "workers": 1})
    before = pids(original)
    shutil.copytree(original.directory, home / "two")
    copy = Cluster(home / "two")
    assert (copy.name, copy.running, copy == original) == ("two", False, False)
    assert {one["cluster"]: one["running"] for one in clusters()} == {"one": True, "two": False}
    assert down("two") is False
    with pytest.raises(NotRunning):
        copy.kill("n1")
    _, report = up("two", {})
    assert (report["already_running"], report["started"]) == (False, [])
    assert not set(pids(copy).values()) & set(before.values())
    assert down("two", purge=True) is True
    assert pids(original) == before
    assert original.status()["state"] == "healthy"
    original.down(2)


def test_private_cluster_on_copy(cluster: Cluster, tmp_path: Path) -> None:
    before = pids(cluster)
    shutil.copytree(cluster.directory, tmp_path / "copy")
    with LocalCluster(data_dir=tmp_path / "copy") as copy:
        assert not set(pids(copy).values()) & set(before.values())
        with pytest.raises(Conflict):
            LocalCluster(data_dir=tmp_path / "copy")
        assert copy.running
    assert pids(cluster) == before


def test_renamed_directory_of_running_cluster(cluster: Cluster, home: Path) -> None:
    cluster.nodes["n3"].kill()
    old, old_children = set(started_below(home)), set(pids(cluster).values())
    (home / "default").rename(home / "renamed")
    renamed = Cluster(home / "renamed")
    assert renamed.running
    status = renamed.status()
    assert (status["cluster"], status["directory"]) == ("renamed", str(home / "renamed"))
    renamed.wait_leader()
    assert [node.name for node in renamed.nodes.values() if not node.alive] == ["n3"]
    assert not old_children & set(started_below(home))
    until(lambda: not old & set(started_below(home)))  # the old supervisor exits only after its successor answers
    assert not (home / "default").exists()
    assert down("renamed", 5) is True
    assert started_below(home) == []


def test_same_cluster_by_every_path(cluster: Cluster, home: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(home)
    linked = Cluster(tmp_path / "link" / "default")
    assert linked == cluster
    assert pids(linked) == pids(cluster)
    assert linked.status()["state"] == "healthy"
    assert linked.down(5) is True
    assert started_below(home) == []


def test_renamed_cluster_has_its_new_name(cluster: Cluster, home: Path) -> None:
    cluster.down(2)
    (home / "default").rename(home / "new")
    assert Cluster(home / "new").status()["cluster"] == "new"
    renamed, report = up("new", {})
    assert (renamed.name, report["cluster"], report["created"]) == ("new", "new", False)
    renamed.down(2)


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the supervisors that the test starts check their files five times a second, not twice a minute."""
    program = (
        "import sys; from zcluster.supervisor import logs, main; logs.LOOK_S = 0.2; sys.exit(main.main(sys.argv[1:]))"
    )
    spawn = system.spawn

    def spawn_impatient(name, role, arguments, **options):
        return spawn(name, role, ["-c", program, *arguments[2:]] if role == "supervisor" else arguments, **options)

    monkeypatch.setattr(system, "spawn", spawn_impatient)


def test_removed_sockets_restart_processes(frequent_checks: None, cluster: Cluster, home: Path) -> None:
    """The directory of the sockets stays where a cleaner of old files finds it just changed."""
    supervisor = cluster.control.supervisor()
    assert supervisor is not None
    before = pids(cluster)
    for socket in Path(cluster.spec.socket_directory).iterdir():
        socket.unlink()
    until(supervisor.exited)
    until(lambda: (found := cluster.control.supervisor()) is not None and found.exited() is False)
    until(lambda: all(pids(cluster).get(name, before[name]) != before[name] for name in ("n1", "n2", "n3", "router")))
    assert cluster.wait_healthy()["state"] == "healthy"


def test_killed_nodes_after_loss_of_all(cluster: Cluster, home: Path) -> None:
    cluster.nodes["n1"].kill()
    supervisor = cluster.control.supervisor()
    assert supervisor is not None
    for pid in [supervisor.pid, *pids(cluster).values()]:
        os.kill(pid, signal.SIGKILL)
    until(lambda: started_below(home) == [])
    up("default", {})
    assert cluster.nodes["n1"].alive


def test_concurrent_up(home: Path) -> None:
    up("default", {"nodes": 1, "workers": 1})[0].down(2)
    said: dict[int, object] = {}

    def start(workers: int) -> None:
        try:
            said[workers] = up("default", {"workers": workers})
        except Error as error:
            said[workers] = error

    threads = [threading.Thread(target=start, args=(workers,)) for workers in (2, 3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    refused = [workers for workers, outcome in said.items() if isinstance(outcome, Conflict)]
    assert len(refused) == 1
    (workers,) = {2, 3} - set(refused)
    cluster = Cluster(home / "default")
    assert cluster.spec.settings.workers == workers
    assert len(cluster.workers) == workers
    cluster.down(2)


def test_take_over_from_missing_interpreter(home: Path, tmp_path: Path) -> None:
    python = tmp_path / "venv" / "python"
    python.parent.mkdir()
    python.symlink_to(sys.executable)
    code = (
        "import sys; from zcluster.admin import lifecycle; from zcluster.system import control;"
        f"control.COMMANDS = {control.COMMANDS!r};"
        "sys.executable = sys.argv[1]; lifecycle.up('default', {'nodes': 1})"
    )
    libraries = {**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")}  # of this environment: the link is in none
    subprocess.run([sys.executable, "-c", code, str(python)], check=True, env=libraries)
    cluster = Cluster(home / "default")
    python.unlink()
    workers = {name: pid for name, pid in pids(cluster).items() if ".w" in name}
    cluster.control.take_over()
    until(lambda: {*workers} == {*pids(cluster)} & {*workers} and not {*workers.values()} & {*pids(cluster).values()})
    cluster.nodes["n1"].kill()
    cluster.nodes["n1"].start()
    cluster.wait("healthy")
    cluster.down(2)


def test_sockets_survive_logout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(config.SOCKETS_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    sockets = config.socket_directory(tmp_path)
    assert not sockets.is_relative_to(tmp_path)
    assert sockets.stat().st_mode & 0o777 == 0o700
    run_files.remove_tree(sockets)
