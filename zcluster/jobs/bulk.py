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

from zcluster.client.shield import run_users_code
from zcluster.coordination.steps import POLL_S, Sleep, Steps, is_outage
from zcluster.errors import Error, InvalidInput, TooLarge, Unknown
from zcluster.jobs import options, records, transitions
from zcluster.jobs.calls import StoredJob, function_name, named_queues
from zcluster.jobs.definition import Function
from zcluster.jobs.overview import listing, read
from zcluster.jobs.records import JobRecord, QueueKeys
from zcluster.jobs.room import transact
from zcluster.jobs.transitions import Write
from zcluster.platform.clock import monotonic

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
    age = 0
    if older_than is not None:
        age = options.checked_duration("older_than", older_than)
    return Selection(states, function_name(function), time.time_ns() - age)


def purge(
    state: str,
    queue: str | None,
    function: Function | str | None,
    older_than: options.Duration | None,
    progress: Progress | None,
) -> Steps[int]:
    """Delete the ended jobs that match, and return their number. A child stays while its parent may need it."""
    if state not in ("done", "failed", "cancelled"):
        raise InvalidInput(
            f"purge deletes jobs that are done, failed or cancelled, not {state!r}; cancel the others first"
        )
    selection = _selection((state,), function, older_than)
    sweep = _Sweep(progress)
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
        has_kept = False
        count_before = sweep.count
        yield from sweep.run(queue, decide)
        # A child was kept for its parent. If this pass has deleted that parent, another pass deletes the child.
        if not has_kept or sweep.count == count_before:
            return sweep.count


def _is_needed(parent: records.Parent) -> Steps[bool]:
    """Return whether a child's parent may still ask for its result: it exists and is not done."""
    value = yield from read(QueueKeys(parent.queue).jobs + parent.id)
    if value is None:
        return False
    record = records.JOB.try_read(value)
    return record is not None and record.created == parent.created and record.state != "done"


def cancel_all(
    state: str,
    queue: str | None,
    function: Function | str | None,
    older_than: options.Duration | None,
    running: bool,
    progress: Progress | None,
) -> Steps[int]:
    """Cancel the jobs that match, and return their number. With `running`, running jobs match too."""
    if state not in ("waiting", "running", "failed"):
        raise InvalidInput(f"cancel_all takes jobs that are waiting, running or failed, not {state!r}")
    states: tuple[str, ...] = (state,)
    if options.checked_flag("running", running):
        states = (state, "running")
    selection = _selection(states, function, older_than)
    sweep = _Sweep(progress)

    def decide(job: StoredJob) -> Steps[Write | None]:
        yield from ()  # a `Decide` is a generator, although this one reads nothing
        if not selection.matches(job.record):
            return None
        return transitions.cancel(QueueKeys(job.queue), job, time.time_ns())

    yield from sweep.run(queue, decide)
    return sweep.count


class _Sweep:
    """Goes through all jobs, and commits the write that `decide` returns for each. `count` is their number."""

    def __init__(self, progress: Progress | None) -> None:
        self.count = 0
        self._progress = progress

    def run(self, queue: str | None, decide: Decide) -> Steps[None]:
        """Go through the jobs of one queue, or of all queues, a page at a time. Wait out short outages.

        Raises:
            Error: A request has failed, or an outage has lasted too long. The message has the count so far.
        """
        for name in (yield from named_queues(queue)):
            keys = QueueKeys(name)
            after = None
            give_up_at = 0.0
            doubted: list[Write] = []  # the writes of a transaction whose outcome is unknown
            while True:
                try:
                    yield from self._count_applied(doubted)
                    after = yield from self._page(keys, after, decide, doubted)
                except Error as error:
                    give_up_at = give_up_at or monotonic() + OUTAGE_S_MAX
                    if not (is_outage(error) or isinstance(error, Unknown)) or monotonic() > give_up_at:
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
            write = yield from _decided(keys, key, value, decide)
            if write is not None:
                writes.append(write)
        for batch in _batches(writes):
            began = monotonic()
            if not (yield from self._commit(batch, doubted)):
                for write in batch:
                    yield from self._commit_one(keys, write, decide, doubted)
            yield Sleep(min(PAUSE_S_MAX, PAUSE_SHARE * (monotonic() - began)))
        if self._progress is not None:
            run_users_code(self._progress, self.count)
        if len(page) != PAGE:
            return None
        return next(reversed(page))

    def _commit_one(self, keys: QueueKeys, first: Write, decide: Decide, doubted: list[Write]) -> Steps[None]:
        """Commit the write of one job. If the job has changed meanwhile, read it and decide again."""
        write: Write | None = first
        while write is not None and not (yield from self._commit([write], doubted)):
            value = yield from read(first.key)
            write = yield from _decided(keys, first.key, value, decide)

    def _commit(self, writes: list[Write], doubted: list[Write]) -> Steps[bool]:
        """Commit writes in one transaction. Return False if a job has changed, or the transaction is too large."""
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
    """Decode a stored job, and return the write that `decide` chooses. Skip an absent or unreadable job."""
    if value is None:
        return None
    record = records.JOB.try_read(value)
    if record is None:
        return None
    return (yield from decide(StoredJob(keys.queue, key[len(keys.jobs) :], value, record)))


def _batches(writes: list[Write]) -> Iterator[list[Write]]:
    return (writes[start : start + BATCH] for start in range(0, len(writes), BATCH))
