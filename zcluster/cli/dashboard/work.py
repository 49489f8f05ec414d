"""A demonstration job that repeats, so that the dashboard has tasks to show before the user has written a program.

Its tasks only sleep, so they use no processor time. Some fail and are retried.
"""

import random
import threading
import time
from concurrent.futures import FIRST_COMPLETED, Future, wait
from itertools import cycle
from pathlib import Path
from typing import Final

from zcluster.api import Client, connect
from zcluster.errors import Error

FAILS: Final = 0.15
TASKS_PER_WORKER: Final = 4
"""Tasks in flight for each worker."""
AGAIN_S: Final = 0.5


def fetch(seconds: float) -> float:
    """Sleep."""
    time.sleep(seconds)
    return seconds


def convert(seconds: float) -> float:
    """Sleep, and sometimes fail.

    Raises:
        ValueError: At random, so that the page has failures to show.
    """
    time.sleep(seconds)
    if random.SystemRandom().random() < FAILS:
        raise ValueError("this happens now and then")
    return seconds


def summarize(seconds: float) -> float:
    """Sleep."""
    time.sleep(seconds)
    return seconds


JOB: Final = tuple((function, s) for s in (0.05, 0.4, 0.15) for function in (fetch, fetch, convert, summarize))


class Work:
    """Runs the job in the background between `start` and `stop`. Both may be called repeatedly."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def active(self) -> bool:
        return self._thread is not None

    def start(self) -> None:
        if self._thread is None:
            self._stopping.clear()
            self._thread = threading.Thread(target=self._run, name="zcluster-work", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            self._stopping.set()
            thread.join(2 * AGAIN_S)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                with connect(self._directory) as client:
                    self._submit(client)
            except Error:  # the cluster may be down, and may come back
                self._stopping.wait(AGAIN_S)

    def _submit(self, client: Client) -> None:
        """Keep TASKS_PER_WORKER tasks in flight for each worker until `stop`, and then cancel the rest."""
        careful, job = client.options(retries=1, output="log"), cycle(JOB)
        spec = client.spec
        pending: set[Future[float]] = set()
        while not self._stopping.is_set():
            while len(pending) < TASKS_PER_WORKER * max(1, len(spec.nodes) * spec.settings.workers):
                function, seconds = next(job)
                pending.add(careful.submit(function, seconds))
            done, pending = wait(pending, AGAIN_S, FIRST_COMPLETED)
            if any(not isinstance(future.exception(), ValueError | None) for future in done):
                self._stopping.wait(AGAIN_S)  # do not submit at full speed while tasks fail
        for future in pending:
            future.cancel()
