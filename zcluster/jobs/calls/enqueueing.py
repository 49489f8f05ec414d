"""Storing new jobs, as steps.

Ids are made before anything is sent, and every write compares what it has read. So a write whose outcome is unknown can
be repeated, and a read shows what became of it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from zcluster.client.kv.backend import BaseBackend
from zcluster.client.kv.pipeline import PIPELINE_BYTES_MAX
from zcluster.client.kv.transaction import pending_put
from zcluster.client.shield import run_users_code
from zcluster.client.steps import CALL_S, POLL_S, EitherKV, Sleep, Steps, is_outage
from zcluster.errors import (
    Conflict,
    Error,
    InvalidInput,
    LimitReached,
    TooLarge,
    Unknown,
    WrongType,
)
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import options
from zcluster.jobs.calls import declarations, outbox, quota
from zcluster.jobs.calls.holders import check_function, named_writes, taken_warning, unique_holder
from zcluster.jobs.calls.overview import confirm_read, read
from zcluster.jobs.calls.single_job import Handle, OutboxHandle, named_queues
from zcluster.jobs.model import definition, django_tasks, records
from zcluster.jobs.model.definition import DEFAULT_QUEUE, Function, JobSpec
from zcluster.jobs.model.records import QueueKeys
from zcluster.jobs.model.request import NewJob, Options, Template, template_of
from zcluster.jobs.model.transitions import Version, Write, add_write
from zcluster.jobs.values import parameter_names

RESOLVE_S: Final = 5.0
BATCH_BYTES: Final = 512 << 10
HELD_BYTES_MAX: Final = 64 << 20
"""`enqueue_many` holds about this much of encoded jobs, however large its input is."""


class IdTaken(Conflict, RuntimeWarning):
    """The warning that `enqueue` has stored nothing, because a cancelled or failed job still has the id."""

    __module__ = "zcluster.jobs.enqueueing"  # part of the `error_type` of a job that fails with it


def named_template(function: str, chosen: Options, value_bytes_max: int) -> Steps[Template]:
    """Return the Template for a function's name, with the options of its definition or of its stored declaration."""
    name = options.checked_name("the name of a job function", function)
    known = definition.defined.get(name)
    if known is not None:
        return Template(_defined_spec(known, chosen), chosen, value_bytes_max, parameters=parameter_names(known))
    spec, parameters = yield from _read(chosen, _stored_spec(name, chosen))
    may_be_repeat = (chosen.id or chosen.unique) and not chosen.queue
    if spec is not None and may_be_repeat and (yield from _read(chosen, _is_held_in_default_queue(spec, chosen))):
        spec = spec._replace(queue=DEFAULT_QUEUE)
    return Template(spec or JobSpec(name), chosen, value_bytes_max, is_declared=spec is not None, parameters=parameters)


def _defined_spec(function: Function, chosen: Options) -> JobSpec:
    """Return a function's options. Its Django task provides those that `zcluster.job` leaves out.

    An `id`, `unique` or `key` applies within one queue, so such a job stays where the function itself would put it.
    """
    spec = definition.required_spec(function)
    task = django_tasks.imported_task(f"{function.__module__}:{function.__name__}")
    if task is None:
        return spec
    if spec.queue == DEFAULT_QUEUE and not (chosen.id or chosen.unique or chosen.key):
        spec = spec._replace(queue=task.queue_name)
    return spec._replace(priority=spec.priority or int(task.priority))


def _read[T](chosen: Options, steps: Steps[T]) -> Steps[T]:
    return steps if chosen.connection is None else outbox.read_over(chosen.connection, steps)


def _stored_spec(name: str, chosen: Options) -> Steps[tuple[JobSpec | None, str]]:
    """Return the options and the parameters that the store has for a function."""
    queues = []  # those whose job runners are asked
    if not chosen.queue or chosen.priority is None:
        queues = yield from named_queues(chosen.queue or None)
    declared = yield from declarations.load(name)
    parameters = "" if declared is None else declared.parameters
    return (yield from declarations.find_spec(name, declared, queues)), parameters


def _is_held_in_default_queue(spec: JobSpec, chosen: Options) -> Steps[bool]:
    """Whether a job from before the function's first deploy has the `id` or `unique` text. A repeat must meet it."""
    if spec.queue == DEFAULT_QUEUE:
        return False
    keys = QueueKeys(DEFAULT_QUEUE)
    holder = ""
    if chosen.unique:
        _, holder = yield from unique_holder(keys, chosen.unique)
    for job_id in filter(None, (holder, chosen.id)):
        value = yield from read(keys.jobs + job_id)
        record = records.JOB.try_read(value or b"")
        if record is not None and record.adoptable and record.function == spec.name:
            return True
    return False


