"""Read the code blocks of the manual, and run its programs and commands as a reader would."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def programs(page: str) -> dict[str, str]:
    """Return a page's programs by name. A block that imports zcluster begins one, and other blocks continue it."""
    sources: list[str] = []
    for block in blocks(page, "python"):
        if re.search("^import zcluster$", block, re.MULTILINE):
            sources.append("")
        sources[-1] += block
    return {f"{Path(page).stem}_{number}": source for number, source in enumerate(sources, 1)}


def run(script: Path, directory: Path) -> str:
    """Run a script, which must succeed without warnings, and return its output."""
    command = [sys.executable, "-W", "error", str(script)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=directory, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout


def paste(commands: list[str], directory: Path) -> tuple[str, list[str]]:
    """Run commands in one shell. Return all its output, and the commands that failed."""
    script = "\n".join(["exec 2>&1", """trap 'echo "failed: $BASH_COMMAND"' ERR""", *commands])
    done = subprocess.run(
        ["bash"], input=script, capture_output=True, text=True, timeout=300, cwd=directory, check=False
    )
    return done.stdout, re.findall(r"failed: (.*)", done.stdout)
