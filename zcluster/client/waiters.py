"""The queue of threads that wait while another thread drives (polls) the sockets of their `channel`."""

import threading
from collections import deque
from collections.abc import Callable

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.host.guest.threads import wait_checking_signals
from zcluster.host.platform.clock import monotonic_ns


class Waiter:
    """One waiting thread. `promoted` means that the thread was woken to take over the polling of the sockets."""

    __slots__ = ("_token", "done", "promoted", "thread")

    def __init__(self, thread: int, done: Callable[[], bool]) -> None:
        self.thread = thread
        self.done = done
        self.promoted = False
        self._token = threading.Lock()
        self._token.acquire()

    def wake(self) -> None:
        """End the sleep. Idempotent. The caller must hold the channel's lock."""
        if self._token.locked():
            self._token.release()

    def sleep(self, give_up: Nanoseconds) -> None:
        """Sleep until `wake` is called, or until the monotonic time `give_up`."""
        timeout_s = None if give_up >= NEVER else max(0.0, (give_up - monotonic_ns()) / 1e9)
        wait_checking_signals(self._take_token, timeout_s)

    def _take_token(self, seconds: float | None) -> bool:
        return self._token.acquire(timeout=-1.0 if seconds is None else seconds)


class Waiters:
    """The threads that wait while another thread, the driver, polls the channel's sockets, in order of arrival.

        join -> [ queue ] -> release_done: their `done()` is true
                          -> promote_next: the driver has left, and the next waiter takes over
                          -> release_all: the channel is closed

    Everything except `Waiter.sleep` needs the channel's lock. Any thread may call a waiter's `done`.
    """

    __slots__ = ("queue",)

    def __init__(self) -> None:
        self.queue: deque[Waiter] = deque()

    def join(self, thread: int, done: Callable[[], bool]) -> Waiter:
        waiter = Waiter(thread, done)
        self.queue.append(waiter)
        return waiter

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter, unless it was released already."""
        if waiter in self.queue:
            self.queue.remove(waiter)

    def leave_thread(self, thread: int) -> None:
        self.queue = deque(waiter for waiter in self.queue if waiter.thread != thread)

    def release_done(self) -> None:
        waiting: deque[Waiter] = deque()
        for waiter in self.queue:
            if waiter.done():
                waiter.wake()
            else:
                waiting.append(waiter)
        self.queue = waiting

    def promote_next(self) -> Waiter | None:
        """Wake the first unfinished waiter to become the driver, and release the finished waiters ahead of it."""
        while self.queue:
            # A promoted waiter stays queued until it calls `leave`, so this method can be repeated after an
            # interruption.
            waiter = self.queue[0]
            waiter.promoted = not waiter.done()
            waiter.wake()
            if waiter.promoted:
                return waiter
            self.queue.popleft()
        return None

    def release_all(self) -> None:
        for waiter in self.queue:
            waiter.wake()
        self.queue.clear()
