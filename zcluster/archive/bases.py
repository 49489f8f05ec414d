"""Adds bases to a history, and retires old ones.

The slow part of each job runs in the background, one job at a time, so that logs never wait for it. The job returns a
function that changes the head, and `step` calls that in the thread of the logs.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from msgspec.structs import replace

from zcluster.archive import retention
from zcluster.archive.format import Base, Head, base_name
from zcluster.archive.host import Host
from zcluster.archive.reading import log_indices
from zcluster.archive.writer import HistoryWriter
from zcluster.base.backoff import backoff
from zcluster.base.types import Index
from zcluster.errors import DamagedBackup, Error

DAY_MS: Final = 86_400_000
RETRY_MS: Final = 1000
RETRY_MS_MAX: Final = 300_000

Conclusion = Callable[[], None]


class BaseKeeper:
    """The bases of one history.

    Attributes:
        error: of the last job, or empty.
        failures: the number of jobs that have failed in a row.
    """

    def __init__(self, host: Host, writer: HistoryWriter, keep_ms: int) -> None:
        self.error = ""
        self.failures = 0
        self._host = host
        self._writer = writer
        self._ledger = writer.ledger
        self._keep_ms = keep_ms
        self._job: Future[Conclusion] | None = None
        self._retry_at = 0
        self._is_swept = False

    @property
    def is_busy(self) -> bool:
        return self._job is not None

    def serving(self) -> list[Base]:
        """Return the intact bases of the last chain, including those that it has yet to reach."""
        bases = [base for base in self._writer.head.bases if base.index >= self._writer.chain.first_index - 1]
        return [base for base in bases if self._name(base) in self._ledger.added_at]

    def retry_now(self) -> None:
        self._retry_at = self.failures = 0

    def step(self, release: str) -> None:
        """Conclude the job that has ended, and start the one that is due. `release`: see `Ledger`."""
        if self._job is not None and self._job.done():
            self._conclude(self._job)
            self._job = None
        if self._job is None and self._ledger.running_ms >= self._retry_at:
            job = self._due_job(release)
            if job is None:
                self.error = ""
            else:
                self._job = self._host.start(job)

    def _conclude(self, job: Future[Conclusion]) -> None:
        try:
            conclusion = job.result()
        except (Error, OSError) as error:
            self.error = str(error)
            self._retry_at = self._ledger.running_ms + backoff(RETRY_MS, self.failures, RETRY_MS_MAX)
            self.failures += 1
        else:
            conclusion()
            self.error = ""
            self.failures = 0

    def _due_job(self, release: str) -> Callable[[], Conclusion] | None:
        """Choose a job. After a failure they take turns: a full target needs retention before it takes a base."""
        head = self._writer.head
        jobs: list[Callable[[], Conclusion]] = []
        if head.bases and not self._is_swept:
            jobs.append(partial(self._sweep, head))
        if base := retention.next_oldest_base(head, self._ledger, self._host.wall_ms(), self._keep_ms):
            jobs.append(partial(self._verify, base))
        reason = self._reason_for_base(release)
        if reason == "age":  # it can wait. Under a short retention it is always due, and nothing would be deleted
            jobs.append(partial(self._store, reason, release))
        elif reason:
            jobs.insert(0, partial(self._store, reason, release))
        return jobs[self.failures % len(jobs)] if jobs else None

    def _reason_for_base(self, release: str) -> str | None:
        ledger, serving = self._ledger, self.serving()
        if not serving:
            return "gap" if self._writer.head.bases else "first"
        if release != ledger.release:
            return "upgrade"
        newest = serving[-1]
        age_ms = max(ledger.running_ms - ledger.added_at[self._name(newest)], self._host.wall_ms() - newest.created_ms)
        return "age" if ledger.write_index > newest.index and age_ms >= min(DAY_MS, self._keep_ms) else None

    def _name(self, base: Base) -> str:
        return base_name(self._ledger.history, base)

    # -- each job, and its conclusion, which is repeated if the target fails ------------------------------------------
    def _store(self, reason: str, release: str) -> Conclusion:
        base = self._host.store_base(self._writer.target, self._ledger.history)
        return partial(self._add, base, reason, release)

    def _add(self, base: Base, reason: str, release: str) -> None:
        head = self._writer.head
        self._ledger.added_at[self._name(base)] = self._ledger.running_ms
        self._writer.save_ledger()
        if base not in head.bases:
            self._writer.publish(replace(head, bases=(*head.bases, base)))
        self._ledger.release = release
        self._writer.save_ledger()
        self._host.record("archive_base", index=base.index, code=reason)

    def _verify(self, base: Base) -> Conclusion:
        target, history = self._writer.target, self._ledger.history
        try:
            self._host.verify_base(target, history, base)
        except DamagedBackup as damage:
            return partial(self.distrust, base, str(damage))
        return partial(self._drop_before, base, log_indices(target, history))

    def distrust(self, base: Base, reason: str) -> None:
        """Stop relying on a base. The head still names it, so that a verification reports the loss."""
        self._ledger.added_at.pop(self._name(base), None)
        self._writer.save_ledger()
        self._host.record("archive_damaged", reason=reason)

    def _drop_before(self, base: Base, logs: list[Index]) -> None:
        self._is_swept = False
        self._writer.publish(retention.starting_at(self._writer.head, base, logs))
        kept = set(map(self._name, self._writer.head.bases))
        self._ledger.added_at = {name: at for name, at in self._ledger.added_at.items() if name in kept}
        self._host.record("archive_trimmed", index=base.index)

    def _sweep(self, head: Head) -> Conclusion:
        return partial(self._note_swept, retention.sweep(self._writer.target, head))

    def _note_swept(self, is_swept: bool) -> None:
        self._is_swept = is_swept
