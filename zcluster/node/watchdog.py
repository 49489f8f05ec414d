"""Runs the event loop in a second thread while the loop's own thread is blocked by the disk.

Handing every sync to another thread would cost each replica two thread switches per write, which is a fifth of a
write's latency. So the loop's thread syncs the log itself, and a second thread, the watchdog, stands by. When a sync
has taken longer than `STALL`, the watchdog runs loop iterations until the sync returns, so that heartbeats, votes and
reads continue.

    loop thread    iter  iter  [sync ............................]  iter  iter
    watchdog       (asleep)           | STALL |  iter  iter  iter |  (asleep)

Only one of the two threads runs an iteration at a time, because the loop's thread is blocked in `cover` while the
watchdog runs. The switch between the threads goes through a lock, which provides the memory barrier that ZeroMQ
requires when a socket changes threads. The watchdog polls every `TICK_S` while syncs occur, and sleeps otherwise.
"""

import threading
import time
from collections.abc import Callable
from typing import Final

from zcluster.base.types import MS, Nanoseconds

TICK_S: Final = 0.010
STALL: Final[Nanoseconds] = 15 * MS
QUIET_TICKS: Final = 20  # after this many ticks without a sync, the watchdog goes back to sleep


class StallWatchdog:
    """A thread that runs loop iterations while the loop's own thread is stalled inside `cover`.

    Args:
        turn: Runs one loop iteration. It may block until input arrives or `wake` is called.
        wake: Unblocks a call of `turn`. Any thread may call it.
    """

    def __init__(self, turn: Callable[[], None], wake: Callable[[], None]) -> None:
        self.covered = 0  # how often the watchdog has taken over the loop
        self._turn = turn
        self._wake = wake
        self._lock = threading.Lock()
        self._since: Nanoseconds = 0
        self._count = 0
        self._asleep = True
        self._covering = False
        self._back = False
        self._failure: BaseException | None = None
        self._bell = threading.Event()
        self._returned = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stall-watchdog", daemon=True)
        self._thread.start()

    def cover(self, action: Callable[[], None]) -> None:
        """Run `action` in the loop's own thread. If it takes long, the watchdog runs the loop meanwhile.

        An exception from `action` or from the watchdog's iterations is raised here.
        """
        with self._lock:
            self._since = time.monotonic_ns()
            self._count += 1
            rouse, self._asleep = self._asleep, False
        if rouse:
            self._bell.set()
        try:
            action()
        finally:
            with self._lock:
                self._since = 0
                covering = self._back = self._covering
            if covering:
                self._wake()
                self._returned.wait()
        if self._failure is not None:
            raise self._failure

    def close(self) -> None:
        self._closed.set()
        self._bell.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.is_set():
            self._bell.wait()
            self._bell.clear()
            self._watch()

    def _watch(self) -> None:
        """Run the loop whenever a tick finds a stall. Return after QUIET_TICKS ticks without a call of `cover`."""
        quiet, seen = 0, -1
        while not self._closed.wait(TICK_S):
            with self._lock:
                # A loop that has failed is not run again: its state may be half changed.
                stalled = self._since != 0 and time.monotonic_ns() - self._since > STALL
                late = stalled and self._failure is None
                if late:
                    self._covering, self._back = True, False
                    self._returned.clear()
                elif self._count != seen or self._since:
                    quiet, seen = 0, self._count
                else:
                    quiet += 1
                    if quiet >= QUIET_TICKS:
                        self._asleep = True
                        return
            if late:
                self._take_turns()

    def _take_turns(self) -> None:
        """Run the loop in this thread until the stalled action has returned. Keep any exception for `cover`."""
        self.covered += 1
        try:
            while True:
                with self._lock:
                    if self._back:
                        break
                self._turn()
        except BaseException as failure:  # `cover` raises it in the loop's own thread, which ends the process
            self._failure = failure
        finally:
            with self._lock:
                self._covering = False
            self._returned.set()