def template_for(function: Function | str, chosen: Options, value_bytes_max: int) -> Steps[Template]:
    if isinstance(function, str):
        return (yield from named_template(function, chosen, value_bytes_max))
    return template_of(function, chosen, value_bytes_max)


def store(job: NewJob, kv: EitherKV, timeout: float = CALL_S) -> Any:
    """Store a job unless one with its id exists. This is one step, which the facades make directly, for speed.

    The result is true if the job was stored. With an async `kv`, it must be awaited.
    """
    write = job.write
    if write.others:
        return quota.transact([write], kv, timeout)
    return kv.cas(write.key, None, write.value, timeout=timeout)


def recover(step: Callable[[Any, float], Any], job: NewJob, failure: Unknown | LimitReached) -> Steps[Any]:
    """Repeat a write that stores `job`, after it had an unknown outcome or found the store full. Return its result.

    Raises:
        Unknown: The outcome is still unknown after RESOLVE_S.
        LimitReached: The store is still full after old jobs were deleted.
    """
    if isinstance(failure, LimitReached):
        try:
            return (yield from quota.with_room(step, failure))
        except Unknown as doubt:
            failure = doubt
    give_up_at = monotonic() + RESOLVE_S
    while (timeout := give_up_at - monotonic()) > 0:
        try:
            return (yield lambda kv, _: step(kv, timeout))
        except Error as error:
            if not isinstance(error, Unknown) and not is_outage(error):
                break
        yield Sleep(POLL_S)
    raise Unknown(
        f"job {job.id!r} may or may not have been enqueued: {failure}. "
        "Look it up with jobs.get(), or enqueue it again with that id"
    ) from failure


def commit(step: Callable[[Any, float], Any], job: NewJob) -> Steps[bool]:
    """Make a write that stores `job`, and `recover` if it fails. Return False if a comparison has failed."""
    try:
        return bool((yield step))
    except (Unknown, LimitReached) as failure:
        return bool((yield from recover(step, job, failure)))


class Enqueued(NamedTuple):
    """The id of the job that `enqueue` returns, and the text of an IdTaken warning, if there is one."""

    id: str
    warning: str = ""


def enqueue_named(job: NewJob, template: Template, chosen: Options) -> Steps[Enqueued]:
    """Store a job that has an `id` or a `unique` text, unless another job holds one of them.

    Raises:
        Conflict: That job calls another function.
    """
    keys, function = QueueKeys(template.queue), template.record.function
    while True:
        holder, writes = yield from named_writes(job, keys, chosen.unique)
        if chosen.transaction is not None:
            earlier = holder_in_transaction(chosen, keys, holder)
            if earlier is not None:
                check_function(function, earlier.id, earlier.record)
                return Enqueued(earlier.id)
            for write in writes:
                add_write(chosen.transaction, write)
            return Enqueued(job.id)
        if holder and not (yield from confirm_read(keys.jobs + holder)):
            continue
        step = partial(quota.transact, writes) if chosen.unique else partial(store, job)
        if not holder and (yield from commit(step, job)):
            return Enqueued(job.id)
        holder_id = holder or job.id
        value = yield from read(keys.jobs + holder_id)
        if value is not None:
            record = records.JOB.read(keys.jobs + holder_id, value)
            check_function(function, holder_id, record)
            return Enqueued(holder_id, "" if holder else taken_warning(job, record))
        if not chosen.unique:
            return Enqueued(job.id)
        # Another job was quicker to take the `unique` text, or its holder was deleted. The next round decides.


def handle_of(job_id: str, template: Template, chosen: Options, directory: str) -> Handle:
    """Return the handle that `enqueue` gives out."""
    if chosen.connection is not None and chosen.id:
        return OutboxHandle(template.queue, job_id, directory, template.result_signature, template.record.function)
    return Handle(template.queue, job_id, directory, template.result_signature)


def holder_in_transaction(chosen: Options, keys: QueueKeys, stored_holder: str) -> Version | None:
    """Return the job with the `unique` text or the `id` that was added to the options' transaction before, if any.

    The transaction's comparisons cannot find that job, because they all precede its writes.

    Args:
        stored_holder: as from `named_writes`. With one, the new job must be added, so that the transaction fails.
    """
    if stored_holder:
        return None
    job_id = chosen.id
    if chosen.unique and (ref := pending_put(chosen.transaction, keys.uniques + chosen.unique)):
        job_id = records.id_of(ref.decode())
    value = pending_put(chosen.transaction, keys.jobs + job_id) if job_id else None
    if value is None:
        return None
    return Version(job_id, value, records.JOB.read(keys.jobs + job_id, value))


