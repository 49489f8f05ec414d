"""The liveness check distinguishes a dead process from one that only appears dead."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from zcluster.transport.liveness import CLEANUP_VARIABLE, OWNER_VARIABLE, ProcessWatch, start_ticks


@pytest.mark.small(guide="testing.md")
def test_death_is_believed_on_proof_only() -> None:
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    ticks = start_ticks(child.pid)
    assert ticks is not None
    watch = ProcessWatch(child.pid, ticks)
    stranger = ProcessWatch(child.pid, ticks - 1)  # the pid was given to somebody else meanwhile
    assert not watch.check()
    assert stranger.check()
    child.kill()
    child.wait()
    assert watch.check()
    assert ProcessWatch(child.pid, ticks).check()
    watch.close()
    stranger.close()
    assert child.stdin is not None
    child.stdin.close()


@pytest.mark.parametrize("cleanup", [True, False])
def test_process_of_dead_owner_runs_given_cleanup(tmp_path: Path, cleanup: bool) -> None:
    (tmp_path / "cleanup.py").write_text("import sys; print(*sys.argv[1:])")
    child = """
from zcluster.transport import liveness
liveness.OWNER_GRACE_MS = 0
liveness.exit_with_owner()
input()
"""
    owner = subprocess.Popen(["true"])
    variables = {OWNER_VARIABLE: f"{owner.pid}:1", "ZCLUSTER_DIRECTORY": "/of/the/cluster"}
    owner.wait()
    if cleanup:
        variables[CLEANUP_VARIABLE] = "cleanup"
    path = os.pathsep.join([str(tmp_path), *sys.path])
    with subprocess.Popen(
        [sys.executable, "-c", child],
        env={**os.environ, **variables, "PYTHONPATH": path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.read() == ("/of/the/cluster\n" if cleanup else "")
        assert process.wait() == 0
