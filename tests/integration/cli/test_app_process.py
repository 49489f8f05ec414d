"""A command ends when the reader of its output goes away."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from zcluster.admin import directory
from zcluster.config import make_settings

WATCHDOG_S = 60


@pytest.mark.parametrize(
    "command",
    [("logs", "-f"), ("events", "-f"), ("events", "-f", "--json"), ("status", "--watch")],
)
def test_follow_ends_with_reader(home: Path, command: tuple[str, ...]) -> None:
    directory.create("default", make_settings(nodes=1))
    logs = home / "default" / "logs"
    logs.mkdir(exist_ok=True)
    (logs / "n1.log").write_text("2026-01-31T12:00:00 n1 hello\n")
    (logs / "events.jsonl").write_text('{"time_ms":1,"event":"hello"}\n')
    following = subprocess.Popen(
        [sys.executable, "-P", "-m", "zcluster", *command], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert following.stdout is not None
    assert following.stderr is not None
    assert following.stdout.readline()
    following.stdout.close()
    assert following.wait(WATCHDOG_S) == 0
    assert following.stderr.read() == b""
    following.stderr.close()


def test_closed_stderr_is_ignored(home: Path) -> None:
    """`zcluster restart 2>&1 | head -1`"""
    theirs, ours = os.pipe()
    os.close(theirs)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "zcluster", "ls"], stdout=subprocess.PIPE, stderr=ours, check=False
    )
    os.close(ours)
    assert done.returncode == 0, "it says that there is none, on standard error"
