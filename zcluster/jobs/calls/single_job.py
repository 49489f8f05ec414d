"""Finding, following and changing single jobs, as steps that `client` drives in a thread and `aio` in an event loop."""

import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.base.text.formatting import plural
from zcluster.base.types import SECOND
from zcluster.client.kv.backend import BaseBackend
from zcluster.client.shield import run_users_code
from zcluster.client.steps import POLL_S, Change, Sleep, Steps, current_revision, is_outage, retrying
from zcluster.errors import (
    Conflict,
    Error,
    InvalidInput,
    StorageError,
    Timeout,
    UnknownJob,
    WrongType,
)
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import options
from zcluster.jobs.calls import declarations, messages, outbox, quota
from zcluster.jobs.calls.overview import (
    HELD,
    confirm_read,
    has_compensations,
    listing,
    live_runners,
    queue_names,
    read,
    start_of,
    waiting_for,
)
from zcluster.jobs.model import definition, records, transitions
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.info import HIDDEN, JobInfo, attempt_info, failure, job_info
from zcluster.jobs.model.records import ENDED, STATES, JobRecord, QueueKeys
from zcluster.jobs.model.request import CLOCK, check_size
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import PLAIN, UNTYPED, Signature, shown, shown_arguments, signature_of
from zcluster.system import module_starts

LOGGER: Final = logging.getLogger("zcluster.jobs")
PAGE: Final = 2_000
SCAN_PAGE: Final = 500
"""A listing blocks a replica's other requests, so a scan of all jobs uses small pages."""


class StoredJob(NamedTuple):
    """A job as it was read from the store. `record` is `value` decoded."""

    queue: str
    id: str
    value: bytes
    record: JobRecord


class Handle(msgspec.Struct, frozen=True, gc=False):
    """The identity of a job. `signature` converts its result, and `directory` is its cluster's, if it has one."""

    queue: str
    id: str
    directory: str
    signature: Signature | None = None


class OutboxHandle(Handle, frozen=True, gc=False):
    """The handle of a job whose `id` is decided in the outbox. It never leads to a job of another function."""

    function: str = ""


# -- finding jobs -----------------------------------------------------------------------------------------------------
def named_queues(queue: str | None) -> Steps[list[str]]:
    """Return a list of the given queue alone, or of all queues if `queue` is None."""
    if queue is None:
        return (yield from queue_names())
    return [options.checked_queue(queue)]


def _unknown(job_id: str) -> UnknownJob:
    return UnknownJob(
        f"there is no job {job_id!r}: it was never enqueued, or has ended and is no longer kept, "
        "or its transaction has not committed"
    )


def find(job_id: str, queue: str | None) -> Steps[str]:
    """Return the queue of a job.

    Raises:
        UnknownJob: No job has this id.
        Conflict: If several queues have a job with this id.
    """
    if not isinstance(job_id, str):
        raise WrongType(f"the id of a job is a string, not {type(job_id).__name__}")
    if len(job_id) > 2 * options.NAME_LENGTH_MAX or not job_id.isprintable():
        raise _unknown(job_id[: options.NAME_LENGTH_MAX])
    holders = yield from _queues_with(job_id, queue)
    has_more = True
    while has_more and not holders:
        has_more = yield from outbox.drain_some()
        holders = yield from _queues_with(job_id, queue)
    if len(holders) > 1:
        raise Conflict(f"the queues {', '.join(holders)} each have a job {job_id!r}; name the queue")
    if not holders:
        raise _unknown(job_id)
    return holders[0]


def _queues_with(job_id: str, queue: str | None) -> Steps[list[str]]:
    holders = []
    for name in (yield from named_queues(queue)):
        _, value = yield from outbox.read_job(QueueKeys(name), job_id)
        if value is not None:
            holders.append(name)
    return holders


def function_name(function: Function | str | None) -> str | None:
    if function is None or isinstance(function, str):
        return function
    return definition.required_spec(function).name


def scan(
    state: str | None,
    queue: str | None,
    function: Function | str | None,
    visit: Callable[[list[StoredJob]], Steps[None]],
    id_prefix: str = "",
) -> Steps[None]:
    """Read all jobs a page at a time, and pass those that match to `visit`. Log a warning about unreadable ones."""
    if state is not None and state not in STATES:
        raise InvalidInput(f"state must be one of {', '.join(STATES)}, not {state!r}")
    name = function_name(function)
    unreadable: list[StorageError] = []
    yield from outbox.drain()
    for queue_name in (yield from named_queues(queue)):
        keys = QueueKeys(queue_name)
        after = None
        while page := (yield from listing(keys.jobs + id_prefix, after, SCAN_PAGE)):
            jobs = []
            for after, value in page.items():
                try:
                    record = records.JOB.read(after, value)
                except StorageError as error:
                    unreadable.append(error)
                    continue
                if state in (None, record.state) and name in (None, record.function):
                    jobs.append(StoredJob(queue_name, after[len(keys.jobs) :], value, record))
            yield from visit(jobs)
            if len(page) < SCAN_PAGE:
                break
    if unreadable:
        LOGGER.warning("the listing leaves out %s: %s", plural(len(unreadable), "job"), unreadable[0])


