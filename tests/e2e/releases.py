"""Installations of two releases of zcluster, and an application that runs on them."""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import NamedTuple

import pytest

import zcluster

PACKAGE = Path(zcluster.__file__).parent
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

class Greeter:
    def __init__(self, greeting):
        self.greeting = greeting

    def greet(self):
        return f"{self.greeting} {zcluster.__version__}"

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
LINUX_CALLS = """
import ctypes, os, signal

def call(*arguments):
    if (result := ctypes.CDLL(None, use_errno=True).syscall(*arguments)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

vars(os).setdefault("pidfd_open", lambda pid, flags=0: call(434, pid, flags))
vars(signal).setdefault("pidfd_send_signal", lambda descriptor, number: call(424, descriptor, int(number), None, 0))

def spawn(path, argv, env, setsid=False, real=os.posix_spawn, **options):
    return os.posix_spawnp("setsid", ["setsid", *argv], env, **options) if setsid else real(path, argv, env, **options)

os.posix_spawn = spawn
"""
"""Release 0.1.0 needs these calls, which conda-forge's builds of Python lack."""


class Release(NamedTuple):
    number: str
    commit: str
    printed_version: str


def listed_releases() -> list[Release]:
    """Return the rows of the manual's table of releases, the newest first."""
    releases = []
    page = (PACKAGE.parent / "docs" / "upgrading.md").read_text()
    for line in page.split("\n## Releases\n")[1].splitlines():
        if re.match(r"\| \d+\.\d+\.\d+ \|", line):
            cells = [cell.strip(" `") for cell in line.split("|")]
            releases.append(Release(*cells[1:4]))
    return releases


def earlier_releases() -> list[Release]:
    """Return the releases that precede this code, the newest first. A release in the making has no commit yet."""
    return [release for release in listed_releases() if release.commit]


class MissingCommitError(Exception):
    """The repository's history is not at hand, or lacks a commit."""


def export(commit: str, directory: Path, *paths: str) -> None:
    """Write the files of a commit, or only these paths, into a directory. Raises: MissingCommitError."""
    if not shutil.which("git"):
        raise MissingCommitError("needs git")
    command = ["git", f"--git-dir={PACKAGE.parent}/.git", "archive", "--format=zip", "-0", commit, *paths]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        raise MissingCommitError(f"needs a clone with the commit {commit}: git fetch --unshallow")
    with zipfile.ZipFile(io.BytesIO(done.stdout)) as archive:
        for member in archive.infolist():
            path = Path(archive.extract(member, directory))
            if mode := member.external_attr >> 16:  # git gives one only to programs
                path.chmod(mode)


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

    def forget_unpickled_names(self) -> None:
        self._unpickled.write_text("")

    def install_current(self) -> None:
        shutil.rmtree(self.package, ignore_errors=True)
        shutil.copytree(PACKAGE, self.package)  # with the bytecode, which stays valid
        file = self.package / "version.py"
        file.write_text(file.read_text().replace('_BUILT = ""', f'_BUILT = "{zcluster.__version__}"'))

    def install_release(self, release: Release) -> None:
        """Install the code of an earlier release from the repository's history."""
        shutil.rmtree(self.package, ignore_errors=True)
        if release.number == "0.1.0":
            with open(self._directory / "sitecustomize.py", "a") as file:
                file.write(LINUX_CALLS)
        try:
            export(release.commit, self._directory, "zcluster")
        except MissingCommitError as error:
            pytest.skip(str(error))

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
