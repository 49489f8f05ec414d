"""Run a script whose functions are called in a runner process."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[3]
HEAD = "import sys; from tests.integration.tasks.runners import Runner; runner = Runner(); run = runner.run"


def script(directory: Path, text: str, *command: str, stdin: str | None = None) -> str:
    """Run it as a file of its own, or as `command` says. Returns: what it wrote."""
    file = directory / "script.py"
    file.write_text(f"{HEAD}\n{textwrap.dedent(text)}\nrunner.close()\n")
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{directory}"}
    done = subprocess.run(
        [sys.executable, *(command or [str(file)])],
        capture_output=True,
        text=True,
        timeout=240,  # against a hang: the longest script computes for ten seconds, and may share its processor
        cwd=directory,
        env=environment,
        input=stdin,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


_STRICT_HEAD = """
import contextlib, importlib, io, runpy, warnings
from unittest import mock
importlib.import_module("zcluster.tasks.shipping.waits").STANDSTILL_S = float("inf")  # no notice depends on the load
warnings.simplefilter("error")
sys.stderr = errors = io.StringIO()
sys.excepthook = lambda *error: __import__("traceback").print_exception(*error, file=sys.__stderr__)
def notices():
    lines = errors.getvalue().splitlines()
    errors.seek(0); errors.truncate()
    return lines
"""


def check(directory, text, *command, **modules):
    """Write the modules, and run a script in which warnings raise and `notices()` takes the notices."""
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(textwrap.dedent(source).replace("MODULE", name))
    return script(directory, _STRICT_HEAD + textwrap.dedent(text), *command)
