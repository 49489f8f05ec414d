"""`Run`, the handle that a job has on itself: its progress, and the steps of a workflow.

A workflow is replayed, not frozen. A step that has to wait raises `Suspend`, which ends the run, and the next run
begins from the top. For that run to take the same path, everything that the workflow has seen is stored:

    a result, a signal, a timeout      for the life of the job
    the failure of a step or a child   until the attempt itself fails; a retry tries the step or child again
    the order of events in branches    likewise, with the cancellations of steps; see `branches` and `fallbacks`
"""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, NoReturn, ParamSpec, TypeVar, Unpack, overload

from zcluster.base.types import SECOND
from zcluster.errors import (
    Conflict,
    InvalidInput,
    JobFailed,
    LimitReached,
    NoQuorum,
    Timeout,
    Unknown,
    WrongType,
)
from zcluster.jobs.calls import messages, room
from zcluster.jobs.model import records
from zcluster.jobs.model.info import failure, job_info
from zcluster.jobs.model.records import ENDED, JobRecord, QueueKeys, Wait
from zcluster.jobs.model.request import NO_OPTIONS, EnqueueOptions, Options
from zcluster.jobs.model.transitions import add_write
from zcluster.jobs.options import Duration, checked_duration, checked_name, checked_time
from zcluster.jobs.values import NONE, PLAIN, Signature, decode_plain, signature_of
from zcluster.jobs.workflow import children, deadlines, parameters, receiving
from zcluster.jobs.workflow.fallbacks import Fallbacks
from zcluster.jobs.workflow.journal import LOGGER, UNAVAILABLE, Journal, Replaced, Suspend, enclosing_step, step_write
from zcluster.jobs.workflow.steps import Call, StepCall, reading
from zcluster.jobs.workflow.uncommitted import UncommittedSteps
from zcluster.platform.clock import monotonic

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.client.kv.transaction import Transaction
    from zcluster.jobs.model.django_tasks import DjangoTask

P = ParamSpec("P")
T = TypeVar("T")

TRANSACTION_TIMEOUT_S: Final = 86_400.0
FULL_STORE_PAUSE_S: Final = 1.0
PROGRESS_TIMEOUT_S: Final = 1.0
PROGRESS_PAUSE_S: Final = 10.0

current: Final[ContextVar[Run]] = ContextVar("zcluster.jobs.current")