def enqueue_many(
    function: Function | str, arguments: Iterable[Sequence[Any]], chosen: Options, backend: BaseBackend, directory: str
) -> Steps[list[Handle]]:
    """Enqueue a job for each tuple of arguments, and return their handles.

    The jobs are checked and encoded before any is stored, so that a bad one stops them all. Beyond HELD_BYTES_MAX,
    that takes a second pass over a sequence. Other input is then stored as it is read.
    """
    if chosen.id:
        raise InvalidInput("one id cannot name many jobs; enqueue them one by one, or in a transaction")
    if chosen.unique:
        raise InvalidInput("one `unique` text stands for one job; enqueue them one by one")
    settings = backend.current_settings()
    template = yield from template_for(function, chosen, settings.value_bytes_max)
    made = (_make(template, args, backend) for args in arguments)
    jobs: Iterator[NewJob] = iter(partial(run_users_code, next, made, None), None)
    if outbox.may_overtake(chosen, backend):
        yield from outbox.drain()
    if chosen.connection is not None:
        part = _take(jobs, HELD_BYTES_MAX)
        if next(jobs, None) is not None:
            raise TooLarge(f"with connection=, one call takes {HELD_BYTES_MAX:,} bytes of jobs; make several calls")
        yield from outbox.add(part, template.queue, chosen.connection, backend)
        ids = [job.id for job in part]
    elif chosen.transaction is not None:
        ids = _put_all(chosen.transaction, jobs, settings.transaction_ops_max)
    else:
        part = _take(jobs, HELD_BYTES_MAX)
        total = None
        if isinstance(arguments, Sequence):
            total = len(arguments)
            for args in islice(arguments, len(part), None):
                run_users_code(_make, template, args, backend)
        ids = yield from _store_all(part, jobs, total, backend.operations_max())
    return [Handle(template.queue, job_id, directory, template.result_signature) for job_id in ids]


def _make(template: Template, args: object, backend: BaseBackend) -> NewJob:
    if not isinstance(args, tuple):
        raise WrongType(f"enqueue_many takes a tuple of arguments for each job, as from zip(), not {args!r:.60}")
    return template.make(args, {}, command=backend.command)


def _size_bytes(job: NewJob) -> int:
    write = job.write
    size_bytes = len(write.value or b"")
    if write.others:  # large arguments have a key of their own
        size_bytes += len(write.others[0][1] or b"")
    return size_bytes


def _take(jobs: Iterator[NewJob], size_bytes_max: int) -> list[NewJob]:
    """Return the next jobs, up to the first one that exceeds this size in all."""
    part = []
    size_bytes = 0
    for job in jobs:
        part.append(job)
        size_bytes += _size_bytes(job)
        if size_bytes > size_bytes_max:
            break
    return part


def _put_all(transaction: Any, jobs: Iterator[NewJob], operations_max: int) -> list[str]:
    """Add jobs to a transaction, and return their ids.

    Raises:
        TooLarge: The jobs do not fit. No more of them are read than could fit.
    """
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
            yield from commit(partial(_store_batch, batch), batch[0])
            ids += [job.id for job in batch]
    except Exception as error:
        progress = f"the first {len(ids):,}"
        if total is not None:
            progress += f" of {total:,}"
        progress += " jobs were enqueued"
        if isinstance(error, Unknown):
            progress += f", and the next {len(batch):,} may have been"
        if isinstance(error, Error):
            error.args = (f"{progress}: {error}",)
        else:  # from the caller's iterator
            error.add_note(progress)
        raise
    return ids


def _batches(jobs: Iterable[NewJob], operations_max: int) -> Iterator[list[NewJob]]:
    """Split jobs into the batches of single transactions, by their number of operations and by BATCH_BYTES."""
    batch: list[NewJob] = []
    operations = size_bytes = 0
    for job in jobs:
        job_bytes = _size_bytes(job)
        if batch and (operations >= operations_max or size_bytes + job_bytes > BATCH_BYTES):
            yield batch
            batch = []
            operations = size_bytes = 0
        batch.append(job)
        operations += 1 + len(job.write.others)
        size_bytes += job_bytes
    if batch:
        yield batch


def _store_batch(batch: list[NewJob], kv: EitherKV, timeout: float) -> Any:
    transaction = kv.transaction()
    transaction.compare(batch[0].write.key, None)  # the ids are new, so this only guards against a repetition
    for job in batch:
        _put(transaction, job.write)
    return transaction.commit(timeout)


def _put(transaction: Any, write: Write) -> None:
    """Add the puts of a new job to a transaction. Unlike `add_write`, this adds no comparison."""
    for key, value in write.others:
        transaction.put(key, value)
    transaction.put(write.key, write.value)
