"""The start of a new supervisor while the previous one is still alive."""

from __future__ import annotations

import signal
from pathlib import Path

import msgspec
import pytest

from zcluster.admin import directory
from zcluster.base.exit_codes import EXIT_REFUSED
from zcluster.config import make_settings
from zcluster.supervisor import children as fleets
from zcluster.supervisor.children import ChildProcesses
from zcluster.system import process as system
from zcluster.system import run_files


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
    fleet = ChildProcesses(spec, owner=None, commands={})
    with monkeypatch.context() as successor:
        successor.setattr("os.getppid", lambda: old.pid)
        fleet.end_strays(set())
        assert not old.exited(0.05)
    fleet.end_strays(set())
    assert old.exited(10)
    old.reap()


@pytest.mark.medium
def test_successor_kills_a_process_of_a_removed_node(describe, supervise) -> None:
    spec = describe(nodes=2)
    first = supervise(spec)
    for name in ("n1", "n2"):
        first.start(name)
    successor = supervise(msgspec.structs.replace(spec, nodes=spec.nodes[:1]))
    assert [child.name for child in successor.fleet.adopt(0)] == ["n1"]
    assert list(run_files.read_run_files(spec.path)) == ["n1"]
    assert first.collect("n2") == -signal.SIGKILL


@pytest.mark.medium
@pytest.mark.parametrize("is_other_python", [False, True])
def test_a_router_that_refuses_a_worker_is_replaced_only_if_it_runs_on_another_python(
    describe, supervise, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_other_python: bool
) -> None:
    stepped = supervise(describe(workers=1), worker=("-Sc", f"raise SystemExit({EXIT_REFUSED})"))
    other = tmp_path / "python"
    other.write_text("#!/bin/sh\nsleep 600; exit\n")
    other.chmod(0o700)
    with monkeypatch.context() as earlier:
        if is_other_python:
            earlier.setattr("sys.executable", str(other))
        stepped.start("router")
    stepped.start("n1.w1")
    stepped.collect("n1.w1")
    assert stepped.fleet.children["router"].asked_to_die is is_other_python
