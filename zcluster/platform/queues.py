"""A `SimpleQueue` whose `get` keeps its timeout.

Up to Python 3.12, that method waits forever if the time runs out between two of its tries: when the thread loses the
processor at the start of the call, or while a signal handler runs. `Lock.acquire` has no such fault.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Any, cast

from zcluster.platform.clock import monotonic


def timed_queue() -> queue.SimpleQueue[Any]:
    """Return a queue that may be read with a timeout. Its `put` is safe in a signal handler."""
    if queue.SimpleQueue.__module__ != "_queue" or sys.version_info >= (3, 13):  # gevent may have replaced it
        return queue.SimpleQueue()
    return cast("queue.SimpleQueue[Any]", _LockQueue())


class _LockQueue:
    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._no_news = threading.Lock()

    def empty(self) -> bool:
        return not self._items

    def qsize(self) -> int:
        return len(self._items)

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._no_news.locked():
            with suppress(RuntimeError):  # another thread was first
                self._no_news.release()

    def get_nowait(self) -> Any:
        return self.get(timeout=0)

    def get(self, *, timeout: float | None = None) -> Any:
        deadline = monotonic() + (timeout or 0)
        while True:
            try:
                item = self._items.popleft()
            except IndexError:
                pass
            else:
                if self._items:
                    self._wake_reader()
                return item
            left_s = -1 if timeout is None else max(0, min(timeout, deadline - monotonic()))
            if not self._no_news.acquire(timeout=left_s):
                raise queue.Empty