def select(
    state: str | None, queue: str | None, function: Function | str | None, limit: int | None, newest: bool = False
) -> Steps[list[StoredJob]]:
    """Return the jobs that match, in order of age. Keys are in the order of ids, so a limit saves no reads."""
    newest = options.checked_flag("newest", newest)
    if limit is not None:
        options.checked_integer("limit", limit, 0)
    selected: list[StoredJob] = []

    def keep(jobs: list[StoredJob]) -> Steps[None]:
        yield from ()  # it reads nothing
        selected.extend(jobs)
        if limit is not None and len(selected) > 2 * limit:
            selected[:] = _by_age(selected, newest)[:limit]

    yield from scan(state, queue, function, keep)
    return _by_age(selected, newest)[:limit]


def _by_age(jobs: list[StoredJob], newest: bool) -> list[StoredJob]:
    return sorted(jobs, key=lambda job: job.record.created, reverse=newest)


def describe(jobs: list[StoredJob], directory: str) -> Steps[list[JobInfo]]:
    """Describe jobs from their records, without reading their data keys.

    Until a job's first run, its record may not know of `hide_arguments`. So the declarations and the job runners'
    records are read too.
    """
    pending = [job for job in jobs if job.record.state == "waiting" or not job.record.attempt]
    starts = module_starts.read(directory if pending else "")
    runners = {}
    hidden_functions: set[str] = set()
    for queue in {job.queue for job in pending}:
        runners[queue] = yield from live_runners(QueueKeys(queue), directory)
        hidden_functions.update(*(runner.hidden for runner in runners[queue].values()))
    homes = {}  # function -> its own queue
    start_by_function = {}
    for function in {job.record.function for job in pending}:
        start_by_function[function] = start_of(function, starts)
        declared = yield from declarations.load(function)
        if declared is not None:
            homes[function] = declared.queue
            if declared.hidden:
                hidden_functions.add(function)
    paused = set()
    for queue in {*runners, *homes.values()}:
        if (yield from read(QueueKeys(queue).paused)) is not None:
            paused.add(queue)
    infos = []
    for queue, job_id, _, record in jobs:
        deciding_queue = queue
        if record.adoptable and homes.get(record.function) in paused:
            deciding_queue = homes[record.function]
        start = start_by_function.get(record.function)
        reason = waiting_for(deciding_queue, record, runners.get(queue, {}), deciding_queue in paused, start)
        shown_record = record
        if record.function in hidden_functions:
            shown_record = replace(record, hidden=True)
        infos.append(job_info(queue, job_id, shown_record, waiting_for=reason))
    return infos


# -- one job ----------------------------------------------------------------------------------------------------------
def load(job: Handle, deadline: float = math.inf) -> Steps[StoredJob]:
    """Read a job, which may still be in the outbox. The result may have another id; see `outbox.read_job`."""
    keys = QueueKeys(job.queue)
    job_id = job.id
    value = yield from read(keys.jobs + job_id)
    while value is None:
        has_more = yield from outbox.drain_some()
        job_id, value = yield from outbox.read_job(keys, job.id)
        if value is None and not has_more:
            raise _unknown(job.id)
        if value is None and monotonic() >= deadline:
            raise Timeout(f"job {job.id!r} has not been found yet: the outbox has more jobs")
    record = records.JOB.read(keys.jobs + job_id, value)
    if isinstance(job, OutboxHandle) and record.function != job.function:
        return (yield from load(Handle(job.queue, outbox.refused_id(job.id, job.function), job.directory), deadline))
    return StoredJob(job.queue, job_id, value, record)


def info(job: Handle, reveal: bool = False) -> Steps[JobInfo]:
    """Read all that is known about a job. With `reveal`, include arguments that its function hides."""
    stored = yield from load(job)
    return (yield from _full_info(stored, job.directory, options.checked_flag("reveal", reveal)))


