"""`Run`, the handle that a job has on itself: its progress, and the steps of a workflow.

A workflow is replayed, not frozen. Each step stores its result under its name, and a later run gets that result without
the call. A step that has to wait raises `Suspend`, which ends the run; the next run begins from the top.

Every write compares the job's record with the claim that started this run. So a run that was cancelled or replaced
stores nothing: it gets `Replaced` instead. While the store is unavailable or full, a step waits for it.
"""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, ParamSpec, TypeVar, overload

import msgspec

from zcluster.errors import Busy, Conflict, InvalidInput, NoQuorum, Timeout, Unknown, UnknownJob, WrongType
from zcluster.jobs import options, records
from zcluster.jobs.info import JobInfo, failure, job_info
from zcluster.jobs.records import FORMAT, SECOND, DataKeys, JobRecord, Parent, QueueKeys, StepRecord, Wait
from zcluster.jobs.request import CLOCK, Options, Template, check_size
from zcluster.jobs.transitions import Write, add_write
from zcluster.jobs.values import NONE, PLAIN, Signature, decode_plain, signature_of

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from zcluster.api import Client
    from zcluster.client.kv.transaction import Transaction

P = ParamSpec("P")
T = TypeVar("T")

LOGGER: Final = logging.getLogger("zcluster.jobs")
RETRY_S: Final = 0.2
PATIENCE_S: Final = 86_400.0
PROGRESS_TIMEOUT_S: Final = 1.0
PROGRESS_PAUSE_S: Final = 10.0
STEP_HEADER_BYTES: Final = 32

current: Final[ContextVar[Run]] = ContextVar("zcluster.jobs.current")


class Suspend(BaseException):
    """Ends a run that has to wait. It is not an `Exception`, so that `except Exception` lets it pass."""


class Replaced(BaseException):
    """Ends a run whose job was cancelled, or given to another job runner."""


def current_job() -> Run:
    """Return the `Run` of the job that is calling. Raises: Conflict, outside a job."""
    run = current.get(None)
    if run is None:
        raise Conflict(
            "current_job() works only in a job that was enqueued, not in a direct call of its function. "
            "In a thread that a job has started, pass the job's Run as an argument"
        )
    return run


def patiently(call: Callable[[], T]) -> T:
    """Repeat a call of the store, which must be safe to repeat, until the store carries it out."""
    warned = False
    while True:
        try:
            return call()
        except (Timeout, NoQuorum, Unknown, Busy) as error:
            if not warned:
                warned = True
                LOGGER.warning("a job is waiting for the store: %s", error)
        time.sleep(RETRY_S)


