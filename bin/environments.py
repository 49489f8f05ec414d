"""Virtual environments for the scripts in bin/ that need other packages, or another Python, than `.venv` has."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def make_environment(directory: Path, requirements: Sequence[str], python: str = sys.executable) -> Path:
    """Create an environment with `requirements`, unless it exists, and return its interpreter.

    Raises: CalledProcessError.
    """
    interpreter, stamp = directory / "bin" / "python", directory / "stamp"
    wanted = repr((os.path.realpath(python), ROOT, requirements))
    if interpreter.exists() and stamp.exists() and stamp.read_text() == wanted:
        return interpreter
    print(f"installing packages in {directory.relative_to(ROOT)}", flush=True)
    uv = shutil.which("uv", path=f"{ROOT / '.venv' / 'bin'}:{os.environ.get('PATH', '')}")
    if uv:  # ten times as fast as pip
        subprocess.run([python, "-m", "venv", "--clear", "--without-pip", directory], check=True)
        subprocess.run([uv, "pip", "install", "--quiet", "--python", interpreter, *requirements], check=True)
    else:
        subprocess.run([python, "-m", "venv", "--clear", directory], check=True)
        pip = [interpreter, "-m", "pip", "install", "-qq", "--disable-pip-version-check", "--no-input", "--no-compile"]
        subprocess.run([*pip, *requirements], check=True)
    stamp.write_text(wanted)
    return interpreter
