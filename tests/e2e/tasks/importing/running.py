"""Run this folder's programs, each in a directory and a session of its own."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.integration.tasks.scripts import ROOT

HERE = Path(__file__).parent
methods = pytest.mark.parametrize("method", ["spawn", "forkserver"])
all_methods = pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])


def programs_of(file):
    return re.findall(r"\w+", (HERE / file).read_text().partition("PROGRAMS = [")[2].partition("]")[0])


def start(directory, *arguments):
    directory.mkdir(exist_ok=True)
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with open(directory / "output", "w") as output, open(directory / "errors", "w") as errors:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors}
        command = [sys.executable, *arguments]
        return subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True, **streams)


def run(directory, *arguments, code=0, timeout_s=60):
    """Run Python, and return its output and its errors."""
    with start(directory, *arguments) as program:
        try:
            assert program.wait(timeout_s) == code, (directory / "errors").read_text()
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
            raise
    return (directory / "output").read_text(), (directory / "errors").read_text()


def noted(file):
    return list(map(int, file.read_text().split())) if file.exists() else []


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False
