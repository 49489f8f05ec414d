"""Virtual environments for the scripts in bin/ that need other packages, or another Python, than `.venv` has."""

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


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Wait until no other process is making this directory."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def make_environment(directory: Path, requirements: Sequence[str], python: str = sys.executable) -> Path:
    """Create an environment with `requirements`, unless it exists, and return its interpreter.

    Raises: CalledProcessError.
    """
    interpreter, stamp = directory / "bin" / "python", directory / "stamp"
    wanted = repr((os.path.realpath(python), ROOT, requirements))
    with locked(directory):
        if not (interpreter.exists() and stamp.exists() and stamp.read_text() == wanted):
            _install(directory, requirements, python)
            stamp.write_text(wanted)
    return interpreter


def _install(directory: Path, requirements: Sequence[str], python: str) -> None:
    interpreter = directory / "bin" / "python"
    print(f"installing packages in {directory.relative_to(ROOT)}", flush=True)
    uv = shutil.which("uv", path=f"{ROOT / '.venv' / 'bin'}:{os.environ.get('PATH', '')}")
    if uv:  # ten times as fast as pip
        subprocess.run([python, "-m", "venv", "--clear", "--without-pip", directory], check=True)
        subprocess.run([uv, "pip", "install", "--quiet", "--python", interpreter, *requirements], check=True)
    else:
        subprocess.run([python, "-m", "venv", "--clear", directory], check=True)
        pip = [interpreter, "-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-input", "--no-compile"]
        subprocess.run([*pip, *requirements], check=True)
