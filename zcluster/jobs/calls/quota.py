"""Keeping room in the store for new jobs.

A job runner watches how full the store is, and its `Sweeper` lets history give way in good time. If an enqueue finds
the store full all the same, because no job runner is alive or it has filled quickly, the client deletes history itself.

An enqueue that is part of the caller's transaction deletes nothing.
"""

from __future__ import annotations

import heapq
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.base.text.formatting import plural
from zcluster.base.wire import STORE_IS_FULL
from zcluster.client.steps import EitherKV, Steps
from zcluster.errors import Busy, Error, LimitReached, TooLarge
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.calls import leftovers
from zcluster.jobs.calls.overview import listing, queue_names, read
from zcluster.jobs.model import records, retention, transitions
from zcluster.jobs.model.records import FORMAT, GaveWayRecord, JobRecord, QueueKeys
from zcluster.jobs.model.transitions import Write, add_write

if TYPE_CHECKING:
    from zcluster.config import ClusterSpec


GAUGE_S: Final = 2.0
GAUGE_IDLE_S: Final = 60.0
"""The store is measured every GAUGE_S while jobs change, and every GAUGE_IDLE_S otherwise."""
PAGE: Final = 2_000
SHARE: Final = 0.1
"""The share of the history that a client deletes before it tries its write again."""
SLOW_SURVEY_S: Final = 1.0
DELETIONS_MAX: Final = 40
"""The jobs that one transaction deletes, on any backend. That fits the lowest limit, etcd's 128 operations."""


# -- in a job runner --------------------------------------------------------------------------------------------------
def measure_fill(spec: ClusterSpec, changes: Callable[[], int], end: threading.Event) -> Iterator[float]:
    """Yield the share of the quota that is in use, until `end` is set. `changes` rises whenever jobs change."""
    changes_seen = -1
    idle_until = 0.0
    while not end.wait(GAUGE_S):
        changes_before = changes_seen
        changes_seen = changes()
        if changes_seen != changes_before or monotonic() >= idle_until:
            idle_until = monotonic() + GAUGE_IDLE_S
            with suppress(Error, OSError):
                yield _fill(spec)


def _fill(spec: ClusterSpec) -> float:
    """Return the share of the quota that is in use on the most up-to-date node, or 0 if no node reports a quota."""
    from zcluster.config import load_spec
    from zcluster.system.ask import ask_status

    spec = load_spec(spec.path)
    answers = ask_status(spec, [node.name for node in spec.nodes], timeout_s=1.0).values()
    newest = max(answers, key=lambda status: status.get("last_applied", 0), default={})
    if not newest.get("quota_bytes"):
        return 0.0
    return float(newest["store_bytes"] / newest["quota_bytes"])


# -- in a client ------------------------------------------------------------------------------------------------------
class _Ended(NamedTuple):
    """A done or cancelled job. `ended` comes first, so that a heap yields the oldest job first."""

    ended: int
    queue: str
    id: str
    value: bytes
    record: JobRecord


class _Survey(NamedTuple):
    """The jobs of a full store.

    Attributes:
        history: a heap of the ended jobs that may be deleted for room.
        held: the queue and id of a parent -> the ended jobs that may be deleted after it.
        failed: the number of failed jobs.
        has_freed: the survey itself has deleted leftovers.
    """

    history: list[_Ended]
    held: dict[tuple[str, str], list[_Ended]]
    failed: int
    has_freed: bool = False


def is_store_full(refusal: LimitReached) -> bool:
    """Return whether a write was refused by the quota, and not by another limit."""
    return str(refusal).startswith(STORE_IS_FULL)


def with_room[T](step: Callable[[Any, float], T], refusal: LimitReached) -> Steps[T]:
    """Repeat a write that the store has refused, deleting the oldest done and cancelled jobs until it fits.

    Raises:
        LimitReached: That is not enough. The message names `jobs purge` if failed jobs take room.
    """
    if not is_store_full(refusal):
        raise refusal
    history, held, failed, has_freed = yield from _SURVEYS.run()
    count = 0
    while history or has_freed:
        if not has_freed:
            count = max(count, math.ceil(len(history) * SHARE))
            for job in (yield from _delete([heapq.heappop(history) for _ in range(min(count, len(history)))])):
                for child in held.pop((job.queue, job.id), ()):
                    heapq.heappush(history, child)
        has_freed = False
        try:
            result: T = yield step
            return result
        except LimitReached as error:
            refusal = error

    def refuse(kv: EitherKV, timeout: float) -> None:
        advice = f"It holds {plural(failed, 'failed job')}; to delete those: {kv.backend.command()} jobs purge failed"
        raise LimitReached(f"{refusal}. {advice}") from None

    if failed:
        yield refuse  # only a step sees the store
    raise refusal


