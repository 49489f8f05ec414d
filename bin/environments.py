"""Environments for the scripts in bin/ that need other packages, or another Python, than `.venv` has."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONSTRAINTS = ROOT / "constraints.txt"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Wait until no other process is making this directory."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def make_environment(
    directory: Path,
    requirements: Sequence[str],
    python: str = sys.executable,
    without_dependencies: Sequence[str] = (),
    *,
    pinned: bool = False,
) -> Path:
    """Create an environment with `requirements`, unless it exists, and return its interpreter.

    The packages in `without_dependencies` are added whatever versions they ask for. With `pinned`, the versions are
    those of constraints.txt.

    Raises: CalledProcessError.
    """
    interpreter, stamp = directory / "bin" / "python", directory / "stamp"
    wanted = repr((os.path.realpath(python), directory, requirements, without_dependencies))
    if pinned:
        wanted += CONSTRAINTS.read_text()
        requirements = [f"--constraint={CONSTRAINTS.name}", *requirements]  # uv would split a full path at its spaces
    with locked(directory):
        if not (interpreter.exists() and stamp.exists() and stamp.read_text() == wanted):
            _install(directory, requirements, python, without_dependencies)
            stamp.write_text(wanted)
    return interpreter


def _install(directory: Path, requirements: Sequence[str], python: str, without_dependencies: Sequence[str]) -> None:
    interpreter = directory.absolute() / "bin" / "python"
    print(f"installing packages in {directory}", flush=True)
    uv = shutil.which("uv", path=f"{ROOT / '.venv' / 'bin'}:{os.environ.get('PATH', '')}")
    if uv:  # ten times as fast as pip
        subprocess.run([python, "-m", "venv", "--clear", "--without-pip", directory], check=True)
        install = [uv, "pip", "install", "--quiet", "--python", interpreter]
    else:
        subprocess.run([python, "-m", "venv", "--clear", directory], check=True)
        install = [interpreter, "-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-input"]
        install.append("--no-compile")
    subprocess.run([*install, *requirements], cwd=ROOT, check=True)
    if without_dependencies:
        subprocess.run([*install, "--no-deps", *without_dependencies], check=True)


def make_conda_environment(prefix: Path, packages: Sequence[str]) -> Path:
    """Install conda-forge's `packages`, which include Python, unless they are there, and return the interpreter.

    Raises:
        FileNotFoundError: the packages have to be installed, and micromamba is missing.
        CalledProcessError: the installation failed.
    """
    stamp = prefix / "stamp"
    wanted = repr((prefix, packages))
    with locked(prefix):
        if not (stamp.exists() and stamp.read_text() == wanted):
            if not shutil.which("micromamba"):
                raise FileNotFoundError(
                    f"micromamba is not on PATH, and is needed to install {', '.join(packages)} from conda-forge. "
                    "Install it (`brew install micromamba`, `conda install -c conda-forge micromamba`, or see "
                    "https://mamba.readthedocs.io), and run this again"
                )
            print(f"installing conda-forge's {', '.join(packages)} in {prefix}", flush=True)
            shutil.rmtree(prefix, ignore_errors=True)
            options = ["--quiet", "--yes", "--no-pyc", "--override-channels", "--channel=conda-forge"]
            subprocess.run(["micromamba", "create", *options, "--prefix", prefix, *packages], check=True)
            stamp.write_text(wanted)
    return prefix / "bin" / "python"


def loopback_only() -> list[str]:
    """Return the words that run a command in a network of its own, or nothing where that is not permitted.

    Ray and Dask look for other machines, and Ray for those of a cloud. In that network they find only the loopback.
    """
    prefix = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if shutil.which("unshare") and not subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode:
        return prefix
    return []
