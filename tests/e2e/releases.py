"""Installations of two releases of zcluster, and an application that runs on them."""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import zcluster
from zcluster.tasks.protocol import PROTOCOL

PACKAGE = Path(zcluster.__file__).parent
PREVIOUS_VERSION = "0.0.1"
SHOP = """
import multiprocessing
import threading
import zcluster

@zcluster.job
def spawn():
    child = multiprocessing.get_context("spawn").Process(target=__import__, args=["zcluster.objects"])
    child.start()
    child.join()
    return child.exitcode

@zcluster.job(rerun=False)
def pay():
    zcluster.current_job().progress("begun")
    threading.Event().wait()

def decline():
    raise ConnectionError("declined")

@zcluster.job
def order(number):
    run = zcluster.current_job()
    try:
        run.step("charge", decline)
    except ConnectionError:
        with run.transaction("count") as step:
            step.increment(f"orders/{number}")
    return zcluster.__version__

@zcluster.service
class Shop:
    def version(self):
        return zcluster.__version__

@zcluster.consumer("clicks", group="tally")
def tally(batch):
    with batch.transaction() as step:
        step.increment("clicks", len(batch))
"""
AUDIT = """
import sys

def note_unpickled(event, arguments):
    if event == "pickle.find_class" and arguments[0].startswith("zcluster."):
        with open({file!r}, "a") as file:
            file.write(".".join(arguments) + "\\n")

sys.addaudithook(note_unpickled)
"""


class Installation:
    """A directory on PYTHONPATH that holds zcluster. Commands run in its parent, beside `shop.py`."""

    def __init__(self, directory: Path) -> None:
        self.last_stderr = ""
        self.package = directory / "zcluster"
        self._directory = directory
        (directory.parent / "shop.py").write_text(SHOP)
        self._unpickled = directory.parent / "unpickled"
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(AUDIT.format(file=str(self._unpickled)))

    def unpickled_names(self) -> set[str]:
        """Return the classes and functions of zcluster that the processes have received in pickles."""
        return set(self._unpickled.read_text().split())

    def install_current(self) -> None:
        shutil.rmtree(self.package, ignore_errors=True)
        shutil.copytree(PACKAGE, self.package)  # with the bytecode, which stays valid
        self._substitute("version.py", r'_BUILT = ".*"', f'_BUILT = "{zcluster.__version__}"')

    def install_previous(self) -> None:
        """Install this code with an earlier version and task protocol."""
        self.install_current()
        self._substitute("version.py", r'_BUILT = ".*"', f'_BUILT = "{PREVIOUS_VERSION}"')
        self._substitute("tasks/protocol.py", r"PROTOCOL: Final = \d+", f"PROTOCOL: Final = {PROTOCOL - 1}")

    def install_commit(self, commit: str) -> None:
        command = ["git", "-C", str(PACKAGE.parent), "archive", commit, "zcluster"]
        if not shutil.which("git") or (done := subprocess.run(command, capture_output=True, check=False)).returncode:
            pytest.skip(f"needs a clone with the commit {commit}")
        with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
            archive.extractall(self._directory, filter="data")

    def install_unusable(self) -> None:
        """Replace each module, as pip does, with one that fails when it is imported."""
        for file in list(self.package.rglob("*.py")):
            file.unlink()
            file.write_text("raise ImportError('a file of the next release')\n")

    def python(self, *arguments: str) -> str:
        """Run Python with this installation, and return its output."""
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self._directory.parent,
            env=os.environ | {"PYTHONPATH": str(self._directory)},
            capture_output=True,
            text=True,
            check=False,
            timeout=300,
        )
        self.last_stderr = done.stderr
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def command(self, *arguments: str) -> str:
        return self.python("-m", "zcluster", *arguments)

    def _substitute(self, name: str, pattern: str, replacement: str) -> None:
        file = self.package / name
        text, count = re.subn(f"(?m)^{pattern}", replacement, file.read_text())
        assert count == 1
        file.write_text(text)
