"""The client's calls, as steps that `client` drives in a thread and `aio` in an event loop.

Ids are made before anything is sent, and every write compares what it has read. So a write whose outcome is unknown can
be repeated, and a read shows what became of it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.client.kv.pipeline import PIPELINE_BYTES_MAX
from zcluster.config import Settings
from zcluster.coordination.steps import CALL_S, POLL_S, Change, Sleep, Steps, current_revision, is_outage
from zcluster.errors import (
    Conflict,
    Error,
    InvalidInput,
    LimitReached,
    Timeout,
    TooLarge,
    Unknown,
    UnknownJob,
    WrongType,
)
from zcluster.jobs import definition, options, records, room, transitions
from zcluster.jobs.definition import Function, JobSpec
from zcluster.jobs.info import JobInfo, failure, job_info
from zcluster.jobs.overview import listing, live_runners, queue_names, read, waiting_for
from zcluster.jobs.records import STATES, JobRecord, QueueKeys
from zcluster.jobs.request import CLOCK, NewJob, Options, Template, check_size, template_of
from zcluster.jobs.transitions import Write, add_write
from zcluster.jobs.values import PLAIN, UNTYPED, Signature, shown, shown_arguments, signature_of
from zcluster.types import SECOND

PAGE: Final = 2_000
RESOLVE_S: Final = 5.0
BATCH_BYTES: Final = 512 << 10
HELD_BYTES_MAX: Final = 64 << 20
"""`enqueue_many` holds about this much of encoded jobs, however large its input is."""


class StoredJob(NamedTuple):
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


def _transact(writes: list[Write], kv: Any, timeout: float) -> Any:
    transaction = kv.transaction()
    for write in writes:
        add_write(transaction, write)
    return transaction.commit(timeout)


# -- enqueueing -------------------------------------------------------------------------------------------------------
def named_template(function: str, chosen: Options, value_bytes_max: int) -> Steps[Template]:
    """Return the Template for a function's name, with the queue and priority of its definition or a job runner."""
    name = options.checked_name("the name of a job function", function)
    known = definition.defined.get(name)
    spec = JobSpec(name) if known is None else definition.required_spec(known)
    if known is None and (not chosen.queue or chosen.priority is None):
        for queue in (yield from _queues(chosen.queue or None)):
            for runner in (yield from live_runners(QueueKeys(queue), "")).values():
                if name in runner.functions:
                    spec = JobSpec(name, *runner.functions[name])
    return Template(spec, chosen, value_bytes_max)


def store(job: NewJob, kv: Any, timeout: float = CALL_S) -> Any:
    """Store a job unless one with its id exists. This is one step, which the facades make directly, for speed."""
    write = job.write
    if write.others:
        return _transact([write], kv, timeout)
    return kv.cas(write.key, None, write.value, timeout=timeout)


def resolve(step: Callable[[Any, float], Any], job: NewJob, doubt: Unknown) -> Steps[None]:
    """Repeat a write that stores `job` and had an unknown outcome. Raises: Unknown, if that does not help."""
    give_up_at = time.monotonic() + RESOLVE_S
    while (timeout := give_up_at - time.monotonic()) > 0:
        try:
            yield lambda kv, _: step(kv, timeout)
            return
        except Error as error:
            if not isinstance(error, Unknown) and not is_outage(error):
                break
        yield Sleep(POLL_S)
    raise Unknown(
        f"job {job.id!r} may or may not have been enqueued: {doubt}. "
        "Look it up with jobs.get(), or enqueue it again with that id"
    ) from doubt


def enqueue_many(
    function: Function | str, arguments: Iterable[Sequence[Any]], chosen: Options, settings: Settings, directory: str
) -> Steps[list[Handle]]:
    """Check and encode jobs before they are stored, so that a bad one stops them all.

    Beyond HELD_BYTES_MAX, that takes a second pass over a sequence. Other input is then stored as it is read.
    """
    if chosen.id:
        raise InvalidInput("one id cannot name many jobs; enqueue them one by one, or in a transaction")
    if isinstance(function, str):
        template = yield from named_template(function, chosen, settings.value_bytes_max)
    else:
        template = template_of(function, chosen, settings.value_bytes_max)
    operations_max = settings.transaction_ops_max if directory else records.ADAPTER_OPERATIONS_MAX
    jobs = (_make(template, args) for args in arguments)
    if chosen.transaction is not None:
        ids = _put_all(chosen.transaction, jobs, settings.transaction_ops_max)
    else:
        part = _take(jobs, HELD_BYTES_MAX)
        total = len(arguments) if isinstance(arguments, Sequence) else None
        if isinstance(arguments, Sequence):
            for args in islice(arguments, len(part), None):
                _make(template, args)
        ids = yield from _store_all(part, jobs, total, operations_max)
    return [Handle(template.queue, job_id, directory, template.result_signature) for job_id in ids]


