"""`Run`, the handle that a job has on itself: its progress, and the steps of a workflow.

A workflow is replayed, not frozen. A step that has to wait raises `Suspend`, which ends the run, and the next run
begins from the top. For that run to take the same path, everything that the workflow has seen is stored:

    a result, a signal, a timeout      for the life of the job
    the failure of a step or a child   until the attempt itself fails; a retry tries the step again
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, TypeVar, overload

import msgspec

from zcluster.base.types import SECOND
from zcluster.databases.watching import watch_writes
from zcluster.errors import (
    Conflict,
    InvalidInput,
    LimitReached,
    NoQuorum,
    Timeout,
    TooLarge,
    Unknown,
    UnknownJob,
    WrongType,
)
from zcluster.jobs import options, records
from zcluster.jobs.info import failure, job_info
from zcluster.jobs.journal import LOGGER, UNAVAILABLE, Journal, Replaced, Suspend, step_write
from zcluster.jobs.records import Parent, QueueKeys, Wait
from zcluster.jobs.request import NO_OPTIONS, template_of
from zcluster.jobs.retries import Retry
from zcluster.jobs.transitions import Write, add_write
from zcluster.jobs.uncommitted import UncommittedSteps
from zcluster.jobs.values import NONE, PLAIN, Signature, decode_plain, signature_of

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from zcluster.api import Client
    from zcluster.client.kv.transaction import Transaction
    from zcluster.databases.writes import Block

P = ParamSpec("P")
T = TypeVar("T")

TRANSACTION_TIMEOUT_S: Final = 86_400.0
FULL_STORE_PAUSE_S: Final = 1.0
PROGRESS_TIMEOUT_S: Final = 1.0
PROGRESS_PAUSE_S: Final = 10.0

current: Final[ContextVar[Run]] = ContextVar("zcluster.jobs.current")


class _Over:
    """The result of a sleep, which an `async def` may await."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


def _remaining(what: str, value: options.Duration | datetime) -> int:
    """Return the nanoseconds of a wait. A time in the past is over: `date - now` has become negative on waking."""
    if isinstance(value, datetime):
        return max(0, options.checked_time(what, value) - time.time_ns())
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return 0 if isinstance(seconds, int | float) and seconds < 0 else options.checked_duration(what, value)


