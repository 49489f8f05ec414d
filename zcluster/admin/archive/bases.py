"""Adds bases to a history, and retires old ones.

The slow part of each job runs in the background, one job at a time, so that logs never wait for it. The job returns a
function that changes the head, and `step` calls that in the thread of the logs.
"""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from msgspec.structs import replace

from zcluster.admin.archive import repair, retention
from zcluster.admin.archive.format import Base, Head, Loss, base_name
from zcluster.admin.archive.host import Host
from zcluster.admin.archive.reading import log_indices
from zcluster.admin.archive.writer import HistoryWriter
from zcluster.base.backoff import backoff
from zcluster.base.types import Index
from zcluster.errors import DamagedBackup, Error
from zcluster.system.archive_progress import BaseRequest

DAY_MS: Final = 86_400_000
RETRY_MS: Final = 1000
RETRY_MS_MAX: Final = 300_000
REST_FACTOR: Final = 4
"""A job that keeps failing also rests this many times as long as it has worked, up to REST_MS_MAX."""
REST_MS_MAX: Final = 3_600_000

Conclusion = Callable[[], None]


class BaseKeeper:
    """The bases of one history.

    Attributes:
        error: of the last job, or empty.
        failures: the number of jobs that have failed in a row.
        request: the latest one from a command.
        served: the number of the latest request after which a base was taken.
    """

    def __init__(self, host: Host, writer: HistoryWriter, keep_ms: int) -> None:
        self.error = ""
        self.failures = 0
        self.request = BaseRequest()
        self.served = 0
        self._host = host
        self._writer = writer
        self._ledger = writer.ledger
        self._keep_ms = keep_ms
        self._job: Future[Conclusion] | None = None
        self._started_at = self._retry_at = 0
        self._added = 0
        self._is_swept = False

    @property
    def is_busy(self) -> bool:
        return self._job is not None

    def serving(self) -> list[Base]:
        """Return the intact bases of the last chain, including those that it has yet to reach."""
        return [base for base in self.trusted() if base.index >= self._writer.chain.first_index - 1]

    def trusted(self) -> tuple[Base, ...]:
        return tuple(base for base in self._writer.head.bases if self._name(base) in self._ledger.added_at)

    def is_restorable(self) -> bool:
        return any(base.index <= self._writer.chain.last_index for base in self.serving())

    @property
    def damage(self) -> str:
        """The damage for which a new base has yet to make up, or an empty text."""
        return self._ledger.damage or (self.request.damage if self.request.number > self.served else "")

    def is_safe(self) -> bool:
        return self.is_restorable() and not self.damage

    def retry_now(self) -> None:
        self._retry_at = self.failures = 0

    def retry_after_outage(self) -> None:
        """End the pause, but keep the count, so that it goes on growing if the outage was not the cause."""
        self._retry_at = 0

    def step(self, release: str) -> None:
        """Conclude the job that has ended, and start the one that is due. `release`: see `Ledger`."""
        if self._job is not None and self._job.done():
            self._conclude(self._job)
            self._job = None
        if self._job is None and self._ledger.running_ms >= self._retry_at:
            job = self._due_job(release)
            if job is None:
                self.error = ""
                return
            if self.failures:
                self._writer.probe()
            self._writer.check_head()  # a base in an emptied target would make the history look alive
            self._started_at = self._ledger.running_ms
            self._job = self._host.start(job)

    def drop_lost(self) -> None:
        """Take damaged bases out of the head. The newest must stay, or a reader would take it for a new one."""
        head, trusted = self._writer.head, self.trusted()
        if trusted:
            bases = (*trusted, *head.bases[head.bases.index(trusted[-1]) + 1 :])
            if bases != head.bases:
                self._writer.publish(replace(head, bases=bases))

    def _conclude(self, job: Future[Conclusion]) -> None:
        try:
            conclusion = job.result()
        except (Error, OSError) as error:
            self.error = str(error)
            now = self._ledger.running_ms
            rest_ms = min(REST_FACTOR * (now - self._started_at), REST_MS_MAX) if self.failures else 0
            self._retry_at = now + max(rest_ms, backoff(RETRY_MS, self.failures, RETRY_MS_MAX))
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
        purpose = (self, self._added, self._writer.chain.first_index, release, self.request.number)
        store = partial(self._store, purpose, reason, release, self.request.number)
        if reason == "age":  # it can wait. Under a short retention it is always due, and nothing would be deleted
            jobs.append(store)
        elif reason:
            jobs.insert(0, store)
        return jobs[self.failures % len(jobs)] if jobs else None

    def _reason_for_base(self, release: str) -> str:
        ledger, serving = self._ledger, self.serving()
        if self.damage:
            return "damage"
        if not serving:
            return "gap" if self._writer.head.bases else "first"
        if serving[-1] != self._writer.head.bases[-1]:
            return "damage"
        if self.request.number > self.served:
            return "request"
        if release != ledger.release:
            return "upgrade"
        newest = serving[-1]
        age_ms = max(ledger.running_ms - ledger.added_at[self._name(newest)], self._host.wall_ms() - newest.created_ms)
        return "age" if ledger.write_index > newest.index and age_ms >= min(DAY_MS, self._keep_ms) else ""

    def _name(self, base: Base) -> str:
        return base_name(self._ledger.history, base)

    # -- each job, and its conclusion, which is repeated if the target fails ------------------------------------------
    def _store(self, purpose: object, reason: str, release: str, request: int) -> Conclusion:
        base = self._host.store_base(self._writer.target, self._ledger.history, purpose)
        return partial(self._add, base, reason, release, request)

    def _add(self, base: Base, reason: str, release: str, request: int) -> None:
        head = self._writer.head
        self._ledger.added_at[self._name(base)] = self._ledger.running_ms
        self._writer.save_ledger()
        if base not in head.bases:
            self._writer.publish(replace(head, bases=(*head.bases, base)))
        self._ledger.release = release
        if base in self.serving():
            self._ledger.damage = ""
            self.served = max(self.served, request)
        self._writer.save_ledger()
        self._added += 1
        self._host.record("archive_base", index=base.index, code=reason)

    def _verify(self, base: Base) -> Conclusion:
        target, history = self._writer.target, self._ledger.history
        try:
            self._host.verify_base(target, history, base)
        except DamagedBackup as damage:
            return partial(self.distrust, base, str(damage))
        return partial(self._drop_before, base, log_indices(target, history))

    def distrust(self, base: Base, reason: str) -> None:
        """Stop relying on a base, and note the loss in the head. `drop_lost` does the rest."""
        head, trusted = self._writer.head, self.trusted()
        if base not in trusted:  # retention has dropped it, or another job has found the same
            return
        if base == trusted[-1]:
            self._writer.note_damage(reason)
        loss = Loss(index=base.index, found_ms=self._host.wall_ms(), reason=reason, base=base)
        self._writer.publish(repair.with_loss(head, loss))
        del self._ledger.added_at[self._name(base)]
        self._writer.save_ledger()
        self._host.record("archive_damaged", reason=reason)

    def take_back(self, base: Base) -> None:
        """Rely on a lost base again. For retention, its age starts over."""
        if any(loss.base == base for loss in self._writer.head.losses):  # or else it has expired meanwhile
            self._ledger.added_at[self._name(base)] = self._ledger.running_ms
            self._writer.save_ledger()
            self._writer.publish(repair.with_base(self._writer.head, base))

    def _drop_before(self, base: Base, logs: list[Index]) -> None:
        if base not in self.trusted() or retention.lies_in_loss(self._writer.head, base):
            return
        self._is_swept = False
        self._writer.publish(retention.starting_at(self._writer.head, base, logs))
        kept = set(map(self._name, self._writer.head.bases))
        self._ledger.added_at = {name: at for name, at in self._ledger.added_at.items() if name in kept}
        self._writer.save_ledger()
        self._host.record("archive_trimmed", index=base.index)

    def _sweep(self, head: Head) -> Conclusion:
        return partial(self._note_swept, retention.sweep(self._writer.target, head))

    def _note_swept(self, is_swept: bool) -> None:
        self._is_swept = is_swept
