"""Clusters of stand-in processes in a temporary home; nothing of them may be left when a test ends."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.polling import until
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import up
from zcluster.host import platform
from zcluster.system import control
from zcluster.system import process as system

STAND_IN = str(Path(__file__).with_name("stand_in.py"))
COMMANDS = {role: (STAND_IN, role) for role in ("replica", "worker", "router")}


def use_stand_ins(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make new clusters consist of stand-ins and live below `directory`. Return their home."""
    path = directory / "home"
    path.mkdir()
    monkeypatch.setenv("ZCLUSTER_HOME", str(path))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(directory))
    monkeypatch.setattr(control, "COMMANDS", COMMANDS)
    return path


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """$ZCLUSTER_HOME; afterwards every process that was started for a cluster below it is gone."""
    path = use_stand_ins(tmp_path, monkeypatch)
    yield path
    for pid in started_below(path):
        system.kill_pid(pid)


def started_below(path: Path) -> list[int]:
    """Living processes of all clusters in a home."""
    found = []
    for pid in platform.process_ids():
        if pid != os.getpid():
            directory = system.read_environment(pid).get("ZCLUSTER_DIRECTORY", "")
            stat = system.read_stat(pid)
            if directory.startswith(str(path)) and stat is not None and not stat.dead:
                found.append(pid)
    return found


def up_and_settled(name: str, settings: dict[str, int]) -> Cluster:
    """Start a cluster, and wait for the supervisor's last write to its description, which may come after `up`."""
    started, _ = up(name, settings)
    until(lambda: started.spec.created)
    return started


@pytest.fixture
def cluster(home: Path) -> Iterator[Cluster]:
    """Three nodes, one worker each, ready."""
    started = up_and_settled("default", {})
    yield started
    started.down(2)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The same, for all tests of a module that break nothing."""
    with pytest.MonkeyPatch.context() as patch:
        use_stand_ins(tmp_path_factory.mktemp("shared"), patch)
        started, _ = up("default", {})
    yield started
    started.down(2)


def kill_supervisor(cluster: Cluster) -> int:
    """SIGKILL, and wait until it is dead. Returns: its pid."""
    supervisor = cluster.control.supervisor()
    assert supervisor is not None
    os.kill(supervisor.pid, signal.SIGKILL)
    assert supervisor.exited(60)
    supervisor.close()
    return supervisor.pid


def pids(cluster: Cluster) -> dict[str, int]:
    return {name: identity.pid for name, identity in cluster.control.processes().items()}
