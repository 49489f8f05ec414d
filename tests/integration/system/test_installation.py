"""Telling a process of another installation, whose children would not run our code."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from zcluster.system.process import child_environment, runs_other_installation


@pytest.mark.parametrize("other", [False, True])
def test_installation_of_a_process(tmp_path: Path, other: bool) -> None:
    (tmp_path / "zcluster").mkdir()
    (tmp_path / "zcluster" / "__init__.py").touch()
    environment = child_environment(PYTHONPATH=str(tmp_path)) if other else child_environment()
    arguments = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(arguments, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        seen = runs_other_installation(child.pid)
        child.communicate(b"\n")
    assert seen == other