class Run:
    """One run of a job, from `zcluster.current_job()`. The name of a step may be used once in a run.

    Attributes:
        id, queue: those of the job.
        attempt: 1 for the first attempt. Waking from a sleep or a wait is not a new attempt.
    """

    def __init__(self, keys: QueueKeys, job_id: str, claim: bytes, record: JobRecord, connect: Callable[[], Client]):
        self.id = job_id
        self.queue = keys.queue
        self.attempt = record.attempt
        self.has_written = False
        self.ending: Suspend | Replaced | None = None  # kept in case the function swallows it
        self.wait: Wait | None = None
        self._keys = keys
        self._claim = claim
        self._record = record
        self._connect = connect
        self._used: set[str] = set()
        self._seen_failures: dict[str, bytes] = {}
        self._progress_at = 0.0

    @property
    def enqueued_at(self) -> float:
        """The time at which the job was enqueued, in seconds since the epoch."""
        return self._record.created / SECOND

    @property
    def metadata(self) -> dict[str, Any]:
        """The dictionary that was given to `options(metadata=...)`."""
        return dict(decode_plain(self._record.metadata)) if self._record.metadata else {}

    @property
    def client(self) -> Client:
        """A client of the store that holds the job. It is shared by the jobs of this process; do not close it."""
        return self._connect()

    def __repr__(self) -> str:
        return f"<zcluster run of job {self.id!r}, attempt {self.attempt}>"

    def progress(self, value: object) -> None:
        """Store any plain value, such as 0.4 or {"rows": 1200}, as the job's `info().progress`.

        Each call is one write. Reports are dropped while the store is unavailable or full.

        Raises: WrongType, TooLarge.
        """
        data = self.encode(PLAIN.encode(value, "the progress"), "the progress has")
        if time.monotonic() < self._progress_at:
            return
        transaction = self._fenced()
        transaction.put(self.data.progress, data)
        try:
            if not transaction.commit(PROGRESS_TIMEOUT_S):
                self._end(Replaced())
        except (Timeout, NoQuorum, Unknown, Busy):
            self._progress_at = time.monotonic() + PROGRESS_PAUSE_S

    # -- steps --------------------------------------------------------------------------------------------------------
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and store its result. Later runs of the job get that result without the call.

        A step that raises is not stored, and one that is cut short runs again. For an `async def`, await the step.

        Raises: the function's exception; WrongType or TooLarge, if its result cannot be stored.
        """
        if not callable(function):
            raise WrongType(f"a step takes a function and its arguments, as in step({name!r}, f, x), not its result")
        stored, signature = self._begin(name, "step"), signature_of(function)
        result: Any
        if inspect.iscoroutinefunction(function):
            result = self._await_step(name, stored, signature, partial(function, *args, **kwargs))
        elif stored is not None:
            result = signature.decode_result(stored)
        else:
            with self._attempting(name):
                result = function(*args, **kwargs)
                if inspect.iscoroutine(result):
                    result.close()
                    raise WrongType(f"step {name!r} returned a coroutine; pass the `async def` itself to the step")
                self._store_result(name, signature, result)
        typed: T = result
        return typed

    async def _await_step(self, name: str, stored: bytes | None, signature: Signature, call: Callable[[], Any]) -> Any:
        import asyncio

        if stored is not None:
            return signature.decode_result(stored)
        with self._attempting(name):
            result = await call()
            await asyncio.to_thread(self._store_result, name, signature, result)
        return result

    def _store_result(self, name: str, signature: Signature, result: object) -> None:
        what = f"the result of step {name!r}"
        self._store(name, "step", self.encode(signature.result.encode(result, what), f"{what} has"))

    def sleep(self, name: str, seconds: options.Duration) -> None:
        """Go on after this time. Until then the job is `waiting`, and occupies no worker."""
        duration = options.checked_duration("the time of a sleep", seconds)
        if self._begin(name, "sleep") is not None:
            return
        if duration and not self._has_expired(name):
            self._suspend(name, "", duration)
        self._store(name, "sleep", NONE)

    def receive(self, name: str, timeout: options.Duration | None = None) -> Any:
        """Return the value of `job.send(name, value)`, or None after `timeout`. Waits as `sleep` does.

        The value may have been sent at any earlier time.
        """
        duration = None if timeout is None else options.checked_duration("timeout", timeout)
        value, key = self._begin(name, "receive"), self.data.messages + name
        while value is None:
            sent = patiently(lambda: self.client.kv.get(key))
            if sent is None and duration != 0 and not self._has_expired(name):
                self._suspend(name, records.sent_signal(name), duration)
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
        template = Template(function, Options(), self._value_bytes_max)
        stored = self._begin(name, "enqueue")
        if stored is None:
            with self._attempting(name):
                child = template.make(args, kwargs, Parent(self.queue, self.id, self._record.created, name))
                stored = records.encode((child.queue, child.id))
                self._store(name, "enqueue", stored, child.write)
        queue, child_id = decode_plain(stored)
        return Child(queue, child_id, partial(self._child_result, name, queue, child_id, template.signature))

    @contextmanager
    def transaction(self, name: str) -> Iterator[Transaction]:
        """Yield a store transaction that is committed when the block ends, and applied once in the job's life.

        The block itself runs in every run of the job. Read the results of its operations in a later step.

        Raises: Conflict, if a comparison fails; the error of an operation. The step is not stored in either case.
        """
        stored, transaction = self._begin(name, "transaction"), self._fenced()
        add_write(transaction, self._step_write(self.data.steps + name, "transaction", NONE))
        with self._attempting(name):
            yield transaction
            if len(transaction.otherwise):
                raise InvalidInput("the transaction of a job has no `otherwise`; catch Conflict instead")
            if stored is not None:
                return
            self._store_seen_failures()
            try:
                succeeded = transaction.commit(PATIENCE_S).succeeded
            except (Timeout, NoQuorum, Unknown):  # the next claim fences this transaction, and then finds its fate
                self._end(Suspend())
            if not succeeded:
                self.check_claim()
                raise Conflict(f"a comparison of the transaction {name!r} has failed, so nothing was changed")

    # -- children -----------------------------------------------------------------------------------------------------
    def _child_result(self, name: str, queue: str, child_id: str, signature: Signature, timeout: int | None) -> Any:
        """Return or raise a child's outcome, which must then be the same in every later run."""
        self._check_going()
        outcome = self._outcomes.get(name)
        if outcome is None:
            outcome = self._outcomes[name] = self._read_child(name, queue, child_id, timeout)
            write = self._step_write(self.data.outcomes + name, outcome.kind, outcome.value)
            if outcome.kind == "done":
                self._commit(write)
            else:
                self._seen_failures[write.key] = write.value or b""
        if outcome.kind == "done":
            return signature.decode_result(outcome.value)
        if outcome.kind == "timeout":
            raise Timeout(f"the child {name!r} has not ended in time; it goes on as job {child_id!r}")
        raise failure(msgspec.msgpack.decode(outcome.value, type=JobInfo))

    def _read_child(self, name: str, queue: str, child_id: str, timeout: int | None) -> StepRecord:
        keys, kv = QueueKeys(queue), self.client.kv
        value = patiently(lambda: kv.get(keys.jobs + child_id))
        if value is None:
            raise UnknownJob(f"the child {name!r}, job {child_id!r}, was deleted from the store")
        child = records.JOB.read(keys.jobs + child_id, value)
        data = keys.data(child_id, child)
        if child.state == "done":
            return StepRecord(FORMAT, "done", 0, child.result or patiently(lambda: kv.get(data.result)) or NONE)
        if child.ended:
            traceback = (patiently(lambda: kv.get(data.traceback)) or b"").decode(errors="replace")
            info = msgspec.structs.replace(job_info(queue, child_id, child), traceback=traceback)
            return StepRecord(FORMAT, "failed", 0, records.encode(info))
        if timeout != 0 and not self._has_expired(name):
            self._suspend(name, records.child_signal(name), timeout)
        return StepRecord(FORMAT, "timeout", 0, NONE)

    def _store_seen_failures(self) -> None:
        """Store the failures of children once the workflow has gone on past them.

        If the job fails with its child instead, it sees the child's new outcome when both are retried.
        """
        while self._seen_failures:
            key, value = self._seen_failures.popitem()
            self._commit(Write(key, None, value))

    # -- the store ----------------------------------------------------------------------------------------------------
    @cached_property
    def data(self) -> DataKeys:
        return self._keys.data(self.id, self._record)

    @cached_property
    def _steps(self) -> dict[str, StepRecord]:
        return self._list(self.data.steps)

    @cached_property
    def _outcomes(self) -> dict[str, StepRecord]:
        return self._list(self.data.outcomes)

    def _list(self, prefix: str) -> dict[str, StepRecord]:
        listing = patiently(lambda: self.client.kv.list(prefix))
        self.has_written = self.has_written or bool(listing)
        return {key[len(prefix) :]: records.STEP.read(key, value) for key, value in listing.items()}

    @property
    def _value_bytes_max(self) -> int:
        return self.client.kv.backend.settings.value_bytes_max

    def encode(self, data: bytes, subject: str) -> bytes:
        check_size(data, subject, self._value_bytes_max - STEP_HEADER_BYTES)
        return data

    def _begin(self, name: str, kind: str) -> bytes | None:
        """Reserve the name of a step, and return its stored value if it has one."""
        self._check_going()
        if options.checked_name("the name of a step", name) in self._used:
            raise InvalidInput(f"the step {name!r} comes twice in this run; in a loop, put a number or id in its name")
        stored = self._steps.get(name)
        if stored is not None and stored.kind != kind:
            raise Conflict(f"an earlier run has stored {name!r} by {stored.kind}(), not {kind}(); use another name")
        self._used.add(name)
        return None if stored is None else stored.value

    @contextmanager
    def _attempting(self, name: str) -> Iterator[None]:
        """Free the name of a step that raises, so that the function may try it again."""
        try:
            yield
        except Exception:
            self._used.discard(name)
            raise

    def _step_write(self, key: str, kind: str, value: bytes) -> Write:
        return Write(key, None, records.encode(StepRecord(FORMAT, kind, CLOCK.read(), value)))

    def _store(self, name: str, kind: str, value: bytes, *others: Write) -> bool:
        """Store a step. Return False if a comparison of the other writes has failed."""
        self._store_seen_failures()
        return self._commit(self._step_write(self.data.steps + name, kind, value), *others)

    def _commit(self, first: Write, *others: Write) -> bool:
        """Apply writes if this run still has the job. Return False if a comparison of the `others` has failed."""

        def attempt() -> bool:
            transaction = self._fenced()
            for write in (first, *others):
                add_write(transaction, write)
            return transaction.commit().succeeded

        if patiently(attempt):
            return True
        self.check_claim()
        stored = patiently(lambda: self.client.kv.get(first.key))
        if stored not in (None, first.value):  # a duplicate of this run's task was first; its value counts
            self._end(Suspend())
        return stored is not None

    def begin_once(self) -> bool:
        """Note in the store that the function is about to be called. Return False if it has been before."""
        mark = b"%d %s" % (CLOCK.read(), CLOCK.process.encode())
        if patiently(lambda: self.client.kv.get(self.data.begun)) is not None:
            return False
        return self._commit(Write(self.data.begun, None, mark))

    def check_claim(self) -> None:
        """Raise Replaced unless the job's record is still the claim of this run."""
        if patiently(lambda: self.client.kv.get(self._keys.jobs + self.id)) != self._claim:
            self._end(Replaced())

    def _fenced(self) -> Transaction:
        self.has_written = True
        transaction = self.client.kv.transaction()
        transaction.compare(self._keys.jobs + self.id, self._claim)
        return transaction

    # -- waiting ------------------------------------------------------------------------------------------------------
    def _has_expired(self, name: str) -> bool:
        wait = self._record.wait
        return wait is not None and wait.step == name and wait.expired

    def _suspend(self, name: str, signal: str, duration: int | None) -> NoReturn:
        self._store_seen_failures()
        earlier = self._record.wait
        until = 0 if duration is None else time.time_ns() + duration
        if earlier is not None and earlier.step == name and earlier.until and until:
            until = earlier.until
        self.wait = Wait(name, signal, until)
        self._end(Suspend())

    def _end(self, ending: Suspend | Replaced) -> NoReturn:
        self.ending = ending
        raise ending

    def _check_going(self) -> None:
        if self.ending is not None:
            raise self.ending


class Child(Generic[T]):
    """A job that a workflow has enqueued with `Run.enqueue`. `id` and `queue` identify it for `client.jobs.get`."""

    def __init__(self, queue: str, job_id: str, result: Callable[[int | None], T]) -> None:
        self.queue = queue
        self.id = job_id
        self._result = result

    def result(self, timeout: options.Duration | None = None) -> T:
        """Return the child's result. Until it has one, the workflow waits as in `Run.sleep`.

        Raises: JobFailed, JobCancelled, Timeout.
        """
        return self._result(None if timeout is None else options.checked_duration("timeout", timeout))

    def __repr__(self) -> str:
        return f"<zcluster child job {self.id!r}>"
