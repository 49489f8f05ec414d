"""The connections of a process to one schema: at most three, which all its clients, threads and event loops share."""

import os
import threading
from typing import Final

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.monitor import Monitor
from zcluster.adapters.postgres.pool import Pool
from zcluster.adapters.postgres.session import History, Session
from zcluster.adapters.postgres.threads import ConnectionThread
from zcluster.client.shield import shielded
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.databases.connections import before_drop
from zcluster.transport import liveness

DROP_S: Final = 5.0
"""DROP DATABASE waits this long for other sessions to end."""
_links: Final[dict[object, Link]] = {}
"""A forked child keeps its parent's links here for ever, so that it never closes their connections."""
_locks: Final[dict[int, threading.RLock]] = {}


def _lock() -> threading.RLock:
    return _locks.setdefault(liveness.forks, threading.RLock())  # a thread may have held the parent's during the fork


def _close_idle_connections() -> None:
    until = monotonic() + DROP_S
    for link in list(_links.values()):
        if link.forks == liveness.forks:
            link.reads.session.pool.empty_until = until
            link.reads.session.pool.close_unused(monotonic())
            if link._monitor is not None:
                link._monitor.close_when_idle(until)


class Link:
    """Get one with `acquire`. Reads have their own thread, so that they need not wait for the turn."""

    def __init__(self, address: PostgresAddress, key: object) -> None:
        self.forks = liveness.forks
        self.history = History()
        self._address = address
        self._key = key
        self._users = 0
        self._monitor: Monitor | None = None
        pool = Pool()
        self.writes = ConnectionThread(Session(address, self.history, pool), self._on_write)
        self.reads = ConnectionThread(Session(address, self.history, pool), self._on_write, self.writes)

    @staticmethod
    @shielded
    def acquire(address: PostgresAddress) -> Link:
        before_drop(_close_idle_connections)
        variables = frozenset(item for item in os.environ.items() if item[0].startswith("PG"))
        key = liveness.forks, address.text, variables
        with _lock():
            link = _links.get(key)
            if link is None:
                link = _links[key] = Link(address, key)
            link._users += 1
        return link

    def release(self) -> None:
        if self.forks != liveness.forks:
            return
        with _lock():
            self._users -= 1
            if self._users:
                return
            del _links[self._key]
        for part in (self.reads, self.writes, self._monitor):
            if part is not None:
                part.stop()

    @shielded
    def monitor(self) -> Monitor:
        with _lock():
            if self._monitor is None:
                self._monitor = Monitor(Session(self._address, self.history), self.writes.submit)
            return self._monitor

    def _on_write(self) -> None:
        if self._monitor is not None:
            self._monitor.hurry()
