"""Stores kept actors on a separate thread, so that the router can continue with its tasks during a slow write."""

from __future__ import annotations

import threading
from functools import partial

from zcluster.node.disk_thread import DiskThread
from zcluster.tasks.actor_hosting.kept import KeptActors
from zcluster.tasks.actor_hosting.records import ActorRecord


class KeptWriter:
    """Runs `KeptActors.update` for one record at a time."""

    def __init__(self, kept: KeptActors) -> None:
        self._kept = kept
        self._finished = threading.Semaphore(0)
        self._thread = DiskThread("zcluster-actors", self._finished.release)
        self._writing: ActorRecord | None = None
        self._error: Exception | None = None

    def update(self, record: ActorRecord, wait_s: float | None) -> bool:
        """Start or continue writing a record, and return whether it is durable. If it is not, call this again later.

        Args:
            wait_s: how long to wait for a write that this call begins. With None, this call waits without limit, also
                for an earlier write.

        Raises:
            OSError: The record or its recipe cannot be written.
        """
        earlier = self._writing
        if earlier is not None and not self._finish(None if wait_s is None else 0):
            return False
        if earlier is not record:
            self._writing = record
            self._thread.submit(partial(self._write, record), self._note_outcome)
            if not self._finish(wait_s):
                return False
        if self._error is not None:
            raise self._error
        return True

    def _write(self, record: ActorRecord) -> OSError | None:
        try:
            self._kept.update(record)
        except OSError as error:
            return error
        return None

    def _note_outcome(self, error: Exception | None) -> None:
        self._error = error

    def _finish(self, wait_s: float | None) -> bool:
        """Wait up to `wait_s` for the current write, and return whether it has ended."""
        if self._finished.acquire(timeout=wait_s):
            self._writing = None
            self._thread.deliver()
        return self._writing is None

    def close(self) -> None:
        self._thread.close()
