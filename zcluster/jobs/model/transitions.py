"""The ways in which a job's record changes. Pure: each function returns a `Write` for its caller to commit.

                 claim               Returned
    waiting  ----------->  running  ---------->  done
     |  ^ ^                 |  |  |
     |  | '-----------------'  |  '----------->  failed  ---.     no retries or attempts left
     |  |  Raised, Lost,       |                   |        |
     |  |  Suspended,          '--- cancel --.   cancel     |
     |  |  NotStarted, Declined              v     v        |
     '--|------------ cancel ------------>  cancelled       |
        '------------ retry --------------------'-----------'

A write applies only if the record still has the value from which it was derived.

A claim whose task waits long for a worker is *parked*: the job is `waiting` again, and its task keeps its place in the
router's line. A task that begins that late must `confirm` its claim first, so it cannot begin a job that was cancelled.

A job with compensations does not become failed or cancelled at once. It is *undoing* first: it waits and runs like any
other job, but its runs call the compensations, until one of them returns.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from zcluster.base.backoff import backoff
from zcluster.base.types import SECOND
from zcluster.jobs.model.records import (
    ATTEMPTS_KEPT,
    ENDED,
    FORMAT,
    INLINE_BYTES_MAX,
    OLD_HISTORY,
    RESERVE,
    UNDO_SIGNAL,
    AttemptRecord,
    JobRecord,
    QueueKeys,
    Routing,
    Undoing,
    Wait,
    child_signal,
    encode,
    hook_id,
    is_just_restarted,
    reference,
    retried_step,
    step_backoff,
)
from zcluster.jobs.model.schedule import NEVER

BACKOFF_MAX: Final = 86_400 * SECOND
"""The back-off stops doubling here, unless the function has a `backoff_max`."""
UNDO_BACKOFF: Final = SECOND
UNDO_BACKOFF_MAX: Final = 600 * SECOND
SUSPECT_INTERRUPTIONS: Final = 2
"""A job that has lost this many job runners in a row may be the cause. Such jobs run one at a time."""
FRESH_CLAIM: Final = SECOND // 2
"""A run whose claim is older than this confirms it before it begins. A younger claim is never parked."""
HOOK_PRIORITY: Final = 2**31 - 1
WORKER_DIED: Final = "zcluster.errors.WorkerDied"
_CLAIM_BYTES: Final = 28
_SLACK_BYTES: Final = 12
"""A first claim adds about _CLAIM_BYTES to a record. A record that shrinks by up to _SLACK_BYTES is not padded."""


# -- the outcomes of a run --------------------------------------------------------------------------------------------
class Returned(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """The function has returned. `has_data`: the run has written data keys."""

    result: bytes
    has_data: bool = False


class Raised(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The function has raised an exception, or was stopped by a limit. `final`: a retry cannot help.

    `logged`: the job's process has logged it. `is_stepless`: the job has a `routing`, and is known to have no steps.
    `is_unfit`: as in a JobRecord.
    """

    error: str
    error_type: str
    traceback: str = ""
    final: bool = False
    logged: bool = False
    is_stepless: bool = False
    is_unfit: bool = False


