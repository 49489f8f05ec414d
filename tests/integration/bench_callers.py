"""A caller for `run_processes` that records its calls, in a file that is named after its pid."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from zcluster.errors import Timeout

CALL_S = 0.005


def time_out() -> None:
    raise Timeout("no answer")


def crash() -> None:
    raise ValueError("a bug")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def recording(directory: Path, fault: Callable[[], None], number: int) -> Iterator[Callable[[], None]]:
    """Write a byte for each call: "f" in process 1, which has the fault, and "." in the others."""
    with open(directory / str(os.getpid()), "wb", buffering=0) as calls:

        def call() -> None:
            time.sleep(CALL_S)
            calls.write(b"f" if number == 1 else b".")
            if number == 1:
                fault()

        yield call
