"""The idle connections of a process to one schema. A program that makes one call at a time needs only one."""

import math
import threading
from collections import deque
from typing import Final

from zcluster.adapters.postgres.connection import Connection, Unavailable
from zcluster.host.platform.clock import monotonic

IDLE_S: Final = 5.0
"""A connection that is unused this long is closed."""
LAST_IDLE_S: Final = 20.0
"""The last one stays longer, because the first call on a new connection takes many times as long."""


class Pool:
    def __init__(self) -> None:
        self._idle: deque[tuple[float, Connection]] = deque()
        self._lock = threading.Lock()
        self.empty_until = -math.inf  # before this time, it keeps no connection

    def put(self, connection: Connection) -> None:
        with self._lock:
            self._idle.append((monotonic(), connection))

    def take(self) -> Connection | None:
        """Return the latest connection. Drop those that the server has ended, on which a write would stay in doubt."""
        with self._lock:
            if not self._idle:
                return None
            _, connection = self._idle.pop()
        try:
            connection.take_notifications()
        except Unavailable:
            connection.close()
            return self.take()
        return connection

    def close_unused(self, now: float) -> float | None:
        """Close the connections whose time is over, and return the seconds until the next one's is."""
        with self._lock:
            while self._idle:
                used_at, connection = self._idle[0]
                left_s = used_at + (IDLE_S if len(self._idle) > 1 else LAST_IDLE_S) - now
                if left_s > 0 and now >= self.empty_until:
                    return left_s
                self._idle.popleft()
                connection.close()
        return None
