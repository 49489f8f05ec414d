"""An interrupted operation is later finished or undone, and leaves no stray files.

The tests kill commands, the supervisor and a new node just before each of their file operations.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND, in_process
from tests.e2e.dying import Dying
from tests.e2e.supervisor.scaling import assert_settled
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.config import load_spec

KEYS = 20


@pytest.fixture
def dying(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Dying:
    return Dying(tmp_path / "dying", monkeypatch)


@pytest.fixture
def home(private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A home, and a directory for sockets, of this test alone; both are empty at its end."""
    runtime = tmp_path / "r"
    runtime.mkdir(mode=0o700)
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(runtime))
    monkeypatch.setenv("TMPDIR", str(runtime))
    yield private_home
    z("down", "--all", "--purge")
    assert_empty(private_home)


def assert_empty(home: Path) -> None:
    assert os.listdir(home) == []
    runtime = Path(os.environ["ZCLUSTER_SOCKETS"])
    assert [str(p.relative_to(runtime)) for p in runtime.rglob("*") if not p.is_dir()] == []
    assert [p.name for p in runtime.glob("*/*")] == []


def z(*arguments: str, codes: tuple[int, ...] = (0,)) -> subprocess.CompletedProcess[str]:
    """Run a command that is not meant to die."""
    return checked(in_process(*arguments), codes)


def checked(done: subprocess.CompletedProcess[str], codes: tuple[int, ...]) -> subprocess.CompletedProcess[str]:
    assert done.returncode in codes, f"{done.args}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    assert "Traceback" not in done.stderr, done.stderr
    return done


def cut_off(dying: Dying, step: int, *arguments: str) -> bool:
    """Run a command that dies at this step. Returns: whether it did so."""
    dying.order("command", step)
    done = subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, check=False, timeout=180)
    checked(done, (0, -9))
    assert dying.died("command") == (done.returncode == -9)
    return done.returncode == -9


def check_keys(*options: str) -> None:
    assert z(*options, "get", f"k{KEYS - 1}").stdout.strip() == f"v{KEYS - 1}"
    z(*options, "put", "more", "x")


def fill(cluster: Cluster) -> None:
    with cluster.connect() as client:
        for number in range(KEYS):
            client.kv.put(f"k{number}", b"v%d" % number)


def test_up_and_down(home: Path, dying: Dying) -> None:
    for step in dying.points("command"):
        cut_off(dying, step, "up", "-n", "1", "-w", "0")
        z("up", "-n", "1", "-w", "0")
        z("put", "k", "v")
        z("down", "--purge")
        assert_empty(home)
        cut_off(dying, step, "up", "-n", "1", "-w", "0")
        z("down", "--purge")
        assert_empty(home)


def test_down_purge(home: Path, dying: Dying) -> None:
    for step in dying.points("command"):
        z("up", "-n", "1", "-w", "0")
        cut_off(dying, step, "down", "--purge")
        z("down", "--purge")
        assert_empty(home)


@pytest.fixture
def backup(home: Path, tmp_path: Path) -> Path:
    cluster, _ = lifecycle.up("first", {"nodes": 1, "workers": 0})
    fill(cluster)
    cluster.backup(tmp_path / "b")
    cluster.down(purge=True)
    return tmp_path / "b"


def test_restore(backup: Path, home: Path, dying: Dying) -> None:
    for step in dying.points("command"):
        cut_off(dying, step, "-c", "second", "restore", str(backup), "-n", "2")
        again = z("-c", "second", "restore", str(backup), "-n", "2", codes=(0, 6))
        if again.returncode == 6:
            assert "already a cluster" in again.stderr
            z("-c", "second", "up")
        check_keys("-c", "second")
        z("-c", "second", "down", "--purge")
        assert_empty(home)


def test_recover(home: Path, tmp_path: Path, dying: Dying) -> None:
    """The old data are kept, whatever happens."""
    cluster, _ = lifecycle.up("default", {"workers": 0})
    fill(cluster)
    while len(set(cluster.checkpoint().values())) > 1:
        pass  # somebody has not applied the last write yet
    cluster.down()
    old_id = cluster.spec.cluster_id
    (home / "default").rename(tmp_path / "model")
    for step in dying.points("command"):
        shutil.copytree(tmp_path / "model", home / "default")
        cut_off(dying, step, "recover", "--force-new", "n2", "--yes")
        again = z("recover", "--force-new", "n2", "--yes", codes=(0, 6))
        if again.returncode == 6:
            assert "stop it first" in again.stderr
            z("up")
        check_keys()
        kept = {load_spec(path).cluster_id: path for path in home.glob("default.before-*")}
        assert old_id in kept
        assert content(kept[old_id] / "data") == content(tmp_path / "model" / "data")
        z("down", "--all", "--purge")
        assert_empty(home)


def content(directory: Path) -> dict[str, bytes]:
    return {str(p.relative_to(directory)): p.read_bytes() for p in directory.rglob("*") if p.is_file()}


def test_backup(home: Path, tmp_path: Path, dying: Dying) -> None:
    place = tmp_path / "backups"
    place.mkdir()
    cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 0})
    fill(cluster)
    for step in dying.points("command"):
        cut_off(dying, step, "backup", str(place / "b"))
        again = z("backup", str(place / "b"), codes=(0, 6))
        assert again.returncode == 0 or "exists" in again.stderr
        z("backup", "--verify", str(place / "b"))
        assert os.listdir(place) == ["b"]
        (place / "b").unlink()


def at_each_step(
    dying: Dying, process: str, cluster: zcluster.LocalCluster, do: Callable[[], object], undo: Callable[[], object]
) -> None:
    """`do`, cut off at a step of this process, and finished all the same; then `undo`."""
    for step in dying.points(process):
        dying.order(process, step)
        do()
        assert_settled(cluster, len(cluster.nodes))
        dying.died(process)
        undo()
        assert_settled(cluster, len(cluster.nodes))
        check_client(cluster)


def check_client(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        assert len(client.kv.list("k")) == KEYS


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("process", ["supervisor", "n2"])
@pytest.mark.deep(keep=["supervisor-raft", "n2-paxos"])
def test_a_node_comes(engine: str, process: str, home: Path, dying: Dying) -> None:
    with zcluster.LocalCluster(engine=engine, nodes=1, workers=0, checkpoint_bytes=20_000) as cluster:
        fill(cluster)
        at_each_step(dying, process, cluster, lambda: cluster.scale(2), lambda: cluster.scale(1))


def test_a_node_goes(home: Path, dying: Dying) -> None:
    with zcluster.LocalCluster(nodes=2, workers=0) as cluster:
        fill(cluster)
        at_each_step(dying, "supervisor", cluster, lambda: cluster.scale(1), lambda: cluster.scale(2))


@pytest.mark.parametrize("process", ["supervisor", "n2"])
@pytest.mark.deep(keep=["supervisor"])
def test_a_node_is_wiped(process: str, home: Path, dying: Dying) -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster:
        fill(cluster)
        node = cluster.nodes["n2"]

        for step in dying.points(process):
            node.kill()
            dying.order(process, step)
            node.wipe()
            node.start()
            assert_settled(cluster, 3)
            dying.died(process)
            check_client(cluster)
