"""`Run`, the handle that a job has on itself: its progress, and the steps of a workflow.

A workflow is replayed, not frozen. A step that has to wait raises `Suspend`, which ends the run, and the next run
begins from the top. For that run to take the same path, everything that the workflow has seen is stored:

    a result, a signal, a timeout      for the life of the job
    the failure of a step or a child   until the attempt itself fails; a retry tries the step or child again,
                                       unless the workflow has gone on without it; see `caught` and `child_retries`
    the order of events in branches    likewise, with the cancellations of steps; see `branches` and `fallbacks`
"""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, ParamSpec, TypeVar, Unpack, cast, overload

from zcluster.base.types import SECOND
from zcluster.errors import (
    Conflict,
    InvalidInput,
    LimitReached,
    NoQuorum,
    Timeout,
    Unknown,
    WrongType,
)
from zcluster.jobs.calls import messages, quota
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.request import NO_OPTIONS, EnqueueOptions, Options
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import Restarted, add_write
from zcluster.jobs.options import Duration, checked_flag, checked_name
from zcluster.jobs.values import NONE, decode_plain, signature_of
from zcluster.jobs.workflow import (
    children,
    compensations,
    deadlines,
    digests,
    parameters,
    restarting,
    step_retries,
    threads,
    waits,
)
from zcluster.jobs.workflow.aio import AwaitableWaits
from zcluster.jobs.workflow.arrival import Arrival
from zcluster.jobs.workflow.call_site import Use, use_of_result
from zcluster.jobs.workflow.child_results import ChildName, ResultCall
from zcluster.jobs.workflow.journal import LOGGER, Suspend, enclosing_step
from zcluster.jobs.workflow.progress import Progress
from zcluster.jobs.workflow.receiving import ReceiveCall
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.step_names import StepNames
from zcluster.jobs.workflow.step_retries import RetriedStep, StepOptions
from zcluster.jobs.workflow.steps import Call, StepCall
from zcluster.jobs.workflow.time_limits import check_in_time
from zcluster.jobs.workflow.unawaited import UnawaitedSteps
from zcluster.jobs.workflow.uncommitted import UncommittedSteps

if TYPE_CHECKING:
    from zcluster import Client
    from zcluster.client.kv.transaction import Transaction
    from zcluster.jobs.model.django_tasks import DjangoTask

P = ParamSpec("P")
T = TypeVar("T")

TRANSACTION_TIMEOUT_S: Final = 86_400.0
FULL_STORE_PAUSE_S: Final = 1.0

current: Final[ContextVar[Run]] = ContextVar("zcluster.jobs.current")


class EndedSleep(Coroutine[Any, Any, None]):
    """The result of a sleep that has ended, which an `async def` may await or make a task of."""

    def __await__(self) -> Generator[None]:
        yield from ()

    def send(self, value: Any) -> NoReturn:
        raise StopIteration

    def throw(self, *error: Any) -> NoReturn:
        raise error[0]

    def close(self) -> None:
        pass


