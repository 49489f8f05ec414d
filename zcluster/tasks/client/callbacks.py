"""The thread that runs the done-callbacks of a connection's futures."""

import queue
import sys
import threading
from collections.abc import Callable
from typing import Final

from zcluster.base.types import MS, NEVER, SECOND, Nanoseconds
from zcluster.client.channel import Channel
from zcluster.client.shield import start_thread
from zcluster.host.platform.clock import monotonic_ns

IDLE_S: Final = 10.0
"""The thread exits after this time without a callback."""
THREAD_NAME: Final = "zcluster-callbacks"
WAIT_NS_MAX: Final = 50 * MS
QUICK_NS: Final = MS // 2
SLOW_SHARE: Final = 0.05
RECENT_NS: Final = 2 * SECOND
"""`wait_if_quick` does not wait while callbacks have taken more than SLOW_SHARE of about the last RECENT_NS. The first
QUICK_NS of each callback is not counted."""


class Callbacks:
    """Runs callbacks in the order in which their futures finished.

    Callbacks are user code and may be slow, so they get their own thread. A caller that asks for a future's result
    waits for that future's callbacks only if callbacks have been quick.

    Attributes:
        here: a thread that holds the channel's lock may set this to a list. `put` then appends callbacks to the list
            instead of queueing them, and that thread runs them itself.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._queue: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._unfinished = 0
        self._began_at: Nanoseconds = NEVER  # when the running callback began
        self._slow_until: Nanoseconds = 0
        self._thread: threading.Thread | None = None
        self.here: list[Callable[[], object]] | None = None

    def put(self, callback: Callable[[], object]) -> None:
        """Schedule a callback. Needs the channel's lock."""
        if self.here is not None:
            self.here.append(callback)
            return
        self._unfinished += 1
        self._queue.put(callback)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
            start_thread(self._thread)

    def rest(self) -> None:
        """Let the thread end as soon as no callback is left. Needs the channel's lock."""
        if self._thread is not None:
            self._queue.put(None)

    def done(self) -> bool:
        """Return whether all callbacks have finished. A callback that calls this method does not count itself."""
        return self._unfinished <= (threading.current_thread() is self._thread)

    def wait_if_quick(self, calling_back: threading.Lock, timeout_s: float | None) -> None:
        """Wait until a future's callbacks have run and released `calling_back`, unless callbacks have been slow.

        The caller must hold no lock.
        """
        now = monotonic_ns()
        wait_s = (min(now, self._began_at) + WAIT_NS_MAX - now) / 1e9
        if timeout_s is not None:
            wait_s = min(wait_s, timeout_s)
        if wait_s <= 0 or now < self._slow_until or threading.current_thread().name == THREAD_NAME:
            return
        if calling_back.acquire(timeout=wait_s):
            calling_back.release()
        else:
            self._note_duration(now)

    def _note_duration(self, began_at: Nanoseconds) -> None:
        """Record how long a callback or a timed-out wait has just taken, to decide whether callbacks are slow."""
        now = monotonic_ns()
        if (excess_ns := min(now - began_at, WAIT_NS_MAX) - QUICK_NS) > 0:
            slow_until = max(self._slow_until, now - RECENT_NS) + int(excess_ns / SLOW_SHARE)
            self._slow_until = min(slow_until, now + RECENT_NS)

    def _run(self) -> None:
        while True:
            try:
                callback = self._queue.get(timeout=IDLE_S)
            except queue.Empty:
                callback = None
            if callback is None:
                with self._channel.lock:
                    if self._queue.empty():
                        self._thread = None
                        return
                continue
            self._began_at = monotonic_ns()
            try:
                callback()
            except BaseException:  # even SystemExit must not stop the callbacks of other futures
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
            finally:
                self._note_duration(self._began_at)
                self._began_at = NEVER
                del callback  # the callback refers to its future, which may hold the last reference to an executor
                with self._channel.lock:
                    self._unfinished -= 1
                    if not self._unfinished:
                        self._channel.kick(recheck=True)
