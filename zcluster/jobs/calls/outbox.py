"""Jobs that are enqueued in an application's SQL transaction, as steps.

    add --> a row of PostgreSQL's outbox --collect--> a key under OUTBOX --admit--> a job

Each move is a transaction that also deletes its source, so it happens once. Job runners make the moves, and so
does a client that misses a job. A backup has the rows as keys, which are admitted on any backend.

Draining and order:
* Handles, `get`, listings and `cancel_all` drain the outbox too, and `queues` drains a slice if no job runner is up. A
  long transaction anywhere slows draining. An unreadable row is kept as a key, which the log names.
* If the job's `id` or `unique` text is taken, the handle leads to the existing job, and `IdTaken` is only logged. For
  `unique` the handle does so for a day; `info().id` is the lasting id.
* If that job calls another function, the new one is stored as failed with `Conflict`, and the handle leads to it. If it
  was given an `id`, it gets that of `refused_id`. No `on_failure` hook is called for it. Its `retry()` runs it.
* Jobs that are drained together are in the order of their calls, whatever their priority. A session autoflushes before
  the call. Another client's later plain `enqueue` can come first, and be cancelled by their `replace`.
* `delay` and `expires` count from the call.

Connections:
* The call uses the program's connection alone, also to look up a function's name and as the first call of a
  `LazyClient`. For that, the schema must exist, the role must have all the rights that the manual lists, and zcluster's
  address must name the same host, port and database as the connection. Otherwise the client also uses a connection of
  its own.
* Django's `assertNumQueries` counts two queries for each call. Execute wrappers and SQLAlchemy's events also see the
  look-up of a name.
* Under REPEATABLE READ or SERIALIZABLE, a name is looked up in the transaction's snapshot. After a deploy during that
  transaction, the job can have the function's earlier options. The look-up causes no serialization failure.
* A session that routes its reads elsewhere uses the engine on which it flushes. Of a session with several `binds`, pass
  one connection.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from zcluster.client.kv.backend import AsyncBackend, BaseBackend
from zcluster.client.steps import EitherKV, Steps
from zcluster.errors import Conflict, LimitReached, NoPermission, NotSupported, StorageError, Timeout, TooLarge, Unknown
from zcluster.jobs.calls import holders, overview
from zcluster.jobs.calls.overview import listing, read
from zcluster.jobs.databases.statements import Execute, executor
from zcluster.jobs.model import records
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.info import QueueInfo
from zcluster.jobs.model.records import FORMAT, OUTBOX, JobRecord, OutboxRecord, QueueKeys
from zcluster.jobs.model.request import CLOCK, NewJob, Options
from zcluster.jobs.model.transitions import Write, add_write

if TYPE_CHECKING:
    from zcluster.client.kv.backend import Outbox

LOGGER: Final = logging.getLogger("zcluster.jobs")
PAGE: Final = 250
JOB_BYTES_MAX: Final = 4 << 20
"""The transaction that admits a job has its bytes twice."""
ALIAS_S: Final = 86_400


def add(jobs: Sequence[NewJob], queue: str, connection: object, backend: BaseBackend) -> Steps[None]:
    """Write jobs in the present transaction of a connection. No error of zcluster aborts that."""
    table, execute = _open(connection, backend)
    values = [
        records.encode(OutboxRecord(FORMAT, queue, job.id, job.write.value or b"", job.write.others)) for job in jobs
    ]
    if any(len(value) > JOB_BYTES_MAX for value in values):
        raise TooLarge(f"with connection=, a job has at most {JOB_BYTES_MAX:,} bytes; put the data in a table")
    yield from table.add(connection, execute, values)


def read_over[T](connection: object, steps: Steps[T]) -> Steps[T]:
    """Carry out steps that only get and list keys, in the present transaction of a connection."""
    table, execute = _open(connection, (yield _backend), is_logged=False)
    return (yield from table.read(connection, execute, steps))


def _open(connection: object, backend: BaseBackend, *, is_logged: bool = True) -> tuple[Outbox, Execute]:
    if backend.outbox is None:
        raise NotSupported(
            "connection= needs the jobs in the same PostgreSQL database: use zcluster up --kv postgresql://..., or "
            "zcluster.connect('postgresql://...'), or in a test @pytest.mark.zcluster(database=...). "
            "Otherwise enqueue after the commit, with an id"
        )
    return backend.outbox, executor(connection, is_async=isinstance(backend, AsyncBackend), is_logged=is_logged)


def drain() -> Steps[None]:
    """Store all jobs whose transactions have committed, unless the store takes no writes from this client."""
    with suppress(NoPermission, LimitReached):
        while (yield from drain_some()):
            pass


def may_overtake(chosen: Options, backend: BaseBackend) -> bool:
    """Return whether a plain enqueue must `drain` first, so that it follows this client's earlier jobs of its key."""
    return bool(chosen.key) and chosen.connection is None and backend.outbox is not None and backend.outbox.is_used()


def queues(directory: str) -> Steps[list[QueueInfo]]:
    """Describe the queues. If no job runner drains the outbox, drain a slice, so that its jobs show as waiting."""
    found = yield from overview.queues(directory)
    backend: BaseBackend = yield _backend
    if backend.outbox is None or any(queue.runners for queue in found):
        return found
    with suppress(NoPermission, LimitReached):
        has_new, _ = yield from backend.outbox.collect()
        if has_new:
            yield from drain_some()
            return (yield from overview.queues(directory))
    return found


