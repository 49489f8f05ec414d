"""A thread that does work in order, so that work which blocks holds up no other thread."""

import queue
import threading
from collections import deque
from collections.abc import Callable

from zcluster.host.guest.threads import join_checking_signals


class Line:
    """The thread starts with the first job.

    Attributes:
        jobs: the running job, and those behind it.
    """

    def __init__(self, name: str) -> None:
        self.jobs: deque[Callable[[], object]] = deque()
        self._bell: queue.SimpleQueue[bool] = queue.SimpleQueue()  # a finalizer or a signal handler may use it
        self._unstarted = [threading.Thread(target=self._serve, name=name, daemon=True)]
        self.thread = self._unstarted[0]

    def add(self, job: Callable[[], object]) -> None:
        self.jobs.append(job)
        self._bell.put(True)
        if self._unstarted:
            try:
                self._unstarted.pop().start()
            except IndexError:  # another thread was quicker
                pass

    def _serve(self) -> None:
        while self._bell.get():
            while self.jobs:
                self.jobs[0]()
                self.jobs.popleft()

    def end(self) -> None:
        """Let the thread end after its jobs."""
        self._bell.put(False)

    def join(self, timeout: float | None = None) -> None:
        """Wait until the jobs are done and the thread has ended, unless this is that thread."""
        self.end()
        join_checking_signals(self.thread, timeout)
