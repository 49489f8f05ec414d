"""A cluster's processes end even if the clean-up meets them while they start, or while they are slow to die."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from zcluster.host import platform
from zcluster.system import cleanup, run_files
from zcluster.system import process as system
from zcluster.tasks.worker import zygote

pytestmark = pytest.mark.medium

DIES_IN_THE_SPAWN = """
import os, sys
from zcluster.host import platform
from zcluster.tasks.worker import zygote

spawn = platform.spawn_session
platform.spawn_session = lambda *arguments: spawn(*arguments) and os._exit(9)
zygote.connect(sys.argv[1])
"""
STALL_S = 60.0


def test_zygote_ends_if_its_worker_dies_while_starting_it() -> None:
    """The zygote inherits the pipes, so `run` waits for it too."""
    with tempfile.TemporaryDirectory() as sockets:  # the path must be short
        command = [sys.executable, "-c", DIES_IN_THE_SPAWN, f"{sockets}/z"]
        worker = subprocess.run(command, capture_output=True, check=False, timeout=zygote.IDLE_S / 2)
    assert (worker.returncode, worker.stderr) == (9, b"")


def start(directory: Path, name: str, at_end: ExitStack) -> system.Process:
    """Start an idle process of the cluster in `directory`."""
    arguments = ["-c", "import signal; signal.pause()"]
    environment = system.child_environment(ZCLUSTER_DIRECTORY=str(directory))
    process = system.spawn(name, name, arguments, environment=environment, log=directory / "log")
    at_end.callback(process.reap)
    at_end.callback(process.signal, signal.SIGKILL)
    return process


def test_kill_all_ends_a_process_that_starts_during_the_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kill = system.kill_pid
    with ExitStack() as at_end:
        processes = [start(tmp_path, "early", at_end)]

        def kill_too_late(pid: int) -> None:
            if len(processes) == 1:
                processes.append(start(tmp_path, "late", at_end))
            kill(pid)

        monkeypatch.setattr(system, "kill_pid", kill_too_late)
        system.kill_all(tmp_path)
        assert [process.exited(30) for process in processes] == [True, True]


def test_cleanup_outwaits_a_supervisor_that_is_slow_to_die(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SIGKILL does not interrupt a sync. Here the supervisor keeps its lock for STALL_S of a simulated clock."""
    now_s = 0.0
    with ExitStack() as at_end:
        supervisor = start(tmp_path, "supervisor", at_end)
        held = run_files.lock(tmp_path / "lock")

        def has_exited(pidfd: int, timeout_s: float | None) -> bool:
            nonlocal now_s
            now_s += STALL_S if timeout_s is None else timeout_s + 0.001
            if now_s >= STALL_S:
                run_files.unlock(held)
            return now_s >= STALL_S

        with monkeypatch.context() as patch:
            patch.setattr(run_files, "read_run_file", lambda directory, name: supervisor.identity)
            patch.setattr(system, "kill_pid", lambda pid: None)
            patch.setattr(platform, "has_exited", has_exited)
            patch.setattr(cleanup, "monotonic", lambda: now_s)
            run_files.unlock(cleanup._take_lock(tmp_path))