class Run:
    """One run of a job, from `zcluster.current_job()`. The name of a step may be used once in a run.

    Attributes:
        id, queue, function: those of the job.
        attempt: 1 for the first attempt. Waking from a sleep or a wait is not a new attempt.
    """

    _progress_at = 0.0

    def __init__(self, journal: Journal) -> None:
        self.id = journal.id
        self.queue = journal.keys.queue
        self.function = journal.record.function
        self.attempt = journal.record.attempt
        self._journal = journal
        self._uncommitted = UncommittedSteps(journal)
        self._used: set[str] = set()
        self._calls: dict[str, int] = {}  # name -> the calls of that step, or of that child's `result`, so far

    @property
    def enqueued_at(self) -> float:
        """The time at which the job was enqueued, in seconds since the epoch."""
        return self._journal.record.created / SECOND

    @property
    def metadata(self) -> dict[str, Any]:
        """The dictionary that was given to `options(metadata=...)`."""
        stored = self._journal.record.metadata
        return dict(decode_plain(stored)) if stored else {}

    @property
    def client(self) -> Client:
        """A client of the store that holds the job. The jobs of one process share it."""
        return self._journal.connect()

    def __repr__(self) -> str:
        return f"<zcluster run of job {self.id!r}, attempt {self.attempt}>"

    def progress(self, value: object) -> None:
        """Store any plain value, such as 0.4 or {"rows": 1200}, as the job's `info().progress`.

        Each call is one write. Reports are dropped while the store is unavailable or full.

        Raises: WrongType, TooLarge.
        """
        journal = self._journal
        data = journal.check_size(PLAIN.encode(value, "the progress"), "the progress has")
        if time.monotonic() < self._progress_at:
            return
        transaction = journal.transaction()
        transaction.put(journal.data.progress, data)
        try:
            if not transaction.commit(PROGRESS_TIMEOUT_S):
                journal.end(Replaced())
        except (Timeout, Unknown):
            pass  # a slow store may still apply it, and has held this run up for long enough
        except UNAVAILABLE:
            self._progress_at = time.monotonic() + PROGRESS_PAUSE_S

    # -- steps --------------------------------------------------------------------------------------------------------
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and store its result. Later runs of the job get that result without the call.

        A step that is cut short runs again. One that raises runs again when the job is retried. For an `async def`,
        await the step. A step that writes in an SQL transaction around it is stored when that transaction commits.

        Raises: the function's exception; WrongType or TooLarge, if its result cannot be stored.
        """
        self._check_step(name, function)
        stored, signature = self._begin(name, "step"), signature_of(function)
        result: Any
        if inspect.iscoroutinefunction(function):
            result = self._await_step(name, stored, signature, partial(function, *args, **kwargs))
        else:
            with self._attempting(name), watch_writes() as block:
                result = function(*args, **kwargs) if stored is None else signature.decode_result(stored)
            if stored is None:
                self._store_result(name, signature, result, block)
        typed: T = result
        return typed

    def _check_step(self, name: str, function: object) -> None:
        if not callable(function):
            raise WrongType(f"a step takes a function and its arguments, as in step({name!r}, f, x), not its result")

    async def _await_step(self, name: str, stored: bytes | None, signature: Signature, call: Callable[[], Any]) -> Any:
        import asyncio

        with self._attempting(name), watch_writes() as block:
            result = await call() if stored is None else signature.decode_result(stored)
        if stored is None:
            await asyncio.to_thread(self._store_result, name, signature, result, block)
        return result

    def _encode_result(self, name: str, signature: Signature, result: object) -> bytes:
        what = f"the result of step {name!r}"
        if inspect.iscoroutine(result):
            result.close()
            raise WrongType(f"{what} is a coroutine; pass the `async def` itself to the step, and await the step")
        return signature.result.encode(result, what)

    def _store_result(self, name: str, signature: Signature, result: object, block: Block) -> None:
        try:
            value = self._encode_result(name, signature, result)
            self._journal.check_size(value, f"the result of step {name!r} has")
        except (WrongType, TooLarge) as error:
            self._journal.final_error = error
            raise
        self._uncommitted.store(name, value, block)

    def sleep(self, name: str, seconds: options.Duration | datetime) -> Awaitable[None]:
        """Go on after this time, or at this datetime. Until then the job is `waiting`, and occupies no worker.

        A time in the past is over at once. An `async def` may await the call.
        """
        duration = _remaining("the time of a sleep", seconds)
        if self._begin(name, "sleep") is None:
            self._wait(Wait(name), duration)
            self._store(name, "sleep", NONE)
        return _Over()

    def receive(self, name: str, timeout: options.Duration | datetime | None = None) -> Any:
        """Return the value of `job.send(name, value)`, or None after `timeout`. Waits as `sleep` does.

        The value may have been sent at any earlier time.
        """
        duration = None if timeout is None else _remaining("timeout", timeout)
        value, key = self._begin(name, "receive"), self._journal.data.messages + name
        while value is None:
            sent = self._journal.get(key)
            if sent is None:
                self._wait(Wait(name, records.sent_signal(name)), duration)
            if self._store(name, "receive", sent or NONE, Write(key, sent, None)):
                value = sent or NONE
        return decode_plain(value)

    @overload
    def enqueue(
        self, name: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Child[T]: ...
    @overload
    def enqueue(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Child[T]: ...
    def enqueue(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Child[Any]:
        """Enqueue a child job, once in the life of this job. The child is kept as long as this job.

        Raises: WrongType, TooLarge.
        """
        template = template_of(function, NO_OPTIONS, self._journal.value_bytes_max)
        stored = self._begin(name, "enqueue")
        if stored is None:
            child = template.make(args, kwargs, Parent(self.queue, self.id, self._journal.record.created, name))
            stored = records.encode((template.queue, child.id))
            self._store(name, "enqueue", stored, child.write)
        queue, child_id = decode_plain(stored)
        return Child(queue, child_id, partial(self._child_result, name, queue, child_id, template.signature))

    @contextmanager
    def transaction(self, name: str) -> Iterator[Transaction]:
        """Yield a store transaction that is committed when the block ends, and applied once in the job's life.

        The block itself runs in every run of the job, but its operations have results only in the run that commits it.

        Raises: Conflict, if a comparison fails; the error of an operation. Nothing is applied in either case.
        """
        journal = self._journal
        stored, transaction = self._begin(name, "transaction"), journal.transaction()
        add_write(transaction, step_write(journal.data.steps + name, "transaction", NONE))
        try:
            yield transaction
            if len(transaction.otherwise):
                raise InvalidInput("the transaction of a job has no `otherwise`; catch Conflict instead")
        except Exception:
            self._used.discard(name)
            raise
        with self._attempting(name):
            if stored is None:
                self._commit_transaction(name, transaction)

    def _commit_transaction(self, name: str, transaction: Transaction) -> None:
        journal = self._journal
        try:
            if transaction.commit(TRANSACTION_TIMEOUT_S):
                return
        except (Timeout, NoQuorum, Unknown):
            journal.end(Suspend())  # the next claim fences this transaction, and that run finds out its fate
        except LimitReached as error:  # a transaction can be sent only once, so the next run builds it again
            LOGGER.warning("a job is waiting for the store: %s", error)
            time.sleep(FULL_STORE_PAUSE_S)
            journal.end(Suspend())
        journal.check_claim()
        if journal.get(journal.data.steps + name) is None:
            raise Conflict(f"a comparison of the transaction {name!r} has failed, so nothing was changed")

    # -- children -----------------------------------------------------------------------------------------------------
    def _child_result(self, name: str, queue: str, child_id: str, signature: Signature, timeout: int | None) -> Any:
        journal = self._journal
        journal.check_going()
        call = self._count_call(name)
        timed_out, done = f"timeout {call} {name}", f"result {name}"
        if timed_out not in journal.outcomes:
            self._repeat_failure(name, call)
            if done in journal.outcomes:
                return signature.decode_result(journal.outcomes[done].value)
            result = self._read_child(name, call, queue, child_id)
            if result is not None:
                self._store_outcome(done, "result", result)
                return signature.decode_result(result)
            self._wait(Wait(name, records.child_signal(name), call=call), timeout)
            self._store_outcome(timed_out, "timeout", NONE)
        raise Timeout(f"the child {name!r} has not ended in time; it goes on as job {child_id!r}")

    def _read_child(self, name: str, call: int, queue: str, child_id: str) -> bytes | None:
        """Return the result of a child, or None if it has not ended. Raises: JobFailed, UnknownJob."""
        keys, get = QueueKeys(queue), self._journal.get
        value = get(keys.jobs + child_id)
        if value is None:
            raise UnknownJob(f"the child {name!r}, job {child_id!r}, was deleted from the store")
        child = records.JOB.read(keys.jobs + child_id, value)
        data = keys.data(child_id, child)
        if child.state == "done":
            return child.result or get(data.result)
        if not child.ended:
            return None
        traceback = (get(data.traceback) or b"").decode(errors="replace")
        error = failure(job_info(queue, child_id, child, traceback=traceback))
        self._store_failure(name, call, error)
        raise error

    # -- the bookkeeping of steps -------------------------------------------------------------------------------------
    def _begin(self, name: str, kind: str) -> bytes | None:
        """Reserve the name of a step, and return its stored value if it has one."""
        self._journal.check_going()
        if self._uncommitted.forget_if_rolled_back(options.checked_name("the name of a step", name)):
            self._used.discard(name)
        self._check_unused(name)
        stored = self._journal.steps.get(name)
        if stored is not None and stored.kind != kind:
            raise Conflict(f"an earlier run has stored {name!r} by {stored.kind}(), not {kind}(); use another name")
        self._used.add(name)
        return None if stored is None else stored.value

    def _check_unused(self, name: str) -> None:
        if options.checked_name("the name of a step", name) in self._used:
            raise InvalidInput(f"the step {name!r} comes twice in this run; in a loop, put a number or id in its name")

    @contextmanager
    def _attempting(self, name: str) -> Iterator[None]:
        """Store the exception of a step, or raise the stored one. The function may then try that step again."""
        call = self._count_call(name)
        try:
            self._repeat_failure(name, call)
            yield
        except Exception as error:
            self._used.discard(name)
            if not isinstance(error, Retry) and self._failure_name(name, call) not in self._journal.outcomes:
                self._store_failure(name, call, error)
            raise

    def _store_failure(self, name: str, call: int, error: Exception) -> None:
        from zcluster.jobs.replay import PICKLE_BYTES_MAX, dump_exception

        size_bytes_max = min(PICKLE_BYTES_MAX, self._journal.value_bytes_max) - records.STEP_HEADER_BYTES
        self._store_outcome(self._failure_name(name, call), "failure", dump_exception(error, size_bytes_max))

    def _count_call(self, name: str) -> int:
        self._calls[name] = call = self._calls.get(name, 0) + 1
        return call

    def _failure_name(self, name: str, call: int) -> str:
        record = self._journal.record  # a retry changes one of these fields
        deferrals = f"+{record.deferrals}" if record.deferrals else ""
        return f"failure {record.queued:x} {record.failures}{deferrals} {call} {name}"

    def _repeat_failure(self, name: str, call: int) -> None:
        stored = self._journal.outcomes.get(self._failure_name(name, call))
        if stored is not None:
            from zcluster.jobs.replay import load_exception

            raise load_exception(stored.value)

    def _store(self, name: str, kind: str, value: bytes, *others: Write) -> bool:
        """Store a step. Return False if a comparison of the other writes has failed."""
        return self._journal.commit(step_write(self._journal.data.steps + name, kind, value), *others)

    def _store_outcome(self, name: str, kind: str, value: bytes) -> None:
        journal = self._journal
        journal.commit(step_write(journal.data.outcomes + name, kind, value))
        journal.outcomes[name] = records.StepRecord(records.FORMAT, kind, 0, value)

    def _wait(self, wait: Wait, duration: int | None) -> None:
        """End the run in order to wait, unless the time of this wait is over."""
        until = 0 if duration is None else time.time_ns() + duration
        earlier = self._journal.record.wait
        if earlier is not None and (earlier.step, earlier.call) == (wait.step, wait.call) and duration is not None:
            duration, until = 0 if earlier.expired else duration, earlier.until or until
        if duration != 0:
            self._uncommitted.note_wait()
            self._journal.end(Suspend(msgspec.structs.replace(wait, until=until)))


class Child(Generic[T]):
    """A job that a workflow has enqueued with `Run.enqueue`. `id` and `queue` identify it for `client.jobs.get`."""

    def __init__(self, queue: str, job_id: str, result: Callable[[int | None], T]) -> None:
        self.queue = queue
        self.id = job_id
        self._result = result

    def result(self, timeout: options.Duration | datetime | None = None) -> T:
        """Return the child's result. Until it has one, the workflow waits as in `Run.sleep`.

        Raises: JobFailed, JobCancelled, Timeout.
        """
        return self._result(None if timeout is None else _remaining("timeout", timeout))

    def __repr__(self) -> str:
        return f"<zcluster child job {self.id!r}>"
