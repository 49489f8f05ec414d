"""Run programs that own a `LocalCluster`, and check that they leave nothing behind."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

from tests.e2e.supervisor.conftest import COMMANDS, started_below


def assert_nothing_left(home: Path) -> None:
    assert started_below(home) == []
    assert os.listdir(home) == []
    sockets = home.parent / "zcluster"
    assert not sockets.exists() or os.listdir(sockets) == []


def script(home: Path, body: str, commands: object = COMMANDS) -> subprocess.Popen[str]:
    """A user's program, without a `__main__` guard, that makes a LocalCluster `cluster` and then runs `body`."""
    head = f"""
        import os, signal, sys
        from zcluster.system import control
        control.COMMANDS = {commands!r} or control.COMMANDS
        from zcluster.admin.local import LocalCluster
        cluster = LocalCluster(nodes=2)
        print(cluster.directory, flush=True)
    """
    code = textwrap.dedent(head) + textwrap.dedent(body)
    command = [sys.executable, "-W", "error", "-c", code]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def end(process: subprocess.Popen[str]) -> int:
    with process:
        process.communicate(timeout=60)
    return process.returncode
