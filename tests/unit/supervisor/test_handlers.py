"""The supervisor performs the steps of a request in the right order."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from zcluster.admin import directory
from zcluster.config import make_settings
from zcluster.errors import InvalidInput
from zcluster.supervisor.children import ChildProcesses
from zcluster.supervisor.handlers import RequestHandlers
from zcluster.tasks.running import RunningTask, RunningTaskReader, record_path


def test_kill_marks_workers_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process that sends the signals may be interrupted after any of them."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    spec = directory.create("c", make_settings(nodes=1, workers=1))
    run = spec.path / "run"
    run.mkdir(exist_ok=True)
    fleet = ChildProcesses(spec, owner=None, commands={})
    told: list[tuple[str, int, bool]] = []

    class Target:
        pid = os.getpid()

        def __init__(self, name: str) -> None:
            self.name = name

        def signal(self, number: int) -> None:
            told.append((self.name, number, RunningTaskReader(record_path(run, "n1.w1")).killed_on_purpose()))

    RunningTask.create(run, "n1.w1")
    for name in ("n1", "n1.w1"):
        process: Any = Target(name)
        fleet.children[name].process = process
    nobody: Any = None
    handlers = RequestHandlers(fleet, nobody, nobody, note=nobody, start_due=nobody)
    handlers.kill_on_purpose(fleet.of_node("n1")[::-1], signal.SIGKILL)
    assert told == [("n1", signal.SIGKILL, False), ("n1.w1", signal.SIGKILL, True)]


@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        ("kill", {"targets": ["n1"], "signal_name": "SIGNOTHING"}),
        ("down", {"timeout_s": float("nan")}),
    ],
)
def test_a_bad_argument_is_refused_before_anything_is_done(verb: str, arguments: dict[str, Any]) -> None:
    fleet = Mock(closing=False)
    requests = Mock()
    RequestHandlers(fleet, requests, Mock(), note=Mock(), start_due=Mock()).carry_out(b"client", verb, arguments)
    assert isinstance(requests.refuse.call_args.args[1], InvalidInput)
    assert fleet.method_calls == []


def test_an_infinite_timeout_is_a_long_one() -> None:
    fleet = Mock(closing=False, extra_grace_s=0, resolve=lambda targets: [])
    requests = Mock()
    handlers = RequestHandlers(fleet, requests, Mock(), note=Mock(), start_due=Mock())
    handlers.carry_out(b"client", "stop", {"targets": ["n1"], "timeout_s": float("inf")})
    assert 1e8 < requests.wait_until.call_args.args[1] < float("inf")
