"""Overlaps the three stages of a full log, each of which takes about as long as the others.

    the caller fetches entries  ->  two threads encode and hash them  ->  one thread writes to the target

Logs that are waiting for the target share one sync of the ledger and one head. Between `add` and `wait`, the caller
must not use the writer, except to read its attributes.
"""

from collections import deque
from concurrent.futures import Executor, Future, wait
from typing import Final

from zcluster.admin.archive.ledger import Anchor
from zcluster.admin.archive.writer import HistoryWriter, NextLog
from zcluster.base.types import Entry

UNDER_WAY_MAX: Final = 4
HASHING_THREADS: Final = 2


class Uploads:
    """A run of consecutive logs, from the writer's present end on. `storing` must have one thread."""

    def __init__(self, writer: HistoryWriter, hashing: Executor, storing: Executor) -> None:
        self._writer = writer
        self._hashing = hashing
        self._storing = storing
        self._unstored: deque[Future[NextLog]] = deque()
        self._under_way: deque[Future[None]] = deque()
        self._failure: Exception | None = None

    def add(self, entries: list[Entry], anchor: Anchor) -> None:
        """Begin the upload of the next log, once there is room for it. Raise the error of an earlier one."""
        if len(self._under_way) >= UNDER_WAY_MAX:
            self._under_way.popleft().result()
        self._raise_failure()
        self._unstored.append(self._hashing.submit(self._writer.prepare, entries, anchor))
        self._under_way.append(self._storing.submit(self._store))

    def wait(self) -> None:
        """Wait until nothing is under way, and raise the first error."""
        wait(self._under_way)
        self._raise_failure()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _store(self) -> None:
        if self._failure is not None or not self._unstored:
            return
        try:
            logs = [self._unstored.popleft().result()]
            while self._unstored and self._unstored[0].done():
                logs.append(self._unstored.popleft().result())
            self._writer.store(logs)
        except Exception as error:  # no later log may be stored
            self._failure = error
