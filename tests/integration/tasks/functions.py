"""Task functions that several test modules submit."""

from __future__ import annotations

import os
import time
from pathlib import Path

from tests.integration.tasks.processes import TIMEOUT_S


def square(n: int) -> int:
    return n * n


def wait_for(path: Path) -> None:
    until = time.monotonic() + TIMEOUT_S
    while not path.exists():
        assert time.monotonic() < until, path
        time.sleep(0.002)


def touch_and_wait(started: str, release: str) -> int:
    Path(started).touch()
    wait_for(Path(release))
    return os.getpid()
