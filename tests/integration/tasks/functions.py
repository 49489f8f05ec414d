"""Task functions that several test modules submit."""

from __future__ import annotations

import os
from pathlib import Path

from tests.integration.tasks.processes import TIMEOUT_S
from tests.polling import Polling


def square(n: int) -> int:
    return n * n


def wait_for(path: Path) -> None:
    polling = Polling(TIMEOUT_S)
    while not path.exists():
        polling.pause(path)


def touch_and_wait(started: str, release: str) -> int:
    Path(started).touch()
    wait_for(Path(release))
    return os.getpid()
