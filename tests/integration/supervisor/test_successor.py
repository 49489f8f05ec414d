"""The start of a new supervisor while the previous one is still alive."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.admin import directory
from zcluster.config import make_settings
from zcluster.supervisor import children as fleets
from zcluster.supervisor.children import Fleet
from zcluster.system import process as system


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    return tmp_path / "home"


def test_successor_spares_predecessor(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It waits until that one can be asked; any other one of the same directory ends."""
    spec = directory.create("c", make_settings(nodes=1))
    marks = system.child_environment(ZCLUSTER_DIRECTORY=spec.directory, ZCLUSTER_PROCESS="supervisor")
    code = ("-c", "import signal; signal.pause()")
    old = system.spawn("supervisor", "supervisor", code, environment=marks, log=spec.path / "logs" / "supervisor.log")
    monkeypatch.setattr(fleets, "SUPERVISOR_YOUNG_S", -1)
    fleet = Fleet(spec, owner=None, commands={})
    with monkeypatch.context() as successor:
        successor.setattr("os.getppid", lambda: old.pid)
        fleet.end_strays(set())
        assert not old.exited(0.05)
    fleet.end_strays(set())
    assert old.exited(10)
    old.reap()
