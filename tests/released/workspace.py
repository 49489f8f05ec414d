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
FROM_THE_CODE = ("zcluster", "bin/zcluster", "pyproject.toml", "tests/*.py", "tests/e2e/conftest.py")
"""The library, and the fixtures that use its internals. Those change with it, and are no user's program."""
RUN_SECONDS_MAX = 15 * 60  # a watchdog


class Run(NamedTuple):
    code: int
    stdout: str
    stderr: str


def run_python(tree: Path, arguments: list[str]) -> Run:
    """Run the tree's Python in the tree, with a private state directory."""
    programs = tree / ".venv" / "bin"
    with tempfile.TemporaryDirectory(prefix="zcr-", dir="/tmp", ignore_cleanup_errors=True) as scratch:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ZCLUSTER_", "PYTHON"))}
        environment = inherited | {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "TMPDIR": scratch,  # short, because sockets lie below it
            "ZCLUSTER_HOME": f"{scratch}/home",
            "ZCLUSTER_SOCKETS": scratch,
            "ZCLUSTER_TEST_SKIPS": "fail",
        }
        try:
            done = subprocess.run(
                [programs / "python", *arguments],
                cwd=tree,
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


def replace_code(tree: Path, code: Path) -> None:
    """Put the code under test into a release's tree, and give the tree an environment."""
    for pattern in FROM_THE_CODE:
        for source in code.glob(pattern):
            target = tree / source.relative_to(code)
            if source.is_dir():
                shutil.rmtree(target)
                shutil.copytree(source, target)  # with the bytecode, which stays valid
            else:
                shutil.copy(source, target)
    (tree / "bin" / "setup-venv").write_text("")  # bin/zcluster calls it, and it would replace the environment
    _clone_environment(tree)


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
