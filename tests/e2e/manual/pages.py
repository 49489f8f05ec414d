"""Read the code blocks of the manual, and run its commands as a reader would."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def paste(commands: list[str], directory: Path) -> tuple[str, list[str]]:
    """Run commands in one shell. Return all its output, and the commands that failed."""
    script = "\n".join(["exec 2>&1", """trap 'echo "failed: $BASH_COMMAND"' ERR""", *commands])
    done = subprocess.run(
        ["bash"], input=script, capture_output=True, text=True, timeout=300, cwd=directory, check=False
    )
    return done.stdout, re.findall(r"failed: (.*)", done.stdout)
