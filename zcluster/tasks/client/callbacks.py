"""The thread that runs the done-callbacks of a connection's futures."""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable
from typing import Final

from zcluster.client.channel import Channel
from zcluster.client.shield import start_thread
from zcluster.platform.queues import timed_queue

IDLE_S: Final = 10.0
"""The thread exits after this time without a callback."""


class Callbacks:
    """Runs callbacks in the order in which their futures finished.

    Callbacks are user code and may be slow, so they get their own thread, where they delay no result or waiter.

    Attributes:
        here: while the holder of the lock sets this to a list, callbacks are appended to it, for that thread to run.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._queue: queue.SimpleQueue[Callable[[], object] | None] = timed_queue()
        self._unfinished = 0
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
            self._thread = threading.Thread(target=self._run, name="zcluster-callbacks", daemon=True)
            start_thread(self._thread)

    def rest(self) -> None:
        """Let the thread end as soon as no callback is left. Needs the channel's lock."""
        if self._thread is not None:
            self._queue.put(None)

    def done(self) -> bool:
        """Return whether all callbacks have finished, apart from the one that is calling this."""
        return self._unfinished <= (threading.current_thread() is self._thread)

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
            try:
                callback()
            except BaseException:  # even SystemExit must not stop the callbacks of other futures
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
            finally:
                del callback  # it holds the future, and with it perhaps the last reference to an executor
                with self._channel.lock:
                    self._unfinished -= 1
                    if not self._unfinished:
                        self._channel.kick(recheck=True)
