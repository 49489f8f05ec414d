"""A tree with the programs of a release and the code under test, and an environment that imports only that code."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
FROM_THE_CODE = (
    "zcluster",
    "bin/zcluster",
    "pyproject.toml",
    "tests/*.py",
    "tests/e2e/conftest.py",
    "tests/unit",
    "tests/generated/consumers/running.py",
    "tests/generated/workflows/simulation.py",
)
"""The library, and the fixtures and drivers that use its internals. Those change with it, and are no user's program."""
RUN_SECONDS_MAX = 30 * 60  # a watchdog


class Run(NamedTuple):
    code: int
    stdout: str
    stderr: str


class Workspace(NamedTuple):
    """`release` is the unchanged tree of the release. `mixed` is its copy with the code under test."""

    release: Path
    mixed: Path

    def python(self, arguments: list[str], *, on_release: bool = False) -> Run:
        """Run Python in the mixed tree, with a private state directory. `on_release` makes it import the old code."""
        programs = self.mixed / ".venv" / "bin"
        with tempfile.TemporaryDirectory(prefix="zcr-", dir="/tmp", ignore_cleanup_errors=True) as scratch:
            inherited = {
                name: value for name, value in os.environ.items() if not name.startswith(("ZCLUSTER_", "PYTHON"))
            }
            environment = inherited | {
                "PATH": f"{programs}:{os.environ['PATH']}",
                "TMPDIR": scratch,  # short, because sockets lie below it
                "ZCLUSTER_HOME": f"{scratch}/home",
                "ZCLUSTER_SOCKETS": scratch,
                "ZCLUSTER_TEST_SKIPS": "fail",
            }
            if on_release:
                environment["PYTHONPATH"] = str(self.release)
            try:
                done = subprocess.run(
                    [programs / "python", *arguments],
                    cwd=self.release if on_release else self.mixed,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    errors="backslashreplace",
                    timeout=RUN_SECONDS_MAX,
                    check=False,
                )
            except subprocess.TimeoutExpired as error:
                return Run(-1, (error.stdout or b"").decode(errors="backslashreplace"), str(error))
        return Run(done.returncode, done.stdout, done.stderr)


def build(release: Path, code: Path, mixed: Path) -> Workspace:
    shutil.copytree(release, mixed)
    for pattern in FROM_THE_CODE:
        for source in code.glob(pattern):
            target = mixed / source.relative_to(code)
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.rmtree(target, ignore_errors=True)
                shutil.copytree(source, target)  # with the bytecode, which stays valid
            else:
                shutil.copy(source, target)
    (mixed / "bin" / "setup-venv").write_text("")  # bin/zcluster calls it, and it would replace the environment
    _remove_warm_ups(mixed)
    _declare_slow_marker(mixed)
    _clone_environment(mixed)
    return Workspace(release, mixed)


def _remove_warm_ups(tree: Path) -> None:
    """Up to 0.8.0, the manual's tests shorten its benchmarks so that one slow request of a warm-up makes them fail."""
    for path in tree.glob("tests/e2e/**/test_readme.py"):
        path.write_bytes(path.read_bytes().replace(b"--duration 300ms --warmup 100ms", b"--duration 300ms --warmup 0"))


def _declare_slow_marker(tree: Path) -> None:
    """Up to 0.9.0, tests have the marker `slow`, and pytest refuses one that is not declared."""
    for path in tree.glob("pyproject.toml"):
        path.write_text(path.read_text().replace("\nmarkers = [", '\nmarkers = ["slow",'))


def _clone_environment(tree: Path) -> None:
    """Give the tree a .venv with our libraries and its own zcluster. PYTHONPATH would not do: programs replace it."""
    directory = tree / ".venv"
    venv.create(directory, symlinks=True)
    ours = Path(sysconfig.get_path("purelib"))
    packages = directory / ours.relative_to(sys.prefix)
    ignore = shutil.ignore_patterns("*zcluster*.pth")
    shutil.copytree(ours, packages, copy_function=_link_or_copy, ignore=ignore, dirs_exist_ok=True)
    (packages / "zcluster.pth").write_text(f"{tree}\n")
    command = directory / "bin" / "zcluster"
    command.write_text(f'#!/bin/sh\nexec "{directory}/bin/python" -P -m zcluster "$@"\n')
    command.chmod(0o755)


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # another file system
        shutil.copy2(source, target)