def _make(template: Template, args: object) -> NewJob:
    if not isinstance(args, tuple):
        raise WrongType(f"enqueue_many takes a tuple of arguments for each job, as from zip(), not {args!r:.60}")
    return template.make(args, {})


def _size_bytes(job: NewJob) -> int:
    write = job.write
    return len(write.value or b"") + (len(write.others[0][1] or b"") if write.others else 0)


def _take(jobs: Iterator[NewJob], size_bytes_max: int) -> list[NewJob]:
    """Return the next jobs, up to the first one that exceeds this size in all."""
    part, size_bytes = [], 0
    for job in jobs:
        part.append(job)
        size_bytes += _size_bytes(job)
        if size_bytes > size_bytes_max:
            break
    return part


def _put_all(transaction: Any, jobs: Iterator[NewJob], operations_max: int) -> list[str]:
    """Add jobs to a transaction, and return their ids. Raises: TooLarge, before more is read than could fit."""
    part = _take(islice(jobs, operations_max + 1), PIPELINE_BYTES_MAX)
    if sum(1 + len(job.write.others) for job in part) > operations_max or (
        sum(map(_size_bytes, part)) > PIPELINE_BYTES_MAX
    ):
        raise TooLarge(
            f"these jobs do not fit into one transaction, which has at most {operations_max:,} operations "
            f"(transaction_ops_max) and {PIPELINE_BYTES_MAX:,} bytes; enqueue them without it, or in several"
        )
    for job in part:
        _put(transaction, job.write)
    return [job.id for job in part]


def _store_all(part: list[NewJob], rest: Iterator[NewJob], total: int | None, operations_max: int) -> Steps[list[str]]:
    """Store jobs in order, many in each transaction, and return their ids. An error says how many were stored."""
    ids: list[str] = []
    batch: list[NewJob] = []
    if total is None and sum(map(_size_bytes, part)) <= HELD_BYTES_MAX:
        total = len(part)
    try:
        for batch in _batches(chain(part, rest), operations_max - 3):
            try:
                yield partial(_store_batch, batch)
            except Unknown as doubt:
                yield from resolve(partial(_store_batch, batch), batch[0], doubt)
            except LimitReached as refusal:
                yield from room.with_room(partial(_store_batch, batch), refusal)
            ids += [job.id for job in batch]
    except Exception as error:
        of_total = "" if total is None else f" of {total:,}"
        perhaps = f", and the next {len(batch):,} may have been" if isinstance(error, Unknown) else ""
        progress = f"the first {len(ids):,}{of_total} jobs were enqueued{perhaps}"
        if isinstance(error, Error):
            error.args = (f"{progress}: {error}",)
        else:  # from the caller's iterator
            error.add_note(progress)
        raise
    return ids


def _batches(jobs: Iterable[NewJob], operations_max: int) -> Iterator[list[NewJob]]:
    batch: list[NewJob] = []
    operations = size_bytes = 0
    for job in jobs:
        job_bytes = _size_bytes(job)
        if batch and (operations >= operations_max or size_bytes + job_bytes > BATCH_BYTES):
            yield batch
            batch, operations, size_bytes = [], 0, 0
        batch.append(job)
        operations += 1 + len(job.write.others)
        size_bytes += job_bytes
    if batch:
        yield batch


def _store_batch(batch: list[NewJob], kv: Any, timeout: float) -> Any:
    transaction = kv.transaction()
    transaction.compare(batch[0].write.key, None)  # the ids are new, so this only guards against a repetition
    for job in batch:
        _put(transaction, job.write)
    return transaction.commit(timeout)


def _put(transaction: Any, write: Write) -> None:
    for key, value in write.others:
        transaction.put(key, value)
    transaction.put(write.key, write.value)


