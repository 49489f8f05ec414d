"""Purging, cancelling and retrying any number of jobs, as steps.

A replica applies one request at a time, so a large listing or transaction would hold up every other client. The jobs
are therefore read and changed in small requests, with a pause after each. Each job changes as a whole, so a call that
is interrupted can simply be repeated.
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

from msgspec.structs import replace

from zcluster.client.shield import run_users_code
from zcluster.client.steps import POLL_S, Sleep, Steps, is_outage
from zcluster.errors import Busy, Error, InvalidInput, TooLarge, Unknown
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import options
from zcluster.jobs.calls import leftovers, outbox, search
from zcluster.jobs.calls.overview import has_compensations, listing, read
from zcluster.jobs.calls.quota import transact
from zcluster.jobs.calls.single_job import StoredJob, cancel_write, function_name, named_queues, retry_write
from zcluster.jobs.model import records, retention, transitions
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.info import JobInfo
from zcluster.jobs.model.records import JobRecord, Parent, QueueKeys
from zcluster.jobs.model.transitions import Write

PAGE: Final = 200
LOGGER: Final = logging.getLogger("zcluster.jobs")
BATCH: Final = 20
"""The jobs of one transaction, on any backend. Each takes up to six operations, and the lowest limit is etcd's 128."""
PAUSE_SHARE: Final = 1.0
"""The pause after a transaction, as a multiple of the time that it took."""
PAUSE_S_MAX: Final = 0.05
OUTAGE_S_MAX: Final = 30.0

T = TypeVar("T")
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
    purging = _Purge(_selection((state,), function, older_than))
    sweep = _Sweep(progress)
    yield from sweep.run(queue, purging.decide)
    for level in purging.held_levels():
        yield from sweep.revisit(level, purging.decide)
    for name in (yield from named_queues(queue)):
        yield from sweep.patiently(partial(leftovers.delete_all, QueueKeys(name), purging.unselected))
    if purging.has_spared:
        LOGGER.warning("failed jobs whose compensations have not run are not purged; retry or cancel them")
    return sweep.count


class _Purge:
    """Decides which jobs a purge deletes, and remembers the children that must wait for their parents' deletion.

    Attributes:
        unselected: the REFs of the jobs with data that the purge does not apply to.
        has_spared: one of them stays only for its compensations.
    """

    def __init__(self, selection: Selection) -> None:
        self.unselected: set[str] = set()
        self.has_spared = False
        self._selection = selection
        self._held: dict[tuple[str, str], StoredJob] = {}  # by queue and id
        self._needs: dict[Parent, bool] = {}

    def decide(self, job: StoredJob) -> Steps[Write | None]:
        record = job.record
        stays = not self._selection.matches(record) or bool(record.runner)  # a cancelled job's process may still run
        if not stays and record.state == "failed" and record.is_unfit:
            stays = yield from has_compensations(QueueKeys(job.queue), job.id, record)
            self.has_spared |= stays
        if stays:
            if record.has_data:
                self.unselected.add(records.reference(job.id, record.created))
            return None
        if record.parent is not None and (yield from self._is_needed(replace(record.parent, step=""))):
            self._held[job.queue, job.id] = job
            return None
        return transitions.delete(QueueKeys(job.queue), job)

    def _is_needed(self, parent: Parent) -> Steps[bool]:
        if parent not in self._needs:
            value = yield from read(QueueKeys(parent.queue).jobs + parent.id)
            record = records.JOB.try_read(value or b"")
            self._needs[parent] = record is not None and retention.needs_child(record, parent)
        return self._needs[parent]

    def held_levels(self) -> Iterator[list[StoredJob]]:
        """Yield the held jobs for another decision, parents first. Skip the descendants of those that stay held."""
        level = []
        children: dict[tuple[str, str], list[StoredJob]] = {}
        for job in self._held.values():
            parent = job.record.parent
            assert parent is not None
            if (parent.queue, parent.id) in self._held:
                children.setdefault((parent.queue, parent.id), []).append(job)
            else:
                level.append(job)
        while level:
            self._held = {}
            self._needs = {}
            yield level
            released = [(job.queue, job.id) for job in level if (job.queue, job.id) not in self._held]
            level = [child for parent_key in released for child in children.pop(parent_key, ())]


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
    yield from outbox.drain()
    sweep = _Sweep(progress)

    def decide(job: StoredJob) -> Steps[Write | None]:
        if not selection.matches(job.record) or job.record.undoing is not None:
            return None
        return (yield from cancel_write(job))

    yield from sweep.run(queue, decide)
    return sweep.count


def retry_all(query: search.Query, progress: Progress | None) -> Steps[list[StoredJob]]:
    """Retry the jobs that match, and return them. A job that changes after the search is left alone."""
    if query.state not in ("failed", "cancelled", "waiting"):
        raise InvalidInput(f"retry_all takes jobs that are failed, cancelled or waiting, not {query.state!r}")
    matches: list[StoredJob] = []
    yield from search.find(query, matches.extend)
    matches.sort(key=lambda job: job.record.created)
    matches = children_first(matches, lambda job: job.record.parent.id if job.record.parent else None)
    retried: list[StoredJob] = []
    for start in range(0, len(matches), BATCH):
        began = monotonic()
        try:
            yield from _retry_together(matches[start : start + BATCH], retried)
        except Error as error:
            error.args = (f"at least {len(retried):,} jobs were retried; repeat the call for the rest: {error}",)
            raise
        if progress is not None:
            run_users_code(progress, len(retried))
        yield _pause_after(began)
    return retried


