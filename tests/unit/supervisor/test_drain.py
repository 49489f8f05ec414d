"""The workers of a node that is being removed get a limited time to finish their tasks."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from zcluster.admin import directory
from zcluster.base.problems import ChangeStep
from zcluster.config import make_settings
from zcluster.supervisor.children import Child, ChildProcesses
from zcluster.supervisor.reconcile import DRAIN_NS, STOP_NS, drain
from zcluster.tasks.protocol import KEYWORDS, NO_RERUN
from zcluster.tasks.running import FINISH, RunningTask

NOW = 5
FOR_EVER = 1000 * DRAIN_NS


class FakeProcess:
    """This one, but for the signals."""

    pid = os.getpid()

    def __init__(self) -> None:
        self.signals: list[int] = []

    def signal(self, number: int) -> None:
        if number != signal.SIGCONT:
            self.signals.append(number)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ChildProcesses:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    spec = directory.create("c", make_settings(nodes=1, workers=1))
    (spec.path / "run").mkdir(exist_ok=True)
    return ChildProcesses(spec, owner=None, commands={})


@pytest.fixture
def worker(fleet: ChildProcesses) -> Child:
    child = fleet.children["n1.w1"]
    process: Any = FakeProcess()
    child.process = process
    return child


def signals(worker: Child) -> list[int]:
    process: Any = worker.process
    found: list[int] = process.signals
    return found


def test_drain_ends_repeatable_task(fleet: ChildProcesses, worker: Child) -> None:
    word = RunningTask.create(fleet.spec.path / "run", worker.name)
    word.set(1, 1, KEYWORDS)
    assert drain(fleet, [worker], NOW) == []
    assert drain(fleet, [worker], NOW + DRAIN_NS - 1) == [ChangeStep("finishing_task", ("n1.w1",))]
    assert (signals(worker), worker.kill_at) == ([FINISH], None)
    for later in (DRAIN_NS, DRAIN_NS + 1):
        drain(fleet, [worker], NOW + later)
        assert (signals(worker), worker.kill_at) == ([FINISH, signal.SIGTERM], NOW + DRAIN_NS + STOP_NS)


def test_drain_waits_for_unrepeatable_task(fleet: ChildProcesses, worker: Child) -> None:
    word = RunningTask.create(fleet.spec.path / "run", worker.name)
    word.set(1, 1, NO_RERUN | KEYWORDS)
    drain(fleet, [worker], NOW)
    assert drain(fleet, [worker], FOR_EVER) == [ChangeStep("finishing_once", ("n1.w1",))]
    assert (signals(worker), worker.kill_at) == ([FINISH], None)
    word.clear()  # and yet the process does not end: something that the task has left in it, say
    assert drain(fleet, [worker], FOR_EVER) == []
    assert signals(worker) == [FINISH, signal.SIGTERM]


def test_stop_shortens_drain(fleet: ChildProcesses, worker: Child) -> None:
    RunningTask.create(fleet.spec.path / "run", worker.name).set(1, 1, NO_RERUN)
    drain(fleet, [worker], NOW)
    fleet.ask_to_stop(worker, 77)
    drain(fleet, [worker], FOR_EVER)
    assert (signals(worker), worker.kill_at) == ([FINISH, signal.SIGTERM], 77)