# -- finding jobs -----------------------------------------------------------------------------------------------------
def _queues(queue: str | None) -> Steps[list[str]]:
    return (yield from queue_names()) if queue is None else [options.checked_queue(queue)]


def _unknown(job_id: str) -> UnknownJob:
    return UnknownJob(f"there is no job {job_id!r}: it was never enqueued, or has ended and is no longer kept")


def find(job_id: str, queue: str | None) -> Steps[str]:
    """Return the queue of a job. Raises: UnknownJob; Conflict, if several queues have a job with this id."""
    if not isinstance(job_id, str):
        raise WrongType(f"the id of a job is a string, not {type(job_id).__name__}")
    if len(job_id) > 2 * options.NAME_LENGTH_MAX or not job_id.isprintable():
        raise _unknown(job_id[: options.NAME_LENGTH_MAX])
    holders = []
    for name in (yield from _queues(queue)):
        if (yield from read(QueueKeys(name).jobs + job_id)) is not None:
            holders.append(name)
    if len(holders) > 1:
        raise Conflict(f"the queues {', '.join(holders)} each have a job {job_id!r}; name the queue")
    if not holders:
        raise _unknown(job_id)
    return holders[0]


def select(
    state: str | None, queue: str | None, function: Function | str | None, limit: int | None
) -> Steps[list[StoredJob]]:
    """Return the jobs that match, oldest first. Keys are in the order of ids, so a limit saves no reads."""
    if state is not None and state not in STATES:
        raise InvalidInput(f"state must be one of {', '.join(STATES)}, not {state!r}")
    name = function if function is None or isinstance(function, str) else definition.required_spec(function).name
    if limit is not None:
        options.checked_integer("limit", limit, 0)
    selected: list[StoredJob] = []
    for queue_name in (yield from _queues(queue)):
        keys, after = QueueKeys(queue_name), None
        while page := (yield from listing(keys.jobs, after, PAGE)):
            for after, value in page.items():
                record = records.JOB.read(after, value)
                if state in (None, record.state) and name in (None, record.function):
                    selected.append(StoredJob(queue_name, after[len(keys.jobs) :], value, record))
            if limit is not None and len(selected) > 2 * limit:
                selected = _oldest(selected, limit)
            if len(page) < PAGE:
                break
    return _oldest(selected, limit)


def _oldest(jobs: list[StoredJob], limit: int | None) -> list[StoredJob]:
    return sorted(jobs, key=lambda job: job.record.created)[:limit]


def describe(jobs: list[StoredJob], directory: str) -> Steps[list[JobInfo]]:
    """Describe jobs as far as their records go."""
    runners, paused = {}, set()
    for queue in {job.queue for job in jobs if job.record.state == "waiting"}:
        runners[queue] = yield from live_runners(QueueKeys(queue), directory)
        if (yield from read(QueueKeys(queue).paused)) is not None:
            paused.add(queue)
    return [
        replace(
            job_info(queue, job_id, record),
            waiting_for=waiting_for(queue, record, runners.get(queue, {}), queue in paused),
        )
        for queue, job_id, _, record in jobs
    ]


# -- one job ----------------------------------------------------------------------------------------------------------
def _load(job: Handle) -> Steps[StoredJob]:
    key = QueueKeys(job.queue).jobs + job.id
    return _stored(job, key, (yield from read(key)))


def _stored(job: Handle, key: str, value: bytes | None) -> StoredJob:
    if value is None:
        raise _unknown(job.id)
    return StoredJob(job.queue, job.id, value, records.JOB.read(key, value))


def info(job: Handle) -> Steps[JobInfo]:
    return (yield from _full_info((yield from _load(job)), job.directory))


def _full_info(stored: StoredJob, directory: str) -> Steps[JobInfo]:
    (brief,) = yield from describe([stored], directory)
    if not stored.record.has_data and stored.record.state != "running":
        return brief
    data = QueueKeys(stored.queue).data(stored.id, stored.record)
    values = yield from listing(data.prefix)
    args, kwargs = shown_arguments(values[data.arguments]) if data.arguments in values else (brief.args, brief.kwargs)
    steps = {key: records.STEP.read(key, value).at for key, value in values.items() if key.startswith(data.steps)}
    return replace(
        brief,
        args=args,
        kwargs=kwargs,
        result=shown(values[data.result]) if data.result in values else brief.result,
        traceback=values.get(data.traceback, b"").decode(errors="replace") if brief.error_type else "",
        progress=shown(values[data.progress]) if data.progress in values else None,
        steps=[key[len(data.steps) :] for key in sorted(steps, key=steps.__getitem__)],
    )