class EndedSleep(Coroutine[Any, Any, None]):
    """The result of a sleep that has ended, which an `async def` may await or make a task of."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()

    def send(self, value: Any) -> NoReturn:
        raise StopIteration

    def throw(self, *error: Any) -> NoReturn:
        raise error[0]

    def close(self) -> None:
        pass


def _remaining(what: str, value: Duration | datetime) -> int:
    """Return the nanoseconds of a wait. A time in the past is over: `date - now` has become negative on waking."""
    if isinstance(value, datetime):
        return max(0, checked_time(what, value) - time.time_ns())
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return 0 if isinstance(seconds, int | float) and seconds < 0 else checked_duration(what, value)


class Run:
    """One run of a job, from `zcluster.current_job()`. The name of a step may be used once in a run.

    Attributes:
        id, queue, function: those of the job.
        attempt: 1 for the first attempt. Waking from a sleep or a wait is not a new attempt.
    """

    _progress_at = 0.0
    _job_function: Callable[..., Any] | None = None

    def __init__(self, journal: Journal) -> None:
        self.id = journal.id
        self.queue = journal.keys.queue
        self.function = journal.record.function
        self.attempt = journal.record.attempt
        self._journal = journal
        self._uncommitted = UncommittedSteps(journal)
        self._preparing = threading.Lock()
        self._used: set[str] = set()
        self._calls: dict[str, int] = {}  # name -> the calls of that step, or of that child's `result`, so far
        self._received: dict[str, int] = {}  # name -> the calls of `receive` so far
        self._unfinished_lines: dict[tuple[int, int], str] = {}  # the text since a newline, by thread and stream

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

        Raises:
            WrongType: The value is not plain data, and so cannot be stored.
            TooLarge: The value exceeds `value_bytes_max`.
        """
        journal = self._journal
        data = journal.check_size(PLAIN.encode(value, "the progress"), "the progress has")
        if monotonic() < self._progress_at:
            return
        transaction = journal.transaction()
        transaction.put(journal.data.progress, data)
        try:
            if not transaction.commit(PROGRESS_TIMEOUT_S):
                journal.end(Replaced())
        except (Timeout, Unknown):
            pass  # a slow store may still apply it, and has held this run up for long enough
        except UNAVAILABLE:
            self._progress_at = monotonic() + PROGRESS_PAUSE_S

    # -- steps --------------------------------------------------------------------------------------------------------
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and store its result. Later runs of the job get that result without the call.

        A step that is cut short runs again. One that raises runs again when the job is retried. For an `async def`,
        await the step. A step that writes in an SQL transaction around it is stored when that transaction commits.

        An exception of the function is passed on. A result that cannot be stored, or that no longer fits the code after
        a deploy, fails the job past any handler.
        """
        self._check_step(name, function)
        self._begin(name, "step")
        journal, timeline = self._journal, self._journal.timeline
        bound = partial(function, *args, **kwargs)
        signature = signature_of(function.__func__ if inspect.ismethod(function) else function)  # which is cached
        call = StepCall(journal, name, self._count_call(name), self._used, bound, signature, self._uncommitted)
        result: Any
        if inspect.iscoroutinefunction(function):
            from zcluster.jobs.workflow.branches import awaiting

            result = awaiting.step(call)
            if timeline is not None and timeline.is_in_body():
                timeline.unawaited.add(result)
        else:
            if timeline is not None:
                from zcluster.jobs.workflow.branches import awaiting

                awaiting.before_blocking_step(timeline, call)
            else:
                call.warn_if_concurrent()
            result = call.run()
        typed: T = result
        return typed

    def _check_step(self, name: str, function: object) -> None:
        if not callable(function):
            raise WrongType(f"a step takes a function and its arguments, as in step({name!r}, f, x), not its result")

    def sleep(self, name: str, seconds: Duration | datetime) -> Awaitable[None]:
        """Go on after this time, or at this datetime. Until then the job is `waiting`, and occupies no worker.

        A time in the past is over at once. In an `async def`, await the call; other branches go on meanwhile.
        """
        duration = _remaining("the time of a sleep", seconds)
        self._begin(name, "sleep")
        return self._sleep(name, duration)

    def _sleep(self, name: str, duration: int) -> Coroutine[Any, Any, None]:
        journal = self._journal

        def block() -> None:
            self._reach(Wait(name))
            if name not in journal.steps:
                self._wait(Wait(name), duration)
                journal.commit(step_write(journal.data.steps + name, "sleep", NONE))

        if journal.timeline is not None and journal.timeline.is_in_body():
            from zcluster.jobs.workflow.branches.awaiting import SleepCall

            return SleepCall(journal.timeline, name, duration, block).begin(self._job_function)
        block()
        return EndedSleep()

    def receive(self, name: str, timeout: Duration | datetime | None = None) -> Any:
        """Return the next value of `job.send(name, value)`, or None after `timeout`. Waits as `sleep` does.

        The value may have been sent at any earlier time. Unlike other steps, this one may be repeated under its name,
        and then returns the values in the order of sending. In an `async def`, the wait holds up all branches.

        Raises:
            InvalidInput: a name is received more than once, and at least once inside the function of a step.
        """
        duration = None if timeout is None else _remaining("timeout", timeout)
        journal = self._journal
        number = self._received.get(checked_name("the name of a signal", name), 0) + 1
        if number == 1:
            value = self._begin(name, "receive")
        else:
            self._enter()
            stored = journal.steps.get(messages.step_name(name, number))
            value = None if stored is None else stored.value
        self._check_counted(name, number)
        self._received[name] = number
        journal.has_received = True
        wait = Wait(name, records.sent_signal(name), call=number - 1)
        self._reach(wait)
        if value is None:
            value = receiving.receive(journal, name, number, partial(self._wait, wait, duration))
        return decode_plain(value)

    def _check_counted(self, name: str, number: int) -> None:
        """Refuse a repeated `receive` that later runs would count differently, because they skip a step's function."""
        journal = self._journal
        step = enclosing_step.get()
        outcome = f"received in a step {name}"
        earlier = journal.outcomes.get(outcome)
        if number > 1:
            is_miscounted = bool(step) or earlier is not None
        else:
            is_miscounted = earlier is not None and earlier.value.decode() in journal.steps
        if is_miscounted:
            raise InvalidInput(
                f"{name!r} is received inside a step, and so only once; to receive it again, call receive outside steps"
            )
        if step and earlier is None:
            journal.store_outcome(outcome, "enclosure", step.encode())

    def options(self, **chosen: Unpack[EnqueueOptions]) -> ChildOptions:
        """Return a view whose `enqueue` gives a child these options, which are those of `Jobs.options`.

        If another job of the same function has the `id` or `unique` text, it stands in for the child. A `delay` that
        has become negative counts as 0.

        Raises:
            InvalidInput, WrongType: an option is unknown or invalid.
        """
        return ChildOptions(self, NO_OPTIONS).options(**chosen)

    @overload
    def enqueue(
        self, name: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Child[T]: ...
    @overload
    def enqueue(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Child[T]: ...
    @overload
    def enqueue(self, name: str, function: str | DjangoTask, /, *args: Any, **kwargs: Any) -> Child[Any]: ...
    def enqueue(self, name: str, function: Any, /, *args: Any, **kwargs: Any) -> Child[Any]:
        """Enqueue a child job, once in the life of this job. The child is kept as long as this job.

        The child has this job's metadata, unless `options` gives it other.

        Args:
            name: the name of the step.
            function: a job function, the name of one, or a Django task.

        Raises:
            WrongType, TooLarge: as for `Jobs.enqueue`.
        """
        return self._enqueue(name, function, args, kwargs, NO_OPTIONS)

    def _enqueue(
        self, name: str, target: Any, args: Sequence[Any], kwargs: Mapping[str, Any], chosen: Options
    ) -> Child[Any]:
        journal = self._journal
        signature = children.result_signature(target)
        stored = self._begin(name, "enqueue")
        if stored is None:
            journal.flush_history()
            chosen = children.inherit_metadata(chosen, journal.record.metadata)
            stored = children.store(journal, name, children.child_call(target, args, kwargs, chosen))
        queue, child_id = decode_plain(stored)
        return Child(queue, child_id, partial(self._child_result, name, queue, child_id, signature))

    @contextmanager
    def transaction(self, name: str) -> Iterator[Transaction]:
        """Yield a store transaction that is committed when the block ends, and applied once in the job's life.

        The block itself runs in every run of the job, but its operations have results only in the run that commits it.

        The error of a failed operation is passed on. After any such error, nothing is applied.

        Raises:
            Conflict: A comparison fails.
            LimitReached: A limit refuses the transaction. If that is the quota, the job runs again instead, unless it
                has `rerun=False`.
            Timeout, NoQuorum, Unknown: The store has not answered, and the job has `rerun=False`.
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
        with self._call_of(name).attempting():
            if stored is None:
                journal.flush_history()
                journal.fallbacks.warn_if_replaced(name)
                self._commit_transaction(name, transaction)

    def _commit_transaction(self, name: str, transaction: Transaction) -> None:
        """Commit the transaction of a step. If its outcome is unknown or the store is full, end the run instead.

        The job then runs again. With `rerun=False` it may not, so the error is raised.
        """
        journal = self._journal
        try:
            if transaction.commit(TRANSACTION_TIMEOUT_S):
                return
        except (Timeout, NoQuorum, Unknown):
            if not journal.may_rerun:
                raise
            journal.end(Suspend())  # the next claim fences this transaction, and that run finds out its fate
        except LimitReached as error:
            if not journal.may_rerun or not room.is_store_full(error):
                raise
            # A transaction can be sent only once, so the next run builds it again.
            LOGGER.warning("a job is waiting for the store: %s", error)
            time.sleep(FULL_STORE_PAUSE_S)
            journal.end(Suspend())
        journal.check_claim()
        if journal.get(journal.data.steps + name) is None:
            raise Conflict(f"a comparison of the transaction {name!r} has failed, so nothing was changed")

    # -- children -----------------------------------------------------------------------------------------------------
    def _child_result(self, name: str, queue: str, child_id: str, signature: Signature, timeout: int | None) -> Any:
        """Return a child's decoded result, for `Child.result`. Note in the journal whether the child has failed."""
        try:
            result = self._child_outcome(name, QueueKeys(queue), child_id, timeout)
        except JobFailed as error:
            self._journal.fallbacks.failures.append(error)
            self._journal.failed_children[name] = (queue, child_id)
            raise
        self._journal.failed_children.pop(name, None)
        with reading(self._journal, f"the child {name!r}"):
            return signature.decode_result(result, in_workflow=True)

    def _child_outcome(self, name: str, keys: QueueKeys, child_id: str, timeout: int | None) -> bytes:
        """Return the encoded result of a child, or end the run to wait for it.

        Raises:
            JobFailed: The child has failed or was cancelled.
            Timeout: The child has not ended in time.
        """
        journal = self._journal
        self._enter()
        call = self._call_of(name)
        self._reach(Wait(name, call=call.number))
        timed_out, done = f"timeout {call.number} {name}", f"result {name}"
        if timed_out not in journal.outcomes:
            call.repeat_failure()
            if done in journal.outcomes:
                return journal.outcomes[done].value
            child = children.load(journal, name, keys, child_id)
            if child.state in ENDED:
                result = self._read_outcome(call, keys, child_id, child)
                journal.store_outcome(done, "result", result)
                return result
            if timeout is None:
                children.check_can_run(journal, name, keys, child)
            retried = 0 if child.queued == child.created else child.queued
            wait = Wait(name, records.child_signal(name), call=call.number, retried=retried)
            self._wait(wait, timeout, children.look_interval(journal, name, child))
            journal.store_outcome(timed_out, "timeout", NONE)
        raise Timeout(f"the child {name!r} has not ended in time; it goes on as job {child_id!r}")

    def _read_outcome(self, call: Call, keys: QueueKeys, child_id: str, child: JobRecord) -> bytes:
        """Return the result of a child that has ended.

        Raises:
            JobFailed: The child has failed or was cancelled.
            UnknownJob: The child's result is no longer kept.
        """
        data = keys.data(child_id, child)
        if child.state == "done":
            result = child.result or self._journal.get(data.result)
            if result is None:
                raise children.missing(call.name, child_id)
            return result
        traceback = (self._journal.get(data.traceback) or b"").decode(errors="replace")
        error = failure(job_info(keys.queue, child_id, child, traceback=traceback))
        call.store_failure(error)
        raise error

    # -- the bookkeeping of steps -------------------------------------------------------------------------------------
    def _begin(self, name: str, kind: str) -> bytes | None:
        """Reserve the name of a step, and return its stored value if it has one."""
        self._enter()
        if checked_name("the name of a step", name) in self._used and self._uncommitted.allow_repeat(name):
            self._used.discard(name)
        self._check_unused(name)
        stored = self._journal.steps.get(name)
        if stored is not None and stored.kind != kind:
            message = f"an earlier run has stored {name!r} by {stored.kind}(), not {kind}(); use another name"
            self._journal.halt(Conflict(message))
        self._used.add(name)
        if kind != "sleep" and not enclosing_step.get():
            self._journal.fallbacks.note_call(name)
        timeline = self._journal.timeline
        if timeline is not None and timeline.is_in_body():
            timeline.note_call(name)
            if kind not in ("step", "sleep"):  # a step does this when it begins, which may be later
                timeline.wait_for_kept()
        return None if stored is None else stored.value

    def _check_unused(self, name: str) -> None:
        if checked_name("the name of a step", name) in self._used:
            raise InvalidInput(f"the step {name!r} comes twice in this run; in a loop, put a number or id in its name")

    def _call_of(self, name: str) -> Call:
        return Call(self._journal, name, self._count_call(name), self._used)

    def _count_call(self, name: str) -> int:
        """Count one more call of this step, or of this child's `result`, and return its number in this run, from 1."""
        self._calls[name] = call = self._calls.get(name, 0) + 1
        return call

    def _enter(self) -> None:
        """Prepare for a step or a wait. The first one makes the job a workflow."""
        journal = self._journal
        journal.check_going()
        with self._preparing:
            if journal.before_wait is None:
                journal.load()
                journal.fallbacks = Fallbacks(journal)
                if self._job_function is not None:
                    parameters.keep(journal, signature_of(self._job_function))
                journal.before_wait = self._before_wait
        if journal.timeline is not None:
            journal.timeline.enter()

    # -- waits that hold up the whole workflow ------------------------------------------------------------------------
    def _reach(self, wait: Wait) -> None:
        """Note that the run has come to a wait, whether or not it is over."""
        journal, place = self._journal, deadlines.place_of(wait)
        journal.places.add(place)
        journal.flush_history()
        if journal.timeline is not None:
            journal.timeline.reach_blocking_wait(place)

    def _wait(self, wait: Wait, duration: int | None, interval: int = 0) -> None:
        """End the run in order to wait, unless the time of this wait is over. See `deadlines.remaining_wait`."""
        journal = self._journal
        remaining = deadlines.remaining_wait(journal, wait, duration, interval)
        if remaining is None:
            return
        timeline = journal.timeline
        if timeline is not None:
            timeline.refuse_late_wait()
            timeline.begin_blocking_wait(deadlines.place_of(wait))
        if timeline is not None and timeline.has_timeouts():
            LOGGER.warning(
                "no timeout of asyncio can end the wait for %r, so timeouts stand still during it. To limit it, %s",
                wait.step,
                "use that call's own `timeout`" if wait.signal else "await the sleep, outside any step",
            )
        journal.suspend(remaining)

    def _before_wait(self) -> None:
        deadlines.keep_displaced(self._journal)
        self._uncommitted.note_wait()


class ChildOptions:
    """The options for children of a workflow, from `Run.options`."""

    def __init__(self, run: Run, chosen: Options) -> None:
        self._run = run
        self._chosen = chosen

    def options(self, **chosen: Unpack[EnqueueOptions]) -> ChildOptions:
        """Return a view with further options. See `Run.options`."""
        delay = chosen.get("delay")
        if delay is not None:
            chosen["delay"] = _remaining("delay", delay) / SECOND
        return ChildOptions(self._run, self._chosen.updated(chosen))

    @overload
    def enqueue(
        self, name: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Child[T]: ...
    @overload
    def enqueue(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Child[T]: ...
    @overload
    def enqueue(self, name: str, function: str | DjangoTask, /, *args: Any, **kwargs: Any) -> Child[Any]: ...
    def enqueue(self, name: str, function: Any, /, *args: Any, **kwargs: Any) -> Child[Any]:
        """Enqueue a child with these options, as `Run.enqueue` does.

        Raises:
            WrongType, TooLarge, InvalidInput: as for `Jobs.enqueue`.
            Conflict: the `id` or `unique` text belongs to the workflow itself, or to a job of another function.
        """
        return self._run._enqueue(name, function, args, kwargs, self._chosen)


class Child(Generic[T]):
    """A job that a workflow has enqueued with `Run.enqueue`. `id` and `queue` identify it for `client.jobs.get`."""

    def __init__(self, queue: str, job_id: str, result: Callable[[int | None], T]) -> None:
        self.queue = queue
        self.id = job_id
        self._result = result

    def result(self, timeout: Duration | datetime | None = None) -> T:
        """Return the child's result. Until it has one, the workflow waits as in `Run.sleep`.

        If the child's failure makes the workflow fail, a retry of the workflow retries the child.

        Raises:
            JobFailed, JobCancelled: the child has no result.
            Timeout: it has not ended in time, and goes on.
            Conflict: it has the workflow's `key`, and so cannot begin before the workflow has ended.
        """
        return self._result(None if timeout is None else _remaining("timeout", timeout))

    def __repr__(self) -> str:
        return f"<zcluster child job {self.id!r}>"