class Run:
    """One run of a job, from `zcluster.current_job()`. The name of a step may be used once in a run.

    A wait ends the run with a `BaseException`. No step begins in the `finally` and `except` blocks that it passes.
    After a cancellation, the steps in `finally` blocks run without being stored, until the process stops.

    Attributes:
        id, queue, function: those of the job.
        attempt: 1 for the first attempt. Waking from a sleep or a wait is not a new attempt.
    """

    _job_function: Callable[..., Any] | None = None

    def __init__(self, journal: RunState) -> None:
        self.id = journal.id
        self.queue = journal.keys.queue
        self.function = journal.record.function
        self.attempt = journal.record.attempt
        self._journal = journal
        self._uncommitted = UncommittedSteps(journal)
        self._preparing = threading.Lock()
        self._unfinished_lines: dict[tuple[int, int], str] = {}  # the text since a newline, by thread and stream

    # Most jobs are no workflows, and need none of these.
    @cached_property
    def _names(self) -> StepNames:
        return StepNames(self._journal, self._uncommitted)

    @cached_property
    def _progress(self) -> Progress:
        return Progress(self._journal)

    @cached_property
    def _unawaited(self) -> UnawaitedSteps:
        return UnawaitedSteps(self._journal)

    @cached_property
    def _compensations(self) -> compensations.Registrations:
        return compensations.Registrations(self._journal)

    @property
    def aio(self) -> AwaitableWaits:
        """The waits for an `async def`: `await run.aio.sleep(...)`, `receive(...)` and `result(child)`."""
        return AwaitableWaits(self)

    @property
    def enqueued_at(self) -> float:
        """The time at which the job was enqueued, in seconds since the epoch."""
        return self._journal.record.created / SECOND

    @property
    def restarts(self) -> int:
        """How often the job has begun again with an empty history: by `restart`, or by a retry after compensations."""
        return self._journal.record.generation

    @property
    def metadata(self) -> dict[str, Any]:
        """The dictionary that was given to `options(metadata=...)`."""
        stored = self._journal.record.metadata
        return dict(decode_plain(stored)) if stored else {}

    @property
    def client(self) -> Client:
        """A client of the store that holds the job. The jobs of one process share it."""
        return cast("Client", self._journal.connect())

    def __repr__(self) -> str:
        return f"<zcluster run of job {self.id!r}, attempt {self.attempt}>"

    def progress(self, value: object) -> None:
        """Store any plain value, such as 0.4 or {"rows": 1200}, as the job's `info().progress`.

        Each call is one write. Reports are dropped while the store is unavailable or full, and if a replay
        of a workflow only repeats them.

        A replay skips up to 20,000 reports that repeat an earlier run's, so keep the clock out of them. A retry that
        works outside steps for 0.25 seconds stores them again.

        Raises:
            WrongType: The value is not plain data, and so cannot be stored.
            TooLarge: The value exceeds `value_bytes_max`.
        """
        self._progress.report(value)

    # -- steps --------------------------------------------------------------------------------------------------------
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and store its result. Later runs of the job get that result without the call.

        A step that is cut short runs again. One that raises runs again when the job is retried. For an `async def`,
        await the step. A step that writes in an SQL transaction around it is stored when that transaction commits.

        An exception of the function is passed on. A result that cannot be stored, or that no longer fits the code after
        a deploy, fails the job past any handler.

        If the workflow catches the exception, later runs get it without the call. So does a retry, if a later step or
        child has failed the attempt, or if a different call of that name has succeeded.
        Attributes of the exception that cannot be pickled or exceed 1 MiB are dropped, with a warning.

        A name identifies one call, also among the steps inside other steps. A second use raises `InvalidInput`.
        """
        name = compensations.own_name(name)
        call = self._prepare_step(name, function, args, kwargs)
        result: T = self._hand_out(name, call, use_of_result()) if inspect.iscoroutinefunction(function) else call()
        return result

    def _prepare_step(
        self, name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Callable[[], Any]:
        """Reserve the name of a step, and return a function that runs or replays it, or makes its coroutine."""
        return self._prepare_call(self._new_call(name, function, args, kwargs), inspect.iscoroutinefunction(function))

    def _prepare_call(self, call: StepCall, is_async: bool) -> Callable[[], Any]:
        journal = self._journal
        if is_async:
            from zcluster.jobs.workflow.branches import awaiting

            return partial(awaiting.step, call)
        if journal.timeline is None:
            call.warn_if_concurrent()
        else:
            from zcluster.jobs.workflow.branches import awaiting

            awaiting.before_blocking_step(journal.timeline, call)
        return call.run

    def _new_call(
        self, name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> StepCall:
        self._check_step(name, function)
        self._enter()
        journal, names = self._journal, self._names
        bound = partial(function, *args, **kwargs)
        checked_name("the name of a step", name)
        is_compared = enclosing_step.get() or name in names.calls or f"call {name}" in journal.outcomes
        digest = digests.of_call(bound) if is_compared else b""
        is_shared = bool(digest) and journal.provenance.is_early and names.is_shared(name, digest)
        self._begin(name, "step", is_shared)
        signature = signature_of(function.__func__ if inspect.ismethod(function) else function)  # which is cached
        number = names.count_call(name)
        call = StepCall(journal, name, number, names.used, bound, signature, self._uncommitted, first=number)
        call.digest = digest
        call.is_shared = is_shared
        return call

    def _hand_out(self, name: str, begin: Callable[[], Coroutine[Any, Any, Any]], use: Use) -> Any:
        """Return the coroutine of an async function's step."""
        return self._unawaited.hand_out(name, begin, use)

    def _check_step(self, name: str, function: object) -> None:
        if not callable(function):
            raise WrongType(f"a step takes a function and its arguments, as in step({name!r}, f, x), not its result")

    def _retried_step(
        self, name: str, spec: JobSpec, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Callable[[], Any]:
        """Like `_prepare_step`, for a step with options."""
        is_async = inspect.iscoroutinefunction(function)
        step = RetriedStep(self, self._new_call(name, function, args, kwargs), spec, is_async)
        return step.call_async if is_async else step.call

    def undo(self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Register a compensation: a call that is made if the job fails for good or is cancelled.

        Compensations run newest first, before the job ends and after its awaited children. One that raises an exception
        is tried again until it succeeds or raises `Abort`.
        The call is stored as a pickle; if that is impossible, the job fails.

        Until the compensations have run, the job is `waiting` or `running`, and `info().undoing` has the state that
        follows. The job's parent, its `on_failure` hooks and the next job of its `key` wait too. A direct call of the
        job's function runs no compensation.

        * A module's function is stored by name. A lambda, a script's function and a method's object are copied, and
          copied code runs only on the same Python version.
        * A compensation that raises, times out or loses its process has a back-off from a second to ten minutes.
        * If a job's or step's retry passes another function or other arguments under the same name, both run.
        * A retry after compensations is a restart. It refuses an earlier child as the holder of an `id` or `unique`
          text.

        Raises:
            InvalidInput: The name comes twice, or the caller is a compensation.
        """
        call = compensations.checked_call(name, function, args, kwargs)
        self._refuse_in_compensation("undo")
        self._enter(may_be_late=True)
        self._compensations.add(name, call, self._names.latest_at)

    def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """End this run, and begin the job again with these arguments, an empty history and all its retries.

        It keeps its id, options and unreceived messages. Its other branches end after their steps in flight, and its
        children go on alone. Its compensations run only if it is cancelled before its next step or wait.

        Even then, a compensation whose name has been used again does not run. Transactions apply again, and children
        are enqueued again, unless an earlier one still holds their `id`. Earlier children expire like other jobs. The
        `id` of a message lasts for the job's life, so a message that is meant to come again needs a new one.

        Raises:
            WrongType, TooLarge: as for `Jobs.enqueue`.
        """
        journal = self._journal
        self._refuse_in_compensation("restart")
        assert self._job_function is not None
        signature = signature_of(self._job_function)
        arguments = journal.check_size(signature.encode_arguments(args, kwargs), "the arguments of the restart have")
        self._enter()
        self._unawaited.check_at_return()
        restarting.warn_of_unfinished_branches(journal)
        journal.restart(Restarted(arguments, " ".join(signature.positional_names)))

    def _refuse_in_compensation(self, call: str) -> None:
        if self._journal.record.undoing is not None:
            raise InvalidInput(f"a compensation cannot call run.{call}, because its job is about to end")

    # -- waits --------------------------------------------------------------------------------------------------------
    def sleep(self, name: str, seconds: Duration | datetime) -> Awaitable[None]:
        """Go on after this time, or at this datetime. Until then the job is `waiting`, and occupies no worker.

        A time in the past is over at once. In an `async def`, await `run.aio.sleep` instead.
        """
        duration = waits.remaining("the time of a sleep", seconds)
        name = compensations.own_name(name)
        self._begin(name, "sleep")
        return self._sleep(name, duration, use_of_result())

    def _sleep(self, name: str, duration: int, use: Use) -> Coroutine[Any, Any, None]:
        timeline = self._journal.timeline
        if timeline is not None and timeline.is_in_body():
            from zcluster.jobs.workflow.branches.awaiting import SleepCall

            return SleepCall(timeline, name, duration).begin(use)
        waits.sleep(self._journal, name, duration)
        return EndedSleep()

    async def _sleep_async(self, name: str, duration: int, *, is_folded: bool = False) -> None:
        from zcluster.jobs.workflow.branches import awaiting

        if timeline := awaiting.timeline_for_wait(self._journal, name):
            await awaiting.SleepCall(timeline, name, duration, is_folded=is_folded).wait()
        else:
            waits.sleep(self._journal, name, duration)

    def receive(self, name: str, timeout: Duration | datetime | None = None, *, keep: bool = False) -> Any:
        """Return the next value of `job.send(name, value)`, or None after `timeout`. Waits as `sleep` does.

        The value may have been sent at any earlier time. Unlike other steps, this one may be repeated under its name,
        and then returns the values in the order of sending. In an `async def`, await `run.aio.receive` instead.

        In a retry, the Nth call for a name gets what the Nth got before. So the timeout of a `run.aio.receive` is final
        once a later call has got a message of that name.

        Args:
            keep: after the timeout, `send` keeps a value for the next call, instead of returning False.

        Raises:
            InvalidInput: a name is received more than once, and at least once inside the function of a step.
        """
        duration = waits.remaining_timeout(timeout)
        if use_of_result() is Use.AWAITED:
            self._refuse_await(f"run.receive({name!r})", f"run.aio.receive({name!r})")
        return self._receive(name, duration, checked_flag("keep", keep))

    def _refuse_await(self, call: str, awaitable: str) -> NoReturn:
        """Fail the job now, and not with a TypeError after its wait."""
        self._enter()
        self._journal.halt(WrongType(f"{call} cannot be awaited; write `await {awaitable}`, deploy, and retry the job"))

    def _receive(self, name: str, timeout: int | None, keep: bool) -> Any:
        return waits.take(self._journal, self._begin_receive(name, keep), timeout)

    async def _receive_async(self, name: str, timeout: int | None) -> Any:
        return await self._await_arrival(self._begin_receive(name, keep=True), timeout)

    async def _await_arrival(self, arrival: Arrival, timeout: int | None) -> Any:
        from zcluster.jobs.workflow.branches import awaiting

        if timeline := awaiting.timeline_for_wait(self._journal, arrival.wait.step):
            return await awaiting.arrival(timeline, arrival, timeout)
        return waits.take(self._journal, arrival, timeout)

    def _begin_receive(self, name: str, keep: bool) -> ReceiveCall:
        journal, names = self._journal, self._names
        number = names.received.get(checked_name("the name of a signal", name), 0) + 1
        if number == 1:
            self._begin(name, "receive")
        else:
            self._enter()
            self._note_step(messages.step_name(name, number))
        self._check_counted(name, number)
        names.received[name] = number
        journal.has_received = True
        if keep or journal.record.generation:
            names.kept.add(name)
        if name in names.kept and not enclosing_step.get():
            journal.fallbacks.note_call(messages.step_name(name, number))
        return ReceiveCall(journal, name, number, name in names.kept)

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

    # -- children and transactions ------------------------------------------------------------------------------------
    def options(self, **chosen: Unpack[RunOptions]) -> ChildOptions:
        """Return a view with options for its `step` or its `enqueue`.

        A step takes `retries`, `backoff`, `backoff_max`, `jitter` and `retry_on`, as `zcluster.job` does. Its `timeout`
        ends each try with `TaskTimeout`. A plain function then runs on a thread, which that cannot stop.

        A child takes those of `Jobs.options`. If another job of the same function has the `id` or `unique` text, it
        stands in for the child. A `delay` that has become negative counts as 0.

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
        """Enqueue a child job, once until this job restarts. The child stays while this job may need it.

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
        name = compensations.own_name(name)
        signature = children.result_signature(target)
        stored = self._begin(name, "enqueue")
        if stored is None:
            journal.flush_history()
            chosen = children.inherit_metadata(chosen, journal.record.metadata)
            stored = children.store(journal, name, children.child_call(target, args, kwargs, chosen))
        queue, child_id = decode_plain(stored)
        journal.fan_out.add(name)
        child = ChildName(name, queue, child_id, signature)
        return Child(
            self, queue, child_id, partial(self._child_result, child), partial(self._child_result_async, child)
        )

    def _child_result(self, child: ChildName, timeout: int | None) -> Any:
        return waits.take(self._journal, self._begin_result(child, timeout), timeout)

    async def _child_result_async(self, child: ChildName, timeout: int | None) -> Any:
        return await self._await_arrival(self._begin_result(child, timeout), timeout)

    def _begin_result(self, child: ChildName, timeout: int | None) -> ResultCall:
        self._enter()
        self._journal.caught.note_call(child.step)
        return ResultCall(self._call_of(child.step), child, self._journal.fan_out, timeout is not None)

    @contextmanager
    def transaction(self, name: str) -> Iterator[Transaction]:
        """Yield a store transaction that is committed when the block ends, and applied once until the job restarts.

        The block itself runs in every run of the job, but its operations have results only in the run that commits it.

        The error of a failed operation is passed on. After any such error, nothing is applied.

        Raises:
            Conflict: A comparison fails.
            LimitReached: A limit refuses the transaction. If that is the quota, the job runs again each second
                instead, unless it has `rerun=False`.
            Timeout, NoQuorum, Unknown: The store has not answered, and the job has `rerun=False`.
        """
        journal = self._journal
        name = compensations.own_name(name)
        stored, transaction = self._begin(name, "transaction"), journal.transaction()
        add_write(transaction, journal.step_write(name, "transaction", NONE))
        try:
            yield transaction
            if len(transaction.otherwise):
                raise InvalidInput("the transaction of a job has no `otherwise`; catch Conflict instead")
        except Exception:
            self._names.used.discard(name)
            raise
        call = self._call_of(name)
        with call.answering(), call.attempting():
            if stored is None:
                for key, value in call.success_keys():
                    transaction.put(key, value or b"")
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
        except Timeout, NoQuorum, Unknown:
            if not journal.may_rerun:
                raise
            journal.end(Suspend())  # the next claim fences this transaction, and that run finds out its fate
        except LimitReached as error:
            if not journal.may_rerun or not quota.is_store_full(error):
                raise
            # A transaction can be sent only once, so the next run builds it again.
            LOGGER.warning("a job is waiting for the store: %s", error)
            time.sleep(FULL_STORE_PAUSE_S)
            journal.end(Suspend())
        journal.check_claim()
        if journal.get(journal.data.steps + name) is None:
            raise Conflict(f"a comparison of the transaction {name!r} has failed, so nothing was changed")

    # -- the bookkeeping of steps -------------------------------------------------------------------------------------
    def _begin(self, name: str, kind: str, is_shared: bool = False) -> bytes | None:
        """Reserve the name of a step, and return its stored value if it has one."""
        self._enter()
        stored = self._names.reserve(name, kind, is_shared)
        self._note_step(name)
        self._compensations.note_step()
        if kind != "sleep":
            self._journal.caught.note_call(name)
            if not enclosing_step.get():
                self._journal.fallbacks.note_call(name)
        timeline = self._journal.timeline
        if timeline is not None and timeline.is_in_body():
            timeline.note_call(name)
            if kind not in ("step", "sleep"):  # a step does this when it begins, which may be later
                timeline.wait_for_kept()
        return None if stored is None else stored.value

    def _note_step(self, name: str) -> None:
        journal = self._journal
        journal.provenance.reached.add(name)
        stored = journal.steps.get(name)
        if stored is None:
            journal.fan_out.is_collecting = False
        else:
            self._progress.note_replayed_step()
        self._names.latest_at = max(self._names.latest_at, NEVER if stored is None else stored.at)
        self._names.total += 1
        if self._names.total == restarting.LONG_HISTORY:
            restarting.warn_of_long_history(journal)

    def _call_of(self, name: str) -> Call:
        number = self._names.count_call(name)
        return Call(self._journal, name, number, self._names.used, first=number)

    def _enter(self, *, may_be_late: bool = False) -> None:
        """Prepare for a step or a wait. The first one makes the job a workflow."""
        journal = self._journal
        if not may_be_late:
            check_in_time()
        journal.check_going()
        with self._preparing:
            if journal.before_wait is None:
                journal.begin_workflow()
                _ = self._names, self._progress, self._unawaited, self._compensations  # before threads can race
                if self._job_function is not None:
                    parameters.keep(journal, signature_of(self._job_function))
                journal.before_wait = self._before_wait
                self._progress.begin_workflow()
        if journal.timeline is not None:
            journal.timeline.enter()
        self._unawaited.check_discarded()

    def _note_return(self) -> None:
        """Finish a workflow whose function has returned."""
        self._unawaited.check_at_return()
        self._progress.finish()

    def _release(self) -> None:
        """Note the steps that go on, and let go of the run's data, once its outcome is known."""
        if self._journal.before_wait is not None or self._journal.single_file:
            threads.leave_behind(self._journal)
        if self._journal.before_wait is not None:
            self._unawaited.release()
        self._journal.release()
        if self._journal.single_file:  # only now is an executor in the function's variables freed
            threads.hold_for_executors(self._journal)

    def _before_wait(self) -> None:
        deadlines.keep_displaced(self._journal)
        self._journal.provenance.note_wait()
        self._uncommitted.note_wait()


class RunOptions(EnqueueOptions, StepOptions, total=False):
    """The keywords of `Run.options`."""


class ChildOptions:
    """The options for steps or children of a workflow, from `Run.options`."""

    def __init__(self, run: Run, chosen: Options, for_steps: Mapping[str, Any] | None = None) -> None:
        self._run = run
        self._chosen = chosen
        self._for_steps = for_steps or {}

    def options(self, **chosen: Unpack[RunOptions]) -> ChildOptions:
        """Return a view with further options. See `Run.options`."""
        if chosen.get("connection") is not None:
            raise WrongType("a child takes no connection; in a step, use run.client.jobs.options(connection=...)")
        for_children: dict[str, Any] = dict(chosen)
        for_steps = {name: for_children.pop(name) for name in step_retries.NAMES if name in chosen}
        if for_children.get("delay") is not None:
            for_children["delay"] = waits.remaining("delay", for_children["delay"]) / SECOND
        return ChildOptions(self._run, self._chosen.updated(for_children), {**self._for_steps, **for_steps})

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `Run.step`, and call the function again if it raises an exception. A back-off occupies no worker.

        The exception of the last try is passed on. `Abort` and `Retry` are passed on at once.

        Raises:
            InvalidInput, WrongType: an option is invalid, or is one for children.
        """
        run = self._run
        if self._chosen != NO_OPTIONS:
            raise WrongType(
                f"a step takes only the options {', '.join(step_retries.NAMES)}; the others are for enqueue"
            )
        name = compensations.own_name(name)
        spec = step_retries.checked(self._for_steps)
        step = run._retried_step(name, spec, function, args, kwargs)
        is_async = inspect.iscoroutinefunction(function)
        result: T = run._hand_out(name, step, use_of_result()) if is_async else step()
        return result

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
        for option in self._for_steps:
            raise WrongType(f"a child has no option {option!r}; give it to @zcluster.job")
        return self._run._enqueue(name, function, args, kwargs, self._chosen)


class Child[T]:
    """A job that a workflow has enqueued with `Run.enqueue`. `id` and `queue` identify it for `client.jobs.get`."""

    def __init__(
        self,
        run: Run,
        queue: str,
        job_id: str,
        result: Callable[[int | None], T],
        result_async: Callable[[int | None], Awaitable[T]],
    ) -> None:
        self.queue = queue
        self.id = job_id
        self._run = run
        self._result = result
        self._result_async = result_async

    def result(self, timeout: Duration | datetime | None = None) -> T:
        """Return the child's result. Until it has one, the workflow waits as in `Run.sleep`.

        If the child's failure makes the workflow fail, a retry of the workflow retries the child. In an
        `async def`, await `run.aio.result(child)` instead.

        A workflow that catches `JobFailed` has handled the failure, and the child stays failed. An exception that
        contains the `JobFailed`, or was raised from it, does not handle it.

        If another job stands in for the child (see `Run.options`), the workflow never retries it, and notices its end
        within 30 seconds. A workflow that only collects results, and has eight, may notice a further child's end up to
        10 seconds late. The last child wakes it at once.

        Raises:
            JobFailed, JobCancelled: the child has no result.
            Timeout: it has not ended in time, and goes on.
            Conflict: it has the workflow's `key`, and so cannot begin before the workflow has ended.
        """
        if use_of_result() is Use.AWAITED:
            self._run._refuse_await("child.result()", "run.aio.result(child)")
        return self._result(waits.remaining_timeout(timeout))

    def __repr__(self) -> str:
        return f"<zcluster child job {self.id!r}>"