def deadline_after(timeout: float | None) -> float:
    """Return the monotonic time at which a wait ends. Raises: InvalidInput."""
    if timeout is None or timeout == math.inf:
        return math.inf
    return time.monotonic() + options.checked_duration("timeout", timeout) / SECOND


def _until_ended(job: Handle, deadline: float) -> Steps[StoredJob]:
    """Wait for a job's end, also through outages. Raises: Timeout, which says why the job has not ended."""
    key = QueueKeys(job.queue).jobs + job.id
    while True:
        try:
            revision = yield from current_revision()  # first, so that the watch misses no change
            stored = _stored(job, key, (yield from read(key)))
            if stored.record.ended:
                return stored
            if time.monotonic() >= deadline:
                (brief,) = yield from describe([stored], job.directory)
                break
            yield Change(key, revision, seconds=deadline - time.monotonic())
        except Error as error:
            if not is_outage(error) or time.monotonic() >= deadline:
                raise
            yield Sleep(POLL_S)
    reason = brief.waiting_for or f"it is running, in attempt {brief.attempt}"
    raise Timeout(f"job {job.id!r} ({brief.function}) has not ended yet: {reason}")


def wait(job: Handle, deadline: float) -> Steps[JobInfo]:
    return (yield from _full_info((yield from _until_ended(job, deadline)), job.directory))


def result(job: Handle, deadline: float) -> Steps[Any]:
    stored = yield from _until_ended(job, deadline)
    record = stored.record
    if record.state != "done":
        raise failure((yield from _full_info(stored, job.directory)))
    data = record.result or (yield from read(QueueKeys(job.queue).data(job.id, record).result))
    if data is None:
        raise _unknown(job.id)
    signature = job.signature
    if signature is None:
        function = definition.defined.get(record.function)
        signature = UNTYPED if function is None else signature_of(function)
    return signature.decode_result(data)


def _update(job: Handle, decide: Callable[[QueueKeys, StoredJob], list[Write] | bool]) -> Steps[bool]:
    """Read a job and commit the writes that `decide` returns, until they apply or it returns the answer instead."""
    keys = QueueKeys(job.queue)
    while True:
        writes = decide(keys, (yield from _load(job)))
        if isinstance(writes, bool):
            return writes
        if (yield partial(_transact, writes)):
            return True


def cancel(job: Handle, running: bool) -> Steps[bool]:
    options.checked_flag("running", running)

    def decide(keys: QueueKeys, stored: StoredJob) -> list[Write] | bool:
        state = stored.record.state
        if state in ("waiting", "failed") or (state == "running" and running):
            return [transitions.cancel(keys, stored, time.time_ns())]
        return state == "cancelled"

    return _update(job, decide)


def retry(job: Handle) -> Steps[bool]:
    def decide(keys: QueueKeys, stored: StoredJob) -> list[Write] | bool:
        return stored.record.state in ("failed", "cancelled") and [transitions.retry(keys, stored, CLOCK.read())]

    return _update(job, decide)


def send(job: Handle, name: str, value: object, value_bytes_max: int) -> Steps[bool]:
    """Leave a value for `Run.receive`. The job's record stays as it is, because it is the fence of a run."""
    options.checked_name("the name of a signal", name)
    message = PLAIN.encode(value, f"the value of the signal {name!r}")
    check_size(message, f"the value of the signal {name!r} has", value_bytes_max, records.STEP_HEADER_BYTES)
    stored = yield from _load(job)
    if stored.record.state in ("done", "cancelled"):
        return False
    keys = QueueKeys(job.queue)
    data = keys.data(job.id, stored.record)

    def commit(kv: Any, timeout: float) -> Any:
        transaction = kv.transaction()
        transaction.compare(data.steps + name, None)
        transaction.put(data.messages + name, message)
        transaction.put(keys.signal(data.ref, records.sent_signal(name)), b"")
        return transaction.commit(timeout)

    return bool((yield commit))