def _retry_together(jobs: list[StoredJob], retried: list[StoredJob]) -> Steps[None]:
    """Retry jobs in one transaction, or one by one if that fails. Add them to `retried`."""
    eligible = []
    writes = []
    for job in jobs:
        write = retry_write(job, now=True)
        if write is not None:
            eligible.append(job)
            writes.append(write)
    if writes and (yield from _try_commit(writes)):
        retried += eligible
    elif len(eligible) > 1:
        for job in eligible:
            yield from _retry_together([job], retried)


def children_first[J: (StoredJob, JobInfo)](jobs: Sequence[J], parent_of: Callable[[J], str | None]) -> list[J]:
    """Put children before their parents, so that a workflow does not wake to their old failures.

    The jobs of one generation keep their order, which matters to those with the same key.
    """
    parents = {job.id: parent_of(job) for job in jobs}

    def count_ancestors(job: J) -> int:
        ancestors = set()
        parent = parent_of(job)
        while parent is not None and parent in parents and parent not in ancestors:  # ids can be used again
            ancestors.add(parent)
            parent = parents[parent]
        return len(ancestors)

    return sorted(jobs, key=count_ancestors, reverse=True)


def _try_commit(writes: list[Write]) -> Steps[bool]:
    """Commit writes in one transaction. Return False if a job has changed, or if they are too large together."""
    try:
        return bool((yield partial(transact, writes)))
    except TooLarge:
        if len(writes) == 1:
            raise
        return False
    except Busy:  # also the answer to too many keys under the prefixes of one transaction
        if len(writes) == 1 or not any(write.delete_prefix for write in writes):
            raise
        return False


def _pause_after(began: float) -> Sleep:
    return Sleep(min(PAUSE_S_MAX, PAUSE_SHARE * (monotonic() - began)))


class _Sweep:
    """Goes through all jobs, and commits the write that `decide` returns for each. `count` is their number."""

    def __init__(self, progress: Progress | None) -> None:
        self.count = 0
        self._progress = progress
        self._doubted: list[Write] = []  # the writes of a transaction whose outcome is unknown

    def run(self, queue: str | None, decide: Decide) -> Steps[None]:
        """Go through the jobs of one queue, or of all queues, a page at a time."""
        for name in (yield from named_queues(queue)):
            after = None
            while True:
                after = yield from self.patiently(partial(self._page, QueueKeys(name), after, decide))
                if after is None:
                    break

    def revisit(self, jobs: list[StoredJob], decide: Decide) -> Steps[None]:
        """Go through jobs that `run` has read before."""
        for name in sorted({job.queue for job in jobs}):
            keys = QueueKeys(name)
            pairs = [(keys.jobs + job.id, job.value) for job in jobs if job.queue == name]
            for start in range(0, len(pairs), PAGE):
                yield from self.patiently(partial(self._change, keys, dict(pairs[start : start + PAGE]), decide))

    def patiently(self, work: Callable[[], Steps[T]]) -> Steps[T]:
        """Do a part of the work, and repeat it after short outages.

        Raises:
            Error: A request has failed, or an outage has lasted too long. The message has the count so far.
        """
        give_up_at = 0.0
        while True:
            try:
                yield from self._count_applied()
                return (yield from work())
            except Error as error:
                give_up_at = give_up_at or monotonic() + OUTAGE_S_MAX
                if not (is_outage(error) or isinstance(error, Unknown)) or monotonic() > give_up_at:
                    error.args = (f"{self.count:,} jobs were changed; repeat the call for the rest: {error}",)
                    raise
            yield Sleep(POLL_S)

    def _page(self, keys: QueueKeys, after: str | None, decide: Decide) -> Steps[str | None]:
        """Change the jobs of one page. Return its last key, or None if it is the last page."""
        page = yield from listing(keys.jobs, after, PAGE)
        yield from self._change(keys, page, decide)
        if len(page) != PAGE:
            return None
        return next(reversed(page))

    def _change(self, keys: QueueKeys, page: dict[str, bytes], decide: Decide) -> Steps[None]:
        writes = []
        for key, value in page.items():
            write = yield from _decided(keys, key, value, decide)
            if write is not None:
                writes.append(write)
        for batch in _batches(writes):
            began = monotonic()
            if len(batch) == 1 or not (yield from self._commit(batch)):
                for write in batch:
                    yield from self._commit_one(keys, write, decide)
            yield _pause_after(began)
        if self._progress is not None:
            run_users_code(self._progress, self.count)

    def _commit_one(self, keys: QueueKeys, first: Write, decide: Decide) -> Steps[None]:
        """Commit the write of one job. If the job has changed meanwhile, read it and decide again."""
        write: Write | None = first
        while write is not None:
            try:
                if (yield from self._commit([write])):
                    return
            except TooLarge:
                if not write.delete_prefix:
                    raise
                write = retention.leaving_data(keys, write)
                continue
            value = yield from read(first.key)
            write = yield from _decided(keys, first.key, value, decide)

    def _commit(self, writes: list[Write]) -> Steps[bool]:
        """Like `_try_commit`, and count the writes."""
        try:
            if not (yield from _try_commit(writes)):
                return False
        except Unknown:
            self._doubted = writes
            raise
        self.count += len(writes)
        return True

    def _count_applied(self) -> Steps[None]:
        """Count the writes of a transaction whose outcome was unknown, if it has been applied."""
        doubted = self._doubted
        if doubted and (yield from read(doubted[-1].key)) == doubted[-1].value:
            self.count += len(doubted)
        self._doubted = []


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
