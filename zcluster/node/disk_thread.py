"""Runs disk jobs one at a time in a background thread, and returns their results to the event loop."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import TypeVar

from zcluster.errors import StorageError

T = TypeVar("T")
Callback = Callable[[], None]


class DiskThread:
    """A thread that starts with its first job. Only the event loop may call the methods.

    Args:
        notify: Called in the thread after each job. It must wake the loop, which then calls `deliver`.
    """

    def __init__(self, name: str, notify: Callback) -> None:
        self._notify = notify
        self._jobs: SimpleQueue[Callable[[], Callback] | None] = SimpleQueue()
        self._finished: deque[Callback] = deque()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def submit(self, job: Callable[[], T], done: Callable[[T | StorageError], None]) -> None:
        """Run `job` in the thread. `deliver` passes its result, or the `StorageError` that it raised, to `done`."""
        if self._thread.ident is None:
            try:
                self._thread.start()
            except RuntimeError:  # tasks may have used up the system's threads; the loop then does this job itself
                self._thread = threading.Thread(target=self._run, name=self._thread.name, daemon=True)
                self._finished.append(_attempt(job, done))
                self._notify()
                return
        self._jobs.put(partial(_attempt, job, done))

    def deliver(self) -> None:
        """Call `done` for each finished job. If a job raised anything but a `StorageError`, raise that here."""
        while self._finished:
            self._finished.popleft()()

    def close(self) -> None:
        """Wait for the submitted jobs, and end the thread."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._finished.append(job())
            del job  # it may hold a large buffer
            self._notify()


def _attempt[T](job: Callable[[], T], done: Callable[[T | StorageError], None]) -> Callback:
    """Run `job` in the disk thread, and return the call that passes its outcome on in the event loop."""
    try:
        return partial(done, job())
    except StorageError as error:
        return partial(done, error)
    except Exception as error:
        return partial(_raise, error)


def _raise(error: Exception) -> None:
    raise error
