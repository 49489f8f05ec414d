"""A running cluster whose files are damaged, removed or moved either repairs them or stops cleanly."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from tests.e2e.supervisor.conftest import pids, started_below
from tests.polling import until
from zcluster import config
from zcluster.admin import access
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import clusters, down, up
from zcluster.errors import Conflict, FormatTooNew, InvalidInput, StorageError
from zcluster.system import process as system
from zcluster.system import run_files


def damage(cluster: Cluster, text: str = "garbage") -> None:
    (cluster.directory / "cluster.json").write_text(text)


@pytest.mark.parametrize("clean", [True, False])
def test_damaged_description(cluster: Cluster, home: Path, clean: bool) -> None:
    description = (cluster.directory / "cluster.json").read_text()
    damage(cluster)
    with pytest.raises(InvalidInput, match="damaged"):
        up("default", {})
    [one] = clusters()
    assert (one["state"], one["running"], one["nodes_up"], one["nodes"]) == ("damaged", True, 3, None)
    assert "down --purge" in one["problem"]
    assert down("default", 5 if clean else 0) is True
    assert started_below(home) == []
    assert down("default") is False
    assert clusters()[0]["running"] is False
    damage(cluster, description)
    assert clusters()[0]["state"] == "stopped"


def test_removed_description(cluster: Cluster, home: Path) -> None:
    (cluster.directory / "cluster.json").unlink()
    assert down("default", 5) is True
    assert started_below(home) == []
    assert down("default") is False


def test_purge_damaged_cluster(cluster: Cluster, home: Path) -> None:
    sockets = Path(cluster.spec.socket_directory)
    damage(cluster)
    assert down("default", 5, purge=True) is True
    assert (started_below(home), os.listdir(home), sockets.exists()) == ([], [], False)


def test_newer_cluster(cluster: Cluster, home: Path) -> None:
    cluster.down()
    damage(cluster, (cluster.directory / "cluster.json").read_text().replace('"format": 1', '"format": 3'))
    with pytest.raises(FormatTooNew):
        up("default", {})
    assert "newer zcluster" in clusters()[0]["problem"]
    assert down("default") is False
    assert down("default", purge=True) is False
    assert os.listdir(home) == []


def test_purge_unfinished_creation(home: Path) -> None:
    (home / "half" / "run").mkdir(parents=True)
    (home / "half" / ".create").touch()
    assert down("half", purge=True) is False
    assert not (home / "half").exists()
    (home / "mine").mkdir()
    (home / "mine" / "thesis").touch()
    with pytest.raises(Conflict, match="were not removed"):
        down("mine", purge=True)
    assert (home / "mine" / "thesis").exists()


def test_removed_directory_ends_everything(cluster: Cluster, home: Path) -> None:
    """At the next thing that happens to it, or within half a minute."""
    sockets = Path(cluster.spec.socket_directory)
    worker = cluster.workers[0].pid
    run_files.remove_tree(cluster.directory)
    os.kill(worker, signal.SIGKILL)
    until(lambda: started_below(home) == [])
    until(lambda: not sockets.exists())


def test_new_cluster_in_removed_place(cluster: Cluster, home: Path) -> None:
    """The old supervisor, young as it is, neither fights the new one nor touches its files."""
    old = set(started_below(home))
    run_files.remove_tree(cluster.directory)
    successor, report = up("default", {})
    assert report["created"]
    until(lambda: not old & set(started_below(home)))
    assert successor.status()["state"] == "healthy"
    assert len(pids(successor)) == 7
    successor.down(2, purge=True)
    assert started_below(home) == []


def test_supervisor_without_socket(cluster: Cluster) -> None:
    before = pids(cluster)
    (Path(cluster.spec.socket_directory) / "supervisor.control").unlink()
    assert cluster.status()["state"] == "healthy"
    assert pids(cluster) == before


def test_processes_without_sockets(cluster: Cluster) -> None:
    run_files.remove_tree(cluster.spec.socket_directory)
    cluster.wait("healthy")
    run_files.remove_tree(cluster.spec.socket_directory)
    assert cluster.down(5) is True


def test_lost_run_files(cluster: Cluster, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "RUN_FILE_S", 0.0)
    before = pids(cluster)
    for path in (cluster.directory / "run").glob("*.json"):
        path.write_text("garbage")
    up("default", {})
    assert cluster.status()["state"] == "healthy"
    assert pids(cluster) == before
    assert cluster.down(5) is True
    assert started_below(home) == []


def test_forged_run_file(cluster: Cluster) -> None:
    """It names a stranger exactly; but a process of ours carries the run's id."""
    cluster.down()
    stranger = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True)
    try:
        for name in ("supervisor", "n1", "router"):
            identity = system.identify(stranger.pid, name, "forged")
            assert identity is not None
            run_files.write_run_file(cluster.directory, identity)
        assert not cluster.running
        up("default", {})
        cluster.down(5)
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait()


def test_unwritable_run_directory(cluster: Cluster) -> None:
    """As on a full disk; root writes wherever it likes, so directories stand in the way of the files."""
    wishes = cluster.directory / "run" / "wishes"
    wishes.unlink(missing_ok=True)
    (wishes / "in the way").mkdir(parents=True)
    cluster.nodes["n1"].kill()
    assert cluster.status()["nodes"][0]["down_reason"] == "SIGKILL"
    cluster.nodes["n1"].start()
    cluster.wait("healthy")


def test_purge_fails(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _ = up("default", {"nodes": 1})
    cluster.down()
    spec = cluster.spec
    places = str(cluster.directory), spec.socket_directory, *config.shared_directories(spec.path, spec.socket_directory)

    def refuse(path: object, onerror: Callable[[object, object, tuple[object, ...]], None]) -> None:
        assert str(path).startswith(places)
        onerror(os.rmdir, path, (OSError, OSError(30, "Read-only file system", str(path)), None))

    monkeypatch.setattr("shutil.rmtree", refuse)
    with pytest.raises(StorageError, match="Read-only"):
        down("default", purge=True)
    monkeypatch.undo()


def test_advice_names_cluster(home: Path, tmp_path: Path) -> None:
    assert config.command(home / "default") == "zcluster"
    assert config.command(home / "two") == "zcluster -c two"
    assert config.command(tmp_path / "kept") == f"zcluster -c {tmp_path}/kept"
    assert config.command(tmp_path / "two words") == f"zcluster -c '{tmp_path}/two words'"


def test_status_writes_no_description(cluster: Cluster) -> None:
    until(lambda: config.load_spec(cluster.directory).created)
    before = (cluster.directory / "cluster.json").read_bytes()
    cluster.status()
    clusters()
    assert (cluster.directory / "cluster.json").read_bytes() == before
    assert msgspec.json.decode(before)["format"] == config.FORMAT