def drain_some(*, only_if_new: bool = False) -> Steps[bool]:
    """Store a slice of those jobs, and return whether more may be left.

    Args:
        only_if_new: while the table is empty, leave the keys to whoever has collected them.
    """
    backend: BaseBackend = yield _backend
    has_new = has_more = False
    try:
        if backend.outbox is not None:
            has_new, has_more = yield from backend.outbox.collect()
        after = None
        while (has_new or not only_if_new) and (page := (yield from listing(OUTBOX, after, PAGE))):
            yield from _admit(page)
            after = max(page)
            if len(page) < PAGE:
                break
    except Unknown as error:  # the caller's own write is not in doubt
        raise Timeout(f"the jobs in the outbox could not be stored in time: {error}") from None
    return has_more


def _backend(kv: EitherKV, timeout: float) -> Any:
    async def awaited() -> Any:
        return kv.backend

    return awaited() if isinstance(kv.backend, AsyncBackend) else kv.backend


def _admit(page: dict[str, bytes]) -> Steps[None]:
    """Turn keys into jobs, in order. One that cannot become a job stays, and is reported."""
    try:
        while page and not (yield from _try_to_admit(page)):
            values = yield partial(_read_all, list(page))
            page = {key: value for key, value in zip(page, values, strict=True) if value is not None}
    except (StorageError, TooLarge) as error:
        items = list(page.items())
        if len(items) == 1:
            report_once(f"a job from the outbox cannot be stored, and stays in the key {items[0][0]!r}: {error}")
            return
        yield from _admit(dict(items[: len(items) // 2]))
        yield from _admit(dict(items[len(items) // 2 :]))


@lru_cache(maxsize=4096)
def report_once(problem: str) -> None:
    LOGGER.error("%s", problem)


def _try_to_admit(page: dict[str, bytes]) -> Steps[bool]:
    """Decide each `id` and `unique` text, and commit. Return False if another client was quicker."""
    entries = {key: records.OUTBOX_ENTRY.read(key, value) for key, value in page.items()}
    job_keys = [QueueKeys(entry.queue).jobs + entry.id for entry in entries.values()]
    stored = dict(zip(job_keys, (yield partial(_read_all, job_keys)), strict=True))
    writes = [Write(key, value, None) for key, value in page.items()]
    new_holders: dict[tuple[str, str], str] = {}  # by queue and `unique` text
    aliases: dict[str, str] = {}
    logs: list[tuple[int, str]] = []
    for (key, entry), job_key in zip(entries.items(), job_keys, strict=True):
        keys = QueueKeys(entry.queue)
        record = records.JOB.read(key, entry.record)
        job = NewJob(entry.id, record.created, Write(job_key, None, entry.record, others=entry.data))
        holder, job_writes = yield from holders.named_writes(job, keys, record.unique)
        holder = new_holders.get((entry.queue, record.unique), holder)
        if stored[job_key] is not None:
            holder = job.id
        if not holder:
            writes += job_writes
            stored[job_key] = entry.record
            if record.unique:
                new_holders[entry.queue, record.unique] = job.id
            continue
        value = stored.get(keys.jobs + holder) or (yield from read(keys.jobs + holder))
        if value is None:
            return False
        other = records.JOB.read(keys.jobs + holder, value)
        if error := holders.conflict(record.function, holder, other):
            failed_id = refused_id(job.id, record.function) if holder == job.id else job.id
            failed = _failed_write(entry, record, failed_id, error)
            if not stored.get(failed.key) and (yield from read(failed.key)) is None:  # a repeat is stored only once
                writes.append(failed)
                stored[failed.key] = failed.value
            logs.append((logging.ERROR, f"a job from the outbox is stored as the failed job {failed_id!r}: {error}"))
        elif holder != job.id:
            aliases[keys.alias(job.id)] = holder
        elif warning := holders.taken_warning(job, other):
            logs.append((logging.WARNING, warning))
    if not (yield partial(_commit, writes, aliases)):
        return False
    for level, text in logs:
        LOGGER.log(level, "%s", text)
    return True


def refused_id(job_id: str, function: str) -> str:
    """Return the id under which a job is stored if a job of another function has its own."""
    return f"{job_id}@conflict-{blake2b(function.encode(), digest_size=4).hexdigest()}"


def _failed_write(entry: OutboxRecord, record: JobRecord, job_id: str, error: Conflict) -> Write:
    """Return the write that stores an entry as a failed job with this id."""
    keys, raised = QueueKeys(entry.queue), describe(error)
    failed = replace(record, state="failed", ended=CLOCK.read(), final=True, unique="", replace=False, reserve=b"")
    failed = replace(failed, error=raised.error, error_type=raised.error_type)
    old, new = keys.data(entry.id, record).prefix, keys.data(job_id, record).prefix
    data = tuple((new + key.removeprefix(old), value) for key, value in entry.data)
    return Write(keys.jobs + job_id, None, records.encode(failed), others=data)


def _read_all(keys: list[str], kv: EitherKV, timeout: float) -> Any:
    pipeline = kv.pipeline()
    for key in keys:
        pipeline.get(key)
    return pipeline.execute(timeout)


def _commit(writes: list[Write], aliases: dict[str, str], kv: EitherKV, timeout: float) -> Any:
    transaction = kv.transaction()
    for write in writes:
        add_write(transaction, write)
    for key, holder in aliases.items():
        transaction.put(key, holder.encode(), ttl=ALIAS_S)
    return transaction.commit(timeout)


def read_job(keys: QueueKeys, job_id: str) -> Steps[tuple[str, bytes | None]]:
    """Return the id and the value of a job, or of the one that held its `unique` text when it was admitted."""
    value = yield from read(keys.jobs + job_id)
    if value is None and (holder := (yield from read(keys.alias(job_id)))):
        job_id = holder.decode()
        value = yield from read(keys.jobs + job_id)
    return job_id, value