class Suspended(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The workflow waits. Without a `wait`, it only has to begin again from the top, and not before `held_until`."""

    wait: Wait | None
    held_until: int = 0


class NotStarted(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The function was not called. No job of this function should be claimed before `pause_until`."""

    pause_until: int = 0
    reason: str = ""


class Lost(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The run's process has ended. `charged` is false if it was stopped on purpose."""

    reason: str
    charged: bool


class Deferred(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The function has raised `Retry`. `after` is in nanoseconds."""

    after: int
    reason: str


class Restarted(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The function has called `Run.restart`. The fields are those of the job's next record."""

    arguments: bytes
    parameters: str


class Declined(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The job does not fit this host's code; see `versions`. `has_begun`: its function has come to a step or a wait."""

    reason: str
    has_begun: bool = False


Outcome = Returned | Raised | Suspended | NotStarted | Lost | Deferred | Restarted | Declined


class Policy(NamedTuple):
    """The rules for the jobs of one function, as deployed. See `definition.JobSpec`."""

    keep: int
    retries: int = 0
    backoff: int = 0
    rerun: bool = True
    concurrency: int = 0
    start_interval: int = 0
    keep_failed: int | None = None
    backoff_max: int | None = None
    jitter: float = 0.0
    overlap: int = 1
    expires: int = 0
    hide_arguments: bool = False


Keys = tuple[tuple[str, bytes | None], ...]
NO_KEYS: Final[Keys] = ()


class Stored(Protocol):
    """A job as it was read from the store."""

    @property
    def id(self) -> str: ...
    @property
    def value(self) -> bytes: ...
    @property
    def record(self) -> JobRecord: ...


class Version(NamedTuple):
    """The plainest kind of `Stored`."""

    id: str
    value: bytes
    record: JobRecord


class Write(msgspec.Struct, frozen=True, gc=False):
    """A compare-and-swap of one key, and the changes that go with it. None stands for an absent key.

    Attributes:
        record: `value` decoded, if the key is a job's.
        others: further keys to put or delete.
        delete_prefix: if not empty, all keys with this prefix are deleted.
        is_check: the key is only compared.
        absent: if not empty, a key that must not exist.
    """

    key: str
    expected: bytes | None
    value: bytes | None
    record: JobRecord | None = None
    others: Keys = ()
    delete_prefix: str = ""
    is_check: bool = False
    absent: str = ""


class Operations(Protocol):
    """The part of a store transaction that `add_write` uses."""

    def compare(self, key: str, value: bytes | None) -> object: ...
    def put(self, key: str, value: bytes) -> object: ...
    def delete(self, key: str) -> object: ...
    def delete_prefix(self, prefix: str) -> object: ...


def add_write(transaction: Operations, write: Write) -> None:
    """Add a write to a transaction. The compared key changes last, so its watchers have seen the others by then."""
    transaction.compare(write.key, write.expected)
    if write.is_check:
        return
    if write.absent:
        transaction.compare(write.absent, None)
    if write.delete_prefix:
        transaction.delete_prefix(write.delete_prefix)
    for key, value in (*write.others, (write.key, write.value)):
        if value is None:
            transaction.delete(key)
        else:
            transaction.put(key, value)


# -- transitions ------------------------------------------------------------------------------------------------------
def new_job(keys: QueueKeys, job_id: str, record: JobRecord) -> Keys:
    """Return the keys of a job that a job runner makes. Large arguments move to their data key."""
    record = replace(record, reserve=RESERVE)
    data = NO_KEYS
    if len(record.arguments) > INLINE_BYTES_MAX:
        data = ((keys.data(job_id, record).arguments, record.arguments),)
        record = replace(record, arguments=b"", has_data=True)
    return (*data, (keys.jobs + job_id, encode(record)))


def unpaused(keys: QueueKeys) -> Write:
    """Return the condition of every transaction that lets a job begin."""
    return Write(keys.paused, None, None, is_check=True)


def claim(
    keys: QueueKeys, job: Stored, runner: str, policy: Policy, expired: bool, now: int, routing: Routing | None = None
) -> Write:
    """Give a waiting job to a job runner. `expired`: the time for which the workflow waited has come."""
    old = job.record
    wait = old.wait
    if wait is not None and wait.pending:
        wait = replace(wait, pending=False, expired=expired)
    if old.routing is not None and old.routing.declined_by and not old.error_type:
        old = replace(old, error="")  # the reason for which it was declined
    running = replace(
        old,
        state="running",
        serial=old.serial + 1,
        runner=runner,
        keep=policy.keep,
        keep_failed=policy.keep_failed,
        hidden=old.hidden or policy.hide_arguments,
        attempt=old.attempt + (not old.resumes),
        resumes=False,
        due=0 if old.started else min(old.due, now),  # `expires` counts from it, also if this claim is undone
        wait=wait,
        first_started=old.first_started or now,
        started=now,
        reserve=old.reserve[_CLAIM_BYTES:],
        routing=routing,
    )
    return _write(keys, job, running)


def park(keys: QueueKeys, job: Stored) -> Write:
    """Show a job as waiting while the task of its claim has not begun."""
    return _write(keys, job, replace(_put_back(job.record, ""), serial=job.record.serial + 1, parked=True))


def confirm(keys: QueueKeys, job: Stored, claimed: JobRecord, now: int) -> Write | None:
    """Renew a claim whose run begins now. Return None unless the job is still that claim, parked or not."""
    old = job.record
    if (old.created, old.runner, old.serial) != (claimed.created, claimed.runner, claimed.serial + old.parked):
        return None
    waiting = old if old.parked else _put_back(old, "")
    return _write(keys, job, replace(_unparked(waiting, now), serial=old.serial + 1))


def _unparked(record: JobRecord, now: int) -> JobRecord:
    """Return the record of a waiting job as running again, under the claim that it already has."""
    attempt = record.attempt
    if not record.resumes:
        attempt += 1
    return replace(
        record,
        state="running",
        parked=False,
        attempt=attempt,
        resumes=False,
        first_started=record.first_started or now,
        started=now,
        reserve=record.reserve[_CLAIM_BYTES:],
    )


def settle(
    keys: QueueKeys, job: Stored, outcome: Outcome, policy: Policy, attempts_max: int, now: int, duration: int = 0
) -> Write:
    """Store the outcome of a run that took `duration`. A job that was cancelled meanwhile only loses its job runner."""
    old = job.record
    if old.parked and not isinstance(outcome, NotStarted) and (not isinstance(outcome, Lost) or outcome.charged):
        old = _unparked(old, now - duration)  # the run had just ended when it was taken for one that had not begun
        job = Version(job.id, job.value, old)
    if old.parked and isinstance(outcome, NotStarted) and outcome.reason:
        old = _with_reason(old, outcome.reason)
    if old.state != "running":
        return _write(keys, job, _released(old))
    if old.undoing is not None and isinstance(outcome, Returned | Raised | Lost | Deferred):
        return _settle_undoing(keys, job, outcome, now)
    if isinstance(outcome, Returned):
        return _complete(keys, job, outcome, now, duration)
    if isinstance(outcome, Restarted):
        return _restart(keys, job, outcome, duration)
    if isinstance(outcome, Raised | Lost):
        duration = duration or max(0, now - old.started)
    new = _released(old, duration)
    data = keys.data(job.id, old)
    others: list[tuple[str, bytes | None]] = []
    match outcome:
        case Raised():
            new = _after_exception(new, outcome, policy, now)
            others.append((data.traceback, outcome.traceback.encode() or None))
            others.append(_attempt(keys, job, outcome.error, outcome.error_type, now))
        case Deferred(after, reason):
            new = replace(new, state="waiting", due=now + after, deferrals=old.deferrals + 1, deaths=0, interruptions=0)
            others.append(_attempt(keys, job, reason, "", now))
        case Suspended(wait, held_until):
            due = held_until if wait is None else wait.until
            new = replace(new, state="waiting", resumes=True, due=due, wait=wait or old.wait, deaths=0, interruptions=0)
        case NotStarted(_, reason):
            new = _put_back(new, reason)
        case Declined():
            new = _after_decline(new, outcome, old.runner)
        case Lost(reason):
            new = _after_loss(new, outcome, policy, attempts_max, now)
            others.append(_attempt(keys, job, reason, "", now))
            if new.state == "failed":
                others.append((data.traceback, None))
    is_same_wait = old.wait is not None and new.due == old.wait.until  # it was woken, and waits on
    if new.due != old.due and not is_same_wait:
        new = replace(new, due_set=now if new.due else 0)
    if not policy.rerun and isinstance(outcome, Raised | Suspended | Deferred | Declined):
        others.append((data.begun, None))
    return _write(keys, job, new, others)


def _complete(keys: QueueKeys, job: Stored, returned: Returned, now: int, duration: int) -> Write:
    """Mark a job as done. A large result goes to a data key instead of the record."""
    old = job.record
    is_large = len(returned.result) > INLINE_BYTES_MAX
    done = replace(
        old,
        state="done",
        serial=old.serial + 1,
        runner="",
        due=0,
        ended=now,
        wait=None,
        result=b"" if is_large else returned.result,
        error="",
        error_type="",
        has_data=old.has_data or returned.has_data or is_large,
        duration=duration,
        reserve=b"",
    )
    if is_large:
        return _write(keys, job, done, [(keys.data(job.id, old).result, returned.result)])
    return _write(keys, job, done)


def _restart(keys: QueueKeys, job: Stored, restarted: Restarted, duration: int) -> Write:
    """Let a job begin again with new arguments and all its retries. It keeps its place in the order."""
    is_large = len(restarted.arguments) > INLINE_BYTES_MAX
    new, others = _next_generation(keys, job.id, _released(job.record, duration))
    new = replace(
        new,
        state="waiting",
        arguments=b"" if is_large else restarted.arguments,
        parameters=restarted.parameters,
        texts=b"",
        resumes=True,
        failures=0,
        deaths=0,
        interruptions=0,
        error="",
        error_type="",
    )
    data = keys.data(job.id, new)
    return _write(
        keys, job, new, [*others, (data.begun, None), (data.arguments, restarted.arguments if is_large else None)]
    )


def _next_generation(keys: QueueKeys, job_id: str, record: JobRecord) -> tuple[JobRecord, Keys]:
    """Return a record whose history and compensations no longer count, and the keys that go with it."""
    new = replace(record, generation=record.generation + 1, wait=None, due=0, due_set=0, is_undone=False, routing=None)
    return new, ((keys.data(job_id, record).history, OLD_HISTORY), (undo_signal(keys, job_id, record), None))


def _released(record: JobRecord, duration: int = 0) -> JobRecord:
    """Return the next version of a record, which no job runner holds. Its state stays."""
    serial = record.serial + 1
    return replace(record, serial=serial, runner="", parked=False, has_data=True, duration=duration, reserve=b"")


def _attempt(keys: QueueKeys, job: Stored, error: str, error_type: str, now: int) -> tuple[str, bytes]:
    """Return the key and value that describe the attempt which is ending."""
    record = job.record
    key = f"{keys.data(job.id, record).attempts}{record.attempt % ATTEMPTS_KEPT}"
    return key, encode(AttemptRecord(FORMAT, record.attempt, record.started, now, error, error_type))


def is_final(record: JobRecord, raised: Raised, retries: int) -> bool:
    """Return whether this outcome of the run with this claim makes the job fail for good."""
    return record.undoing is None and (raised.final or record.failures >= retries)


def _after_exception(record: JobRecord, raised: Raised, policy: Policy, now: int) -> JobRecord:
    """Count a failure. The job then fails for good, or waits for a retry after its back-off."""
    is_last = is_final(record, raised, policy.retries)
    record = replace(
        record,
        failures=record.failures + 1,
        deaths=0,
        interruptions=0,
        error=raised.error,
        error_type=raised.error_type,
    )
    if raised.is_stepless and record.routing is not None:
        record = replace(record, routing=replace(record.routing, version=""))
    if is_last:
        return replace(record, state="failed", ended=now, final=raised.final, is_unfit=raised.is_unfit)
    pause = retry_pause(policy, record.failures, b"%d %d" % (record.created, record.serial))
    return replace(record, state="waiting", due=now + pause if pause else 0)


class Backoff(Protocol):
    """The options of a function or a step that set the pause before a retry."""

    @property
    def backoff(self) -> int: ...
    @property
    def backoff_max(self) -> int | None: ...
    @property
    def jitter(self) -> float: ...


def retry_pause(options: Backoff, failures: int, seed: bytes) -> int:
    """Return the nanoseconds to wait after this many failures. A hash of `seed` stands in for a random number."""
    longest = options.backoff_max
    if longest is None:
        longest = max(options.backoff, BACKOFF_MAX)
    pause = backoff(options.backoff, failures - 1, longest)
    if options.jitter:
        chance = int.from_bytes(blake2b(seed, digest_size=4).digest()) / 2**32
        pause -= int(pause * options.jitter * chance)
    return pause


def _with_reason(record: JobRecord, reason: str) -> JobRecord:
    """Store why a run could not begin, as an error without a type."""
    if record.undoing is not None:
        return replace(record, undoing=replace(record.undoing, error=reason))
    return replace(record, error=reason, error_type="")


def _put_back(record: JobRecord, reason: str) -> JobRecord:
    """Undo a claim."""
    if reason:
        record = _with_reason(record, reason)
    if record.started == record.first_started:
        return replace(record, state="waiting", attempt=record.attempt - 1, first_started=0, started=0)
    return replace(record, state="waiting", resumes=True, due=0)


def _after_decline(record: JobRecord, declined: Declined, runner: str) -> JobRecord:
    """Let a job wait for another host, with its attempt and its place in the order."""
    declined_by = () if record.routing is None else record.routing.declined_by
    record = replace(record, routing=Routing(declined_by=(*declined_by, runner)))
    reason = f"a host with other code must run it: {declined.reason}"
    if declined.has_begun:
        return replace(_with_reason(record, reason), state="waiting", resumes=True, due=0)
    return _put_back(record, reason)


def _after_loss(record: JobRecord, lost: Lost, policy: Policy, attempts_max: int, now: int) -> JobRecord:
    """Return the record after the run's process has ended. The job waits again, unless it may not be repeated."""
    record = replace(record, deaths=record.deaths + lost.charged)
    if record.deaths >= attempts_max:
        return _died(record, f"{lost.reason}. That happened in {record.deaths} attempts, so it is not run again", now)
    if lost.charged and not policy.rerun:
        return _died(record, f"{lost.reason}. The job has rerun=False, so it is not run again", now)
    return replace(record, state="waiting", due=0)


def _died(record: JobRecord, reason: str, now: int) -> JobRecord:
    """Return the record as failed for good, with a WorkerDied error that gives this reason."""
    return replace(record, state="failed", ended=now, error=f"WorkerDied: {reason}", error_type=WORKER_DIED)


def reclaim(keys: QueueKeys, job: Stored, now: int) -> Write:
    """Take a job back from a job runner that has vanished."""
    new = _released(job.record)
    if new.state != "running":
        return _write(keys, job, new)
    new = replace(new, state="waiting", due=0, interruptions=new.interruptions + 1)
    if new.undoing is not None:
        return _write(keys, job, replace(new, resumes=True))
    return _write(keys, job, new, [_attempt(keys, job, "its job runner vanished", "", now)])


def give_up(keys: QueueKeys, job: Stored, policy: Policy, now: int) -> Write:
    """Fail a waiting job that has lost too many job runners.

    This is left to a job runner that has the job's function, since no other knows its failure hooks.
    """
    old = job.record
    reason = f"its job runner vanished in {old.interruptions} attempts in a row, so it is not run again"
    if old.undoing is not None:
        return _settle_undoing(keys, job, Lost("its job runner has vanished several times", charged=True), now)
    new = replace(_died(_released(old), reason, now), keep_failed=policy.keep_failed)
    return _write(keys, job, new, [(keys.data(job.id, old).traceback, None)])


def cancel(keys: QueueKeys, job: Stored, now: int, reason: str = "") -> Write:
    """Cancel a job that is waiting, running or failed. See also `with_compensations`."""
    old = job.record
    new = replace(old, state="cancelled", serial=old.serial + 1, ended=now, parked=False, has_data=True, reserve=b"")
    if reason:
        new = replace(new, error=reason, error_type="")
    if old.undoing is not None:
        new = replace(new, undoing=None, is_undone=True)
    return _write(keys, job, new)


def undo_signal(keys: QueueKeys, job_id: str, record: JobRecord) -> str:
    """Return the key that exists once a job has registered a compensation."""
    return keys.signal(reference(job_id, record.created), UNDO_SIGNAL)


def may_need_undoing(record: JobRecord) -> bool:
    """Return whether a job has begun, and has not been through its compensations if it has any."""
    return record.is_unfit if record.ended else bool(record.attempt)


def with_compensations(keys: QueueKeys, job: Stored, write: Write, has_any: bool) -> Write:
    """If a write makes a job fail or cancels it, let the job run its compensations first.

    Args:
        has_any: its `undo_signal` exists, as far as the caller knows. If not, the write depends on that.
    """
    old, ended = job.record, write.record
    if ended is None or ended.state not in ("failed", "cancelled") or not may_need_undoing(old):
        return write
    if not has_any:
        return replace(write, absent=undo_signal(keys, job.id, old))
    if ended.state == "failed" and ended.is_unfit:
        kept = replace(ended, keep_failed=None)  # its deletion would lose them
        return replace(write, value=encode(kept), record=kept)
    new = replace(
        ended,
        state="waiting",
        undoing=Undoing("failed") if ended.state == "failed" else Undoing("cancelled", inherits=is_just_restarted(old)),
        unique="" if old.ended else old.unique,  # another job may hold it by now
        is_unfit=False,
        is_undone=False,
        resumes=True,
        wait=None,
        due=0,
        due_set=0,
        first_started=ended.first_started or ended.ended,  # a job that has begun neither expires nor is replaced
        started=ended.started or ended.ended,
        ended=0,
        deaths=0,
        interruptions=0,
    )
    at_end = _keys_at_end(keys, old, ended)
    others = [pair for pair in write.others if pair not in at_end]
    if old.ended and old.parent is not None:
        others.append((_parent_signal(old), None))
    return _write(keys, job, new, others)


def _settle_undoing(keys: QueueKeys, job: Stored, outcome: Returned | Raised | Lost | Deferred, now: int) -> Write:
    """End a job whose compensations have run, or let it try the remaining ones again. It never gives up on them."""
    new, undoing = _released(job.record), job.record.undoing
    assert undoing is not None
    if isinstance(outcome, Returned):
        return _write(keys, job, replace(new, state=undoing.state, ended=now, wait=None, undoing=None, is_undone=True))
    new = replace(new, state="waiting", resumes=True, due=0, deaths=0, interruptions=0)
    if isinstance(outcome, Lost) and not outcome.charged:
        return _write(keys, job, new)
    pause = backoff(UNDO_BACKOFF, undoing.failures, UNDO_BACKOFF_MAX)
    if isinstance(outcome, Deferred):
        pause = outcome.after
    error = outcome.error.removeprefix("CompensationFailed: ") if isinstance(outcome, Raised) else outcome.reason
    undoing = replace(undoing, failures=undoing.failures + 1, error=error)
    return _write(keys, job, replace(new, undoing=undoing, wait=None, due=now + pause, due_set=now))


def give_up_compensations(keys: QueueKeys, job: Stored) -> Write:
    """Let a job that has failed end without its remaining compensations. Only a job runner knows its failure hooks."""
    old = job.record
    new = replace(old, state="waiting", serial=old.serial + 1, parked=False, resumes=True, wait=None, due=0, due_set=0)
    return _write(keys, job, replace(new, undoing=Undoing("failed", is_given_up=True)))


def begin_by(record: JobRecord, expires: int) -> int:
    """Return the time at which a waiting job expires. `expires` is its function's."""
    limit = record.expires or expires
    if not limit or record.started:
        return NEVER
    return max(record.queued, record.due) + limit


def expire(keys: QueueKeys, job: Stored, expires: int, now: int) -> Write:
    """Cancel a job that has not begun in time. `expires` is its function's limit."""
    return cancel(keys, job, now, f"it expired: not begun within {(job.record.expires or expires) / SECOND:.9g} s")


def with_hooks(keys: QueueKeys, job_id: str, write: Write, hooks: Sequence[str], now: int) -> Write:
    """If a write makes a job fail, add a job for each of these job functions, with a copy of the failure."""
    failed = write.record
    if failed is None or failed.state != "failed" or failed.function in hooks:
        return write
    traceback = dict(write.others).get(keys.data(job_id, failed).traceback) or b""
    arguments = encode(((keys.queue, job_id, write.value, traceback), {}))
    others = write.others
    for number, hook in enumerate(hooks):
        record = JobRecord(FORMAT, hook, now, now, arguments, 0, HOOK_PRIORITY, hidden=True, adoptable=failed.adoptable)
        others += new_job(keys, hook_id(job_id, failed, number), record)
    return replace(write, others=others)


def without_attempt(keys: QueueKeys, job: Stored, write: Write) -> Write:
    """Leave the description of the attempt out of a write, for a store that has no room for it."""
    attempts = keys.data(job.id, job.record).attempts
    return replace(write, others=tuple(pair for pair in write.others if not pair[0].startswith(attempts)))


def retry(keys: QueueKeys, job: Stored, now: int) -> Write:
    """Put a failed or cancelled job at the end of the queue, with all its retries. Its steps stay, unless undone."""
    old = _without_step_backoffs(job.record)
    new = replace(
        old,
        state="waiting",
        serial=old.serial + 1,
        queued=now,
        replace=False,
        unique="",  # another job may hold it by now
        due=old.due if old.wait is not None and old.wait.pending else 0,  # a sleep goes on; a delay does not
        resumes=False,
        failures=0,
        deaths=0,
        interruptions=0,
        first_started=0,
        started=0,
        ended=0,
        final=False,
        is_unfit=False,
        error=old.error if old.error_type else "",
        routing=None,
        reserve=b"",
    )
    others: list[tuple[str, bytes | None]] = [(keys.data(job.id, old).begun, None)]
    if old.parent is not None:
        others.append((_parent_signal(old), None))
    if old.is_undone:
        new, further = _next_generation(keys, job.id, new)
        new = replace(new, undone_before=new.generation)
        others += further
    return _write(keys, job, new, others)


def end_backoff(keys: QueueKeys, job: Stored) -> Write:
    """Let a job that awaits a retry start at once. It gains no retries."""
    old = _without_step_backoffs(job.record)
    return _write(keys, job, replace(old, serial=old.serial + 1, due=0, due_set=0))


def _without_step_backoffs(record: JobRecord) -> JobRecord:
    """End the back-offs of a job's steps. Its next run takes up its other waits again."""
    wait = record.wait
    if wait is None or step_backoff(record) is None:
        return record
    expired = retried_step(wait.step) is not None and not wait.deadline  # a stored wait of 0.7.0 has only this field
    return replace(record, wait=replace(wait, pending=False, expired=expired, ends_backoffs=True))


def delete(keys: QueueKeys, job: Stored) -> Write:
    """Delete a job with its data."""
    prefix = keys.data(job.id, job.record).prefix if job.record.has_data else ""
    return Write(keys.jobs + job.id, job.value, None, delete_prefix=prefix)


def _parent_signal(record: JobRecord) -> str:
    """Return the key whose existence tells a child's parent that the child has ended."""
    parent = record.parent
    assert parent is not None
    name = child_signal(parent.step, parent.generation)
    return QueueKeys(parent.queue).signal(reference(parent.id, parent.created), name)


def _keys_at_end(keys: QueueKeys, old: JobRecord, ended: JobRecord) -> Keys:
    """Return the changes with which a job that has ended signals its parent, and frees its `unique` text."""
    changes = NO_KEYS
    if ended.parent is not None:
        changes += ((_parent_signal(ended), b""),)
    if ended.unique and not old.ended:
        changes += ((keys.uniques + ended.unique, None),)
    return changes


def _write(
    keys: QueueKeys, job: Stored, record: JobRecord, others: list[tuple[str, bytes | None]] | None = None
) -> Write:
    """Return the write that stores a new version of a job's record.

    The record of a job that has not ended is padded to keep its size, so that a full store still accepts it.
    """
    value = encode(record)
    if record.state not in ENDED:
        spare = len(job.value) - len(value)
        if spare > _SLACK_BYTES or (spare < 0 and record.reserve):
            size_bytes = min(len(record.reserve) + spare, 255)  # a longer field has a longer header
            record = replace(record, reserve=bytes(max(0, size_bytes)))
            value = encode(record)
    elif record.parent is not None or record.unique:
        others = [*(others or ()), *_keys_at_end(keys, job.record, record)]
    return Write(keys.jobs + job.id, job.value, value, record, tuple(others) if others else ())
