"""Purging and cancelling any number of jobs, as steps.

A replica applies one request at a time, so a large listing or transaction would hold up every other client. The jobs
are therefore read and changed in small requests, with a pause after each. Each job changes as a whole, so a call that
is interrupted can simply be repeated.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from zcluster.coordination.steps import POLL_S, Sleep, Steps, is_outage
from zcluster.errors import Error, InvalidInput, TooLarge, Unknown
from zcluster.jobs import options, records, transitions
from zcluster.jobs.calls import StoredJob, function_name, named_queues
from zcluster.jobs.definition import Function
from zcluster.jobs.overview import listing, read
from zcluster.jobs.records import JobRecord, QueueKeys
from zcluster.jobs.room import transact
from zcluster.jobs.transitions import Write

PAGE: Final = 200
BATCH: Final = 25
"""The jobs of one transaction. Each takes up to four operations, and etcd allows 128."""
PAUSE_SHARE: Final = 1.0
"""The pause after a transaction, as a multiple of the time that it took."""
PAUSE_S_MAX: Final = 0.05
OUTAGE_S_MAX: Final = 30.0

Progress = Callable[[int], object]
Decide = Callable[[StoredJob], Steps[Write | None]]


class Selection(NamedTuple):
    """The jobs that a call applies to. Jobs that have ended, or were enqueued, after `before` are left alone."""

    states: tuple[str, ...]
    function: str | None
    before: int

    def matches(self, record: JobRecord) -> bool:
        return (
            record.state in self.states
            and self.function in (None, record.function)
            and (record.ended or record.queued) <= self.before
        )


def _selection(
    states: tuple[str, ...], function: Function | str | None, older_than: options.Duration | None
) -> Selection:
    age = 0 if older_than is None else options.checked_duration("older_than", older_than)
    return Selection(states, function_name(function), time.time_ns() - age)


def purge(
    state: str,
    queue: str | None,
    function: Function | str | None,
    older_than: options.Duration | None,
    progress: Progress | None,
) -> Steps[int]:
    if state not in ("done", "failed", "cancelled"):
        raise InvalidInput(
            f"purge deletes jobs that are done, failed or cancelled, not {state!r}; cancel the others first"
        )
    selection, sweep = _selection((state,), function, older_than), _Sweep(progress)
    has_kept = False

    def decide(job: StoredJob) -> Steps[Write | None]:
        nonlocal has_kept
        if not selection.matches(job.record) or job.record.runner:  # a cancelled job's process may not have ended yet
            return None
        if job.record.parent is not None and (yield from _is_needed(job.record.parent)):
            has_kept = True
            return None
        return transitions.delete(QueueKeys(job.queue), job)

    while True:
        has_kept, earlier = False, sweep.count
        yield from sweep.run(queue, decide)
        if not has_kept or sweep.count == earlier:  # else the parent of a child that was kept may be gone now
            return sweep.count


def _is_needed(parent: records.Parent) -> Steps[bool]:
    """Whether a child's parent may still ask for its result, also after a `retry`."""
    value = yield from read(QueueKeys(parent.queue).jobs + parent.id)
    record = None if value is None else records.JOB.try_read(value)
    return record is not None and record.created == parent.created and record.state != "done"


def cancel_all(
    state: str,
    queue: str | None,
    function: Function | str | None,
    older_than: options.Duration | None,
    running: bool,
    progress: Progress | None,
) -> Steps[int]:
    if state not in ("waiting", "running", "failed"):
        raise InvalidInput(f"cancel_all takes jobs that are waiting, running or failed, not {state!r}")
    states = (state, "running") if options.checked_flag("running", running) else (state,)
    selection, sweep = _selection(states, function, older_than), _Sweep(progress)

    def decide(job: StoredJob) -> Steps[Write | None]:
        yield from ()
        return transitions.cancel(QueueKeys(job.queue), job, time.time_ns()) if selection.matches(job.record) else None

    yield from sweep.run(queue, decide)
    return sweep.count


class _Sweep:
    """Goes through all jobs, and commits the write that `decide` returns for each. `count` is their number."""

    def __init__(self, progress: Progress | None) -> None:
        self.count = 0
        self._progress = progress

    def run(self, queue: str | None, decide: Decide) -> Steps[None]:
        """Raises: the error of an outage that lasts, with the count so far."""
        for name in (yield from named_queues(queue)):
            keys, after, give_up_at = QueueKeys(name), None, 0.0
            doubted: list[Write] = []
            while True:
                try:
                    yield from self._count_applied(doubted)
                    after = yield from self._page(keys, after, decide, doubted)
                except Error as error:
                    give_up_at = give_up_at or time.monotonic() + OUTAGE_S_MAX
                    if not (is_outage(error) or isinstance(error, Unknown)) or time.monotonic() > give_up_at:
                        error.args = (f"{self.count:,} jobs were changed; repeat the call for the rest: {error}",)
                        raise
                    yield Sleep(POLL_S)
                    continue
                if after is None:
                    break
                give_up_at = 0.0

    def _page(self, keys: QueueKeys, after: str | None, decide: Decide, doubted: list[Write]) -> Steps[str | None]:
        """Change the jobs of one page. Return its last key, or None if it is the last page."""
        page = yield from listing(keys.jobs, after, PAGE)
        writes = []
        for key, value in page.items():
            if (write := (yield from _decided(keys, key, value, decide))) is not None:
                writes.append(write)
        for batch in _batches(writes):
            began = time.monotonic()
            if not (yield from self._commit(batch, doubted)):
                for write in batch:
                    yield from self._commit_one(keys, write, decide, doubted)
            yield Sleep(min(PAUSE_S_MAX, PAUSE_SHARE * (time.monotonic() - began)))
        if self._progress is not None:
            self._progress(self.count)
        return next(reversed(page)) if len(page) == PAGE else None

    def _commit_one(self, keys: QueueKeys, first: Write, decide: Decide, doubted: list[Write]) -> Steps[None]:
        write: Write | None = first
        while write is not None and not (yield from self._commit([write], doubted)):
            write = yield from _decided(keys, first.key, (yield from read(first.key)), decide)

    def _commit(self, writes: list[Write], doubted: list[Write]) -> Steps[bool]:
        """Return False if one of the jobs has changed, or if they are too much for one transaction."""
        try:
            if not (yield partial(transact, writes)):
                return False
        except Unknown:
            doubted += writes
            raise
        except TooLarge:
            if len(writes) == 1:
                raise
            return False
        self.count += len(writes)
        return True

    def _count_applied(self, doubted: list[Write]) -> Steps[None]:
        """Count the writes of a transaction whose outcome was unknown, if it has been applied."""
        if doubted and (yield from read(doubted[-1].key)) == doubted[-1].value:
            self.count += len(doubted)
        doubted.clear()


def _decided(keys: QueueKeys, key: str, value: bytes | None, decide: Decide) -> Steps[Write | None]:
    if value is None or (record := records.JOB.try_read(value)) is None:
        return None
    return (yield from decide(StoredJob(keys.queue, key[len(keys.jobs) :], value, record)))


def _batches(writes: list[Write]) -> Iterator[list[Write]]:
    return (writes[start : start + BATCH] for start in range(0, len(writes), BATCH))