def _full_info(stored: StoredJob, directory: str, reveal: bool = False) -> Steps[JobInfo]:
    """Describe a job from its record and its data keys, which hold large values, steps, attempts and messages."""
    (brief,) = yield from describe([stored], directory)
    record = stored.record
    data = QueueKeys(stored.queue).data(stored.id, record)
    values = yield from listing(data.prefix)
    is_hidden = brief.arguments_hidden and not reveal
    arguments = values.get(data.arguments, record.arguments)
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    if arguments and not is_hidden:
        args, kwargs = shown_arguments(arguments)
    has_traceback = record.error_type and brief.error == record.error  # the error of a step has none
    steps = {}
    if values.get(data.history) != records.OLD_HISTORY:
        named = (key for key in values if key.startswith(data.steps) and not records.retried_step(key))
        steps = {key: records.STEP.read(key, values[key]).at for key in named}
    attempts = [records.ATTEMPT.read(key, value) for key, value in values.items() if key.startswith(data.attempts)]
    notes = [records.decode_note(value) for key, value in values.items() if key.startswith(data.threads) and value]
    if notes and brief.waiting_for == HELD and records.is_held(record):
        names = ", ".join(map(repr, max(notes, key=lambda note: note.held_at).steps))
        brief = replace(brief, waiting_for=f"{HELD}: {names}")
    return replace(
        brief,
        args=args,
        kwargs=kwargs,
        result=shown(values[data.result]) if data.result in values else brief.result,
        traceback=values.get(data.traceback, b"").decode(errors="replace") if has_traceback else "",
        progress=shown(values[data.progress]) if data.progress in values else None,
        steps=[messages.shown_step(key[len(data.steps) :]) for key in sorted(steps, key=steps.__getitem__)],
        unreceived={
            name: [HIDDEN if is_hidden else shown(value) for value in queue]
            for name, queue in messages.unreceived(data, values).items()
        },
        attempts=[attempt_info(attempt) for attempt in sorted(attempts, key=lambda attempt: attempt.attempt)],
    )


def deadline_after(timeout: float | None) -> float:
    """Return the monotonic time at which a wait ends.

    Raises:
        InvalidInput: `timeout` is negative or too large, or is neither seconds nor a timedelta.
    """
    if timeout is None or timeout == math.inf:
        return math.inf
    return monotonic() + options.checked_duration("timeout", timeout) / SECOND


def _until_ended(job: Handle, deadline: float) -> Steps[StoredJob]:
    """Wait for a job's end, also through outages.

    Raises:
        Timeout: The time limit has passed. The message says why the job has not ended.
    """
    while True:
        try:
            revision = yield from current_revision()  # first, so that the watch misses no change
            stored = yield from load(job, deadline)
            job = replace(job, id=stored.id)  # the wait may outlast an alias
            if stored.record.ended:
                return stored
            if monotonic() >= deadline:
                (brief,) = yield from describe([stored], job.directory)
                break
            yield Change(QueueKeys(job.queue).jobs + job.id, revision, seconds=deadline - monotonic())
        except Error as error:
            if not is_outage(error) or monotonic() >= deadline:
                raise
            yield Sleep(POLL_S)
    reason = brief.waiting_for or f"it is running, in attempt {brief.attempt}"
    raise Timeout(f"job {job.id!r} ({brief.function}) has not ended yet: {reason}")


def wait(job: Handle, deadline: float) -> Steps[JobInfo]:
    """Wait until a job has ended, and describe it. `deadline` is a monotonic time."""
    stored = yield from _until_ended(job, deadline)
    return (yield from _full_info(stored, job.directory))


class Update(NamedTuple):
    """A job's `info`, and the stored values whose change makes the next update."""

    info: JobInfo
    mark: tuple[object, ...]


def next_update(job: Handle, last: Update | None, deadline: float) -> Steps[Update | None]:
    """Wait until a job's state, attempt or progress differs from `last`. Return None if `last` shows its end."""
    if last is not None and last.info.state in ENDED:
        return None

    def is_late() -> bool:
        return monotonic() >= deadline

    keys = QueueKeys(job.queue)
    while True:
        revision = yield from retrying(current_revision(), is_late)
        stored = yield from retrying(load(job, deadline), is_late)
        record = stored.record
        progress = yield from retrying(read(keys.data(stored.id, record).progress), is_late)
        mark = (record.state, record.attempt, progress)
        if last is None or mark != last.mark:
            full = yield from retrying(_full_info(stored, job.directory), is_late)
            return Update(replace(full, progress=None if progress is None else shown(progress)), mark)
        if is_late():
            raise Timeout(f"job {job.id!r} ({record.function}) has not ended yet: it is {record.state}")
        # Progress has a key under another prefix, which only changes while the job runs.
        longest = POLL_S if record.state == "running" else math.inf
        yield Change(keys.jobs + stored.id, revision, seconds=min(longest, deadline - monotonic()))