class _Surveys:
    """Spaces the searches for history, so that refused writes do not list a large, full store over and over."""

    def __init__(self) -> None:
        self._not_before = 0.0
        self._failed = 0

    def run(self) -> Steps[_Survey]:
        """Return the result of `_survey`. Soon after a slow survey that found nothing, return no jobs instead."""
        began = monotonic()
        if began < self._not_before:
            return _Survey([], {}, self._failed)
        survey = yield from _survey()
        self._failed = survey.failed
        took_s = monotonic() - began
        if not survey.history and took_s > SLOW_SURVEY_S:
            self._not_before = began + 10 * took_s
        return survey


_SURVEYS: Final = _Surveys()


def _survey() -> Steps[_Survey]:
    """Read all jobs, and delete the leftovers of those that are gone."""
    ended = []
    failed = 0
    has_freed = False
    existing: dict[tuple[str, str], JobRecord | None] = {}
    for queue in (yield from queue_names()):
        keys = QueueKeys(queue)
        alive = set()
        after = None
        while page := (yield from listing(keys.jobs, after, PAGE)):
            for after, value in page.items():
                job_id = after[len(keys.jobs) :]
                record = existing[queue, job_id] = records.JOB.try_read(value)
                if record is None:
                    continue
                alive.add(records.reference(job_id, record.created))
                if record.state == "failed":
                    failed += 1
                elif record.ended and not record.runner:
                    ended.append(_Ended(record.ended, queue, job_id, value, record))
        has_freed |= yield from leftovers.delete_all(keys, alive)
    survey = _Survey([], {}, failed, has_freed)
    for job in ended:
        parent = job.record.parent
        if parent is not None and (parent.queue, parent.id) in existing:
            record = existing[parent.queue, parent.id]
            if record is None or retention.needs_child(record, parent):
                survey.held.setdefault((parent.queue, parent.id), []).append(job)
                continue
        heapq.heappush(survey.history, job)
    return survey


def _delete(jobs: Sequence[_Ended]) -> Steps[list[_Ended]]:
    """Delete jobs that have not changed, and return those. Note in their queues that history was deleted early."""
    deleted: list[_Ended] = []
    for start in range(0, len(jobs), DELETIONS_MAX):
        batch = jobs[start : start + DELETIONS_MAX]
        if (yield from _commit([transitions.delete(QueueKeys(job.queue), job) for job in batch])):
            deleted += batch
            continue
        for job in batch:  # one of them has changed, or they have too many data keys
            if (yield from _delete_one(job)):
                deleted.append(job)
    note = records.encode(GaveWayRecord(FORMAT, time.time_ns()))
    for queue in sorted({job.queue for job in jobs}):
        keys = QueueKeys(queue)
        with_data = [job for job in deleted if job.queue == queue and job.record.has_data]
        yield from leftovers.delete(keys, [records.reference(job.id, job.record.created) for job in with_data])
        yield from _commit([Write(keys.gave_way, (yield from read(keys.gave_way)), note)])
    return deleted


def _delete_one(job: _Ended) -> Steps[bool]:
    """Delete a job, with its data if that fits. Return False if it has changed, or if the store is busy."""
    keys = QueueKeys(job.queue)
    write = transitions.delete(keys, job)
    if (yield from _commit([write])):
        return True
    if not write.delete_prefix:
        return False
    return (yield from _commit([retention.leaving_data(keys, write)]))


def _commit(writes: list[Write]) -> Steps[bool]:
    """Commit writes. Return False if a comparison has failed, the transaction is too large, or the store is busy."""
    try:
        return bool((yield partial(transact, writes)))
    except Busy, TooLarge:
        return False


def transact(writes: list[Write], kv: EitherKV, timeout: float) -> Any:
    """Commit writes in one transaction. With `writes` bound, this is a step for a blocking or an async store."""
    transaction = kv.transaction()
    for write in writes:
        add_write(transaction, write)
    return transaction.commit(timeout)
