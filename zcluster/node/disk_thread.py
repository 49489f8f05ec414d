"""Runs disk jobs one at a time in a background thread, and returns their results to the event loop.

Replicas, the router and workers all use this, so that a slow disk delays only the work that needs the disk.
"""

import signal
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Final, TypeVar

from zcluster.errors import StorageError

T = TypeVar("T")
Callback = Callable[[], object]

WAITERS_MAX: Final = 1000
_HANDLED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCONT, signal.SIGUSR1, signal.SIGUSR2)


class DiskThread:
    """A thread that starts with its first job. Only the event loop may call the methods.

    Args:
        notify: Called in the thread after each job of `submit`. It must wake the loop, which then calls `deliver`.
    """

    def __init__(self, name: str, notify: Callback) -> None:
        self._notify = notify
        self._jobs: SimpleQueue[Callable[[], Callback | None] | None] = SimpleQueue()
        self._finished: deque[Callback] = deque()
        self._followers: deque[list[Callback]] = deque()  # for each undelivered job of `submit`, see `after_jobs`
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def submit(self, job: Callable[[], T], done: Callable[[T | StorageError], None]) -> None:
        """Run `job` in the thread. `deliver` passes its result, or the `StorageError` that it raised, to `done`."""
        self._followers.append([])
        self._put(partial(_attempt, job, partial(self._end, done)))

    def start(self, job: Callable[[], object]) -> None:
        """Run a job that handles its own errors, and whose end need not wake the loop."""
        self._put(partial(_attempt_quietly, job))

    def after_jobs(self, action: Callback) -> None:
        """Have `deliver` call `action` right after the `done` of the last job that was submitted so far."""
        if not self._followers:
            self.submit(lambda: None, lambda outcome: None)
        self._followers[-1].append(action)

    def _put(self, job: Callable[[], Callback | None]) -> None:
        if self._thread.ident is None:
            try:
                self._thread.start()
            except RuntimeError:  # tasks may have used up the system's threads; the loop then does this job itself
                self._thread = threading.Thread(target=self._run, name=self._thread.name, daemon=True)
                self._report(job())
                return
        self._jobs.put(job)

    def deliver(self) -> None:
        """Call `done` for each finished job. If a job raised anything but a `StorageError`, raise that here."""
        while self._finished:
            self._finished.popleft()()

    def _end(self, done: Callable[[T | StorageError], None], outcome: T | StorageError) -> None:
        done(outcome)
        for action in self._followers[0]:
            action()
        self._followers.popleft()

    def close(self) -> None:
        """Wait for the submitted jobs, and end the thread."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join()

    def _run(self) -> None:
        # A signal that this thread received would not wake the loop, which runs the handler.
        signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        while (job := self._jobs.get()) is not None:
            self._report(job())
            del job  # it may hold a large buffer

    def _report(self, outcome: Callback | None) -> None:
        if outcome is not None:
            self._finished.append(outcome)
            self._notify()


class RepeatedJob[Outcome]:
    """A job that the loop requests again and again. Requests share a run, so none pile up behind a stalled disk.

    Args:
        plan: Called in the loop when a run begins. It returns the job, which handles its own errors.
        done: Called in the loop with the result of each run.
    """

    def __init__(
        self,
        thread: DiskThread,
        plan: Callable[[], Callable[[], Outcome]],
        done: Callable[[Outcome], None] = lambda outcome: None,
    ) -> None:
        self.is_running = False
        self._thread = thread
        self._plan = plan
        self._done = done
        self._is_wanted = False
        self._waiters: deque[Callback] = deque(maxlen=WAITERS_MAX)

    def request(self, then: Callback | None = None) -> None:
        """Have a run begin now, or after the present one. `then` is called after that run's `done`."""
        if then is not None:
            self._waiters.append(then)
        self._is_wanted = True
        self._maybe_begin()

    def _maybe_begin(self) -> None:
        if self._is_wanted and not self.is_running:
            self._is_wanted, self.is_running = False, True
            waiters = list(self._waiters)
            self._waiters.clear()
            self._thread.submit(self._plan(), partial(self._end, waiters))

    def _end(self, waiters: list[Callback], outcome: Outcome | StorageError) -> None:
        if isinstance(outcome, StorageError):
            raise outcome
        self.is_running = False
        self._done(outcome)
        for waiter in waiters:
            waiter()
        self._maybe_begin()


def _attempt[T](job: Callable[[], T], done: Callable[[T | StorageError], None]) -> Callback:
    """Run `job` in the disk thread, and return the call that passes its outcome on in the event loop."""
    try:
        return partial(done, job())
    except StorageError as error:
        return partial(done, error)
    except Exception as error:
        return partial(_raise, error)


def _attempt_quietly(job: Callable[[], object]) -> Callback | None:
    try:
        job()
    except Exception as error:
        return partial(_raise, error)
    return None


def _raise(error: Exception) -> None:
    raise error
