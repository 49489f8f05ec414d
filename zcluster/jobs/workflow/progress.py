"""`Run.progress`: storing a job's reports, except those that a replay only repeats.

A report outside steps is a repeat if an earlier run has made the same reports up to it. To tell, a workflow stores a
running checksum for each of its reports:

    outcome/reports N    the checksums of the Nth page of reports, from 0

A retry may also do work outside steps again. Its repeats are stored once it has replayed no step for REPLAY_S.
"""

from __future__ import annotations

import threading
from functools import cached_property
from typing import TYPE_CHECKING, Final
from zlib import crc32

from zcluster.errors import Timeout, Unknown
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.model import records
from zcluster.jobs.model.records import FORMAT, StepRecord
from zcluster.jobs.values import PLAIN
from zcluster.jobs.workflow.journal import UNAVAILABLE, Journal, Replaced, enclosing_step

if TYPE_CHECKING:
    from zcluster.client.kv.transaction import Transaction

TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 10.0
REPLAY_S: Final = 0.25
KIND: Final = "reports"
CHECKSUM_BYTES: Final = 4
PAGE_BYTES: Final = 200 * CHECKSUM_BYTES
PAGES_MAX: Final = 100
"""A replay stores the reports beyond these again."""


class Progress:
    """The reports of one run."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._lock = threading.Lock()
        self._checksum = 0
        self._checksums = bytearray()
        self._stored_bytes = 0  # of those
        self._repeat: bytes | None = None  # the latest report, if it was left out
        self._paused_until = 0.0
        self._replayed_at = monotonic()
        record = journal.record
        self._is_retry = bool(record.failures or record.deferrals or record.queued != record.created)

    @cached_property
    def _earlier(self) -> bytes:
        """The checksums of earlier runs."""
        pages: list[bytes] = []
        if self._journal.is_replay():
            while page := self._journal.outcomes.get(f"{KIND} {len(pages)}"):
                pages.append(page.value)
        return b"".join(pages)

    def report(self, value: object) -> None:
        data = self._journal.check_size(PLAIN.encode(value, "the progress"), "the progress has")
        is_repeat = not enclosing_step.get() and self._add_checksum(data)
        if is_repeat and self._is_retry and monotonic() > self._replayed_at + REPLAY_S:
            is_repeat = False
        self._repeat = data if is_repeat else None
        if not is_repeat:
            self._store(data)

    def note_replayed_step(self) -> None:
        self._replayed_at = monotonic()

    def _add_checksum(self, data: bytes) -> bool:
        """Count a report outside steps, and return whether it is a repeat."""
        with self._lock:
            start = len(self._checksums)
            if start == PAGES_MAX * PAGE_BYTES:
                return False
            self._checksum = crc32(data, self._checksum)
            self._checksums += self._checksum.to_bytes(CHECKSUM_BYTES)
            is_repeat = self._earlier[start : start + CHECKSUM_BYTES] == self._checksums[start:]
            if is_repeat:
                self._stored_bytes = len(self._checksums)
            return is_repeat

    def begin_workflow(self) -> None:
        """Store the checksums of the reports before the first step or wait. Other jobs store none."""
        if self._stored_bytes < len(self._checksums):
            self._store(None)

    def finish(self) -> None:
        """At the job's end, store its last report, which an earlier attempt may have gone beyond."""
        if self._repeat is not None and (self._is_retry or len(self._checksums) < len(self._earlier)):
            self._store(self._repeat)

    def _store(self, data: bytes | None) -> None:
        journal = self._journal
        if monotonic() < self._paused_until:
            return
        transaction = journal.transaction()
        if data is not None:
            transaction.put(journal.data.progress, data)
        covered_bytes = self._put_checksums(transaction) if journal.before_wait is not None else 0
        try:
            if not transaction.commit(TIMEOUT_S):
                journal.end(Replaced())
            self._stored_bytes = max(self._stored_bytes, covered_bytes)
        except Timeout, Unknown:
            pass  # a slow store may still apply it, and has held this run up for long enough
        except UNAVAILABLE:
            self._paused_until = monotonic() + PAUSE_S

    def _put_checksums(self, transaction: Transaction) -> int:
        """Add the pages that have changed to a transaction, and return the size of all checksums."""
        size_bytes = len(self._checksums)
        if self._stored_bytes < size_bytes:
            for start in range(self._stored_bytes - self._stored_bytes % PAGE_BYTES, size_bytes, PAGE_BYTES):
                page = StepRecord(FORMAT, KIND, 0, bytes(self._checksums[start : start + PAGE_BYTES]))
                transaction.put(f"{self._journal.data.outcomes}{KIND} {start // PAGE_BYTES}", records.encode(page))
        return size_bytes