def result(job: Handle, deadline: float) -> Steps[Any]:
    """Wait until a job has ended, and return its decoded result.

    Raises:
        JobFailed: The job has failed or was cancelled.
        UnknownJob: The job is no longer kept.
        Timeout: The job has not ended by `deadline`, a monotonic time.
    """
    stored = yield from _until_ended(job, deadline)
    record = stored.record
    if record.state != "done":
        raise failure((yield from _full_info(stored, job.directory)))
    data = record.result or (yield from read(QueueKeys(job.queue).data(stored.id, record).result))
    if data is None:
        raise _unknown(job.id)
    signature = job.signature
    if signature is None:
        function = definition.defined.get(record.function)
        signature = UNTYPED
        if function is not None:
            signature = signature_of(function)
    return run_users_code(signature.decode_result, data)


def _update(job: Handle, decide: Callable[[StoredJob], Steps[Write | bool]]) -> Steps[bool]:
    """Change a job by compare-and-swap, and start over if it has changed meanwhile.

    Args:
        decide: returns the write to commit, or else the answer of this call if nothing is to be written.

    Returns:
        True once the write is committed, or else the answer of `decide`.
    """
    while True:
        stored = yield from load(job)
        write = yield from decide(stored)
        if isinstance(write, bool):
            if not write or (yield from confirm_read(QueueKeys(job.queue).jobs + stored.id, stored.value)):
                return write
        elif (yield partial(quota.transact, [write])):
            return True


def cancel(job: Handle, running: bool, undo: bool = True) -> Steps[bool]:
    """Cancel a waiting or failed job, and with `running` also a running one.

    Returns:
        Whether it is cancelled now, or will be after its compensations. For a job that runs those of a failure,
        whether they are given up.
    """
    options.checked_flag("running", running)
    options.checked_flag("undo", undo)

    def decide(stored: StoredJob) -> Steps[Write | bool]:
        state = stored.record.state
        if undo and stored.record.undoing is not None:
            return records.is_being_cancelled(stored.record)
        if state in ("waiting", "failed") or (state == "running" and running):
            return (yield from cancel_write(stored, undo))
        return state == "cancelled"

    return _update(job, decide)


def cancel_write(job: StoredJob, undo: bool = True) -> Steps[Write]:
    """Return the write that cancels a job. With `undo`, its compensations run first."""
    keys, record = QueueKeys(job.queue), job.record
    if record.undoing is not None and record.undoing.state == "failed":
        return transitions.give_up_compensations(keys, job)
    write = transitions.cancel(keys, job, time.time_ns())
    if not undo or not transitions.may_need_undoing(record):
        return write
    return transitions.with_compensations(keys, job, write, (yield from has_compensations(keys, job.id, record)))


def retry(job: Handle, now: bool = False) -> Steps[bool]:
    """Put a failed or cancelled job back into its queue; with `now`, also end a back-off. Else return False."""
    options.checked_flag("now", now)

    def decide(stored: StoredJob) -> Steps[Write | bool]:
        yield from ()  # it reads nothing
        return retry_write(stored, now) or False

    return _update(job, decide)


def retry_write(job: StoredJob, now: bool) -> Write | None:
    """Return the write for `retry`, or None if the job's state allows none."""
    keys = QueueKeys(job.queue)
    if job.record.state in ("failed", "cancelled"):
        return transitions.retry(keys, job, CLOCK.read())
    if now and records.awaits_retry(job.record):
        return transitions.end_backoff(keys, job)
    return None


def send(job: Handle, name: str, value: object, message_id: str | None, backend: BaseBackend) -> Steps[bool]:
    """Leave a value for `Run.receive`. Return False if it comes too late."""
    options.checked_name("the name of a signal", name)
    if message_id is not None:
        options.checked_name("the id of a value", message_id)
    value_bytes_max = backend.current_settings().value_bytes_max
    message = PLAIN.encode(value, f"the value of the signal {name!r}", value_bytes_max)
    check_size(
        message, f"the value of the signal {name!r} has", value_bytes_max, backend.command, records.STEP_HEADER_BYTES
    )
    stored = yield from load(job)
    keys = QueueKeys(job.queue)
    data = keys.data(stored.id, stored.record)
    if stored.record.state in ("done", "cancelled") or records.is_being_cancelled(stored.record):
        return message_id is not None and (yield from messages.was_sent(data, name, message_id))
    return (yield from messages.send(keys, data, name, message, message_id))
