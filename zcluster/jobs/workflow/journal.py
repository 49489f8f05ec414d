"""A run's access to the store: reading the job's steps, and writing under the fence of its claim.

Every write compares the job's record with the claim that started this run. So a run that was cancelled or replaced
stores nothing: it gets `Replaced` instead. While the store is unavailable or full, a call waits for it.
The one exception is `commit_effect`, for the steps that a run has left behind.

The parts of a workflow build on the journal, which knows none of them. `run_state` holds them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

from msgspec.structs import replace

from zcluster.base.raising import drop_traceback
from zcluster.client.steps import Steps, run
from zcluster.errors import Busy, NoQuorum, Timeout, Unknown, WrongType
from zcluster.jobs.calls.overview import has_compensations
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.records import FORMAT, DataKeys, JobRecord, QueueKeys, StepRecord, Wait
from zcluster.jobs.model.request import CLOCK, check_size
from zcluster.jobs.model.transitions import Declined, Restarted, Version, Write, add_write

if TYPE_CHECKING:
    import concurrent.futures
    import weakref
    from asyncio import Future

    from zcluster.client.kv.transaction import Transaction
    from zcluster.jobs.model.interface import JobClient

T = TypeVar("T")

LOGGER: Final = logging.getLogger("zcluster.jobs")
RETRY_S: Final = 0.2
UNAVAILABLE: Final = (Timeout, NoQuorum, Unknown, Busy)
DRAIN_POLL_S: Final = 0.005

enclosing_step: Final[ContextVar[str]] = ContextVar("zcluster.jobs.step", default="")
"""The name of the step whose function is being called."""
enclosing_limits: Final[ContextVar[tuple[threading.Event, ...]]] = ContextVar("zcluster.jobs.limits", default=())
"""For each enclosing try that `time_limits` has put on a thread, an event that is set when it times out."""


class Suspend(BaseException):
    """Ends a run that has to wait. It is not an `Exception`, so that `except Exception` lets it pass."""

    def __init__(self, wait: Wait | None = None) -> None:
        super().__init__("the job waits, and will run again from its beginning")
        self.wait = wait


class Restart(Suspend):
    """Ends a run whose job is to begin again."""

    def __init__(self, outcome: Restarted) -> None:
        super().__init__()
        self.outcome = outcome


class Decline(Suspend):
    """Ends a run whose job does not fit this host's code, and is left to another host."""

    def __init__(self, outcome: Declined) -> None:
        super().__init__()
        self.outcome = outcome


class Replaced(BaseException):
    """Ends a run whose job was cancelled, or given to another job runner."""


class Halt(BaseException):
    """Ends a run that cannot go on correctly. The job fails with `error`, past any handler and without retries."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class Unfit(Halt):
    """Ends a run whose stored history does not fit the code. A deploy can mend that, so no compensation runs."""


Ending = Suspend | Replaced | Halt
ENDINGS: Final = (Suspend, Replaced, Halt)


@contextmanager
def setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            variable.reset(token)


def patiently[T](call: Callable[[], T]) -> T:
    """Repeat a call of the store, which must be safe to repeat, until the store carries it out."""
    warned = False
    while True:
        try:
            return call()
        except UNAVAILABLE as error:
            if not warned:
                warned = True
                LOGGER.warning("a job is waiting for the store: %s", error)
        time.sleep(RETRY_S)


def step_write(key: str, kind: str, value: bytes, began: int = 0) -> Write:
    """Return the write that stores a StepRecord once."""
    return Write(key, None, records.encode(StepRecord(FORMAT, kind, CLOCK.read(), value, began)))


class Journal:
    """The stored state of one job, as one run sees it. It connects to the store only if the run needs that.

    Attributes:
        record: the claim, decoded.
        has_data: the job may have data keys.
        early_kinds: the kinds of the steps and outcomes that have the form of release 0.5.0. `load` finds them.
        ending: the exception that ends this run. It counts even if the job's function swallows it.
        raised: the exception with which the job's function has ended.
        final_error: an exception that a retry would only repeat.
        failed_children: name -> queue and id, for each child whose failure this run has raised.
        has_received: this run has called `receive`.
        may_rerun: False once a job with `rerun=False` has begun. A fault must then not start it again.
        in_flight: the steps that have begun and are not stored yet, on any thread.
        threads: each call that a step has in progress on another thread -> that step.
        body_calls: each call that the body has in progress on a thread, outside steps -> the future that it awaits.
        single_file: those of these two kinds of calls whose executor has only one thread -> that executor.
        has_late_try: a try has timed out on its thread.
        has_noted_steps: this run has stored a note that holds the next one; see `threads`.
        shares_key: the job has both `overlap` and a `key`, so its abandoned calls can hold the next such job.
        key_notes: reads the notes of that key. None if no earlier job can have left a call in a retired process.
        has_failed: this run is over, and has ended with an exception of the job's function.
        was_stopped: the job runner has cancelled this run, an overlapping coroutine.
        after_landing: is set if this run has left steps behind, and is called when one of them ends; see `threads`.
        registering: is held while a compensation is being registered.
        waits_after_failure: a retry follows a failure, or another job may wait for this one's place in `concurrency`.
        outermost: each step that this run has called -> the outermost step around it or itself, and its function.
        abandoned: the steps of a saga's earlier runs that still ran when this one began -> their functions.
        timeout: the nanoseconds that a run may take; 0 means no limit.
        returned: the steps whose first call has returned in this run.
        leftovers: name -> the keys of that step's failures and back-offs that this run has come to.
        cancelled_after: name -> the seconds after which this run has last cancelled that step, and if by a timeout.
        backoffs: the back-offs of steps in which this run waits, by the name of their sleep.
        places: the waits that this run has come to; see `deadlines.place_of`.
        before_wait: is called before the run is suspended.
        code_version: returns the version of the code that runs now.
        enclosures: name -> the step in whose function this run has used that name, if it has in any.
    """

    code_version: Callable[[], str]
    has_data = False
    early_kinds: frozenset[str] = frozenset()
    has_received = False
    has_late_try = False
    has_noted_steps = False
    shares_key = False
    key_notes: Callable[[], dict[str, bytes]] | None = None
    has_failed = False
    was_stopped = False
    waits_after_failure = False
    timeout = 0
    may_rerun = True
    ending: Ending | None = None
    raised: BaseException | None = None
    before_wait: Callable[[], None] | None = None
    after_landing: Callable[[], None] | None = None
    final_error: Exception | None = None
    _ended_steps: frozenset[str] = frozenset()  # those in whose functions the ending was raised

    def __init__(self, keys: QueueKeys, job_id: str, claim: bytes, connect: Callable[[], JobClient]) -> None:
        self.keys = keys
        self.id = job_id
        self.record: JobRecord = records.JOB.read(job_id, claim)
        self.connect = connect
        self.failed_children: dict[str, tuple[str, str]] = {}
        self.in_flight: set[object] = set()
        self.threads: dict[object, str] = {}
        self.body_calls: dict[object, Future[Any]] = {}
        self.single_file: dict[concurrent.futures.Future[Any], weakref.ref[concurrent.futures.Executor]] = {}
        self.outermost: dict[str, tuple[str, str]] = {}
        self.abandoned: dict[str, str] = {}
        self.registering = threading.Lock()
        self.returned: set[str] = set()
        self.leftovers: defaultdict[str, list[str]] = defaultdict(list)
        self.cancelled_after: dict[str, tuple[float, bool]] = {}
        self.backoffs: dict[str, records.StepBackoff] = {}
        self.places: set[str] = set()
        self.enclosures: dict[str, str] = {}
        self._claim = claim

    @cached_property
    def data(self) -> DataKeys:
        return self.keys.data(self.id, self.record)

    # -- reading ------------------------------------------------------------------------------------------------------
    def get(self, key: str) -> bytes | None:
        return patiently(lambda: self.connect().kv.get(key))

    def read(self, make_steps: Callable[[], Steps[T]]) -> T:
        """Carry out steps that only read, and return their result."""
        return patiently(lambda: run(self.connect().kv, make_steps()))

    def signals(self) -> set[str]:
        """Return the names of the job's signals that are set."""
        prefix = self.keys.signal(self.data.ref, "")
        return {key.removeprefix(prefix) for key in patiently(lambda: self.connect().kv.list(prefix))}

    def stored_enclosure(self, name: str) -> str:
        """Return the step in whose function an earlier run has stored this one, or an empty string."""
        stored = self.outcomes.get(f"inside {name}")
        return "" if stored is None else stored.value.decode()

    def read_job(self) -> Version | None:
        """Return the job as it is stored now, or None if it was deleted."""
        value = self.get(self.keys.jobs + self.id) or b""
        record = records.JOB.try_read(value)
        return Version(self.id, value, record) if record and record.created == self.record.created else None

    def is_cancelled(self) -> bool:
        """Return whether the job has been cancelled since this run began."""
        value = self.get(self.keys.jobs + self.id)
        record = None if value in (None, self._claim) else records.JOB.try_read(value or b"")
        return record is not None and (record.state == "cancelled" or records.is_being_cancelled(record))

    def has_compensations(self) -> bool:
        return self.read(partial(has_compensations, self.keys, self.id, self.record))

    def is_replay(self) -> bool:
        """Return whether an earlier run of this job has stored a step or has waited."""
        record = self.record
        if record.wait is not None:
            return True
        has_run = record.attempt > 1 or record.started != record.first_started
        return has_run and bool(self.steps)

    @cached_property
    def steps(self) -> dict[str, StepRecord]:
        """The steps of earlier runs, by name."""
        return self.listed(self.data.steps)

    @cached_property
    def outcomes(self) -> dict[str, StepRecord]:
        """The stored facts other than steps, by name: failures of steps, results of children, and the like."""
        return self.listed(self.data.outcomes)

    def load(self) -> None:
        """Fill the cached properties, before several threads can ask for them."""
        _ = self.steps, self.outcomes, self.epoch

    def read_again(self, step: str) -> None:
        """Bring a step and its outcomes up to date, which this run may have stored."""
        outcomes = [(self.outcomes, self.data.outcomes, f"{kind} {step}") for kind in ("exact", "call")]
        for table, prefix, name in (*outcomes, (self.steps, self.data.steps, step)):
            if value := self.get(prefix + name):
                table[name] = records.STEP.read(name, value)

    @property
    def _attempt_name(self) -> str:
        record = self.record  # a retry changes one of these fields
        deferrals = f"+{record.deferrals}" if record.deferrals else ""
        undoing = "" if record.undoing is None else f"u{record.undoing.failures}"
        return f"{record.queued:x} {record.failures}{deferrals}{undoing}"

    @cached_property
    def epoch(self) -> str:
        """Names the runs that share their failures and their history. A retry begins a new epoch, except after a halt.

        A halt stores its epoch in the outcome "halt ATTEMPT". The next attempt claims that in "heir ATTEMPT".
        """
        own = self._attempt_name
        if self.record.undoing is not None:
            return own
        for name, halt in list(self.outcomes.items()):
            if halt.kind != "halt" or name == f"halt {own}":
                continue
            heir = name.replace("halt", "heir", 1)
            if heir not in self.outcomes:
                self.store_outcome(heir, "heir", own.encode())
            if self.outcomes[heir].value == own.encode():
                return halt.value.decode()
        return own

    def listed(self, prefix: str) -> dict[str, StepRecord]:
        listing = patiently(lambda: self.connect().kv.list(prefix))
        found = {}
        for key, value in listing.items():
            step = found[key[len(prefix) :]] = records.STEP.read(key, value)
            if records.is_early_step(value):
                self.early_kinds |= {step.kind}
        return found

    def check_claim(self) -> None:
        """Raise Replaced unless the job's record is still the claim of this run."""
        if self.get(self.keys.jobs + self.id) != self._claim:
            self.end(Replaced())

    def confirm_claim(self) -> None:
        """Write the job's claim again before a late start, because the job may be shown as waiting meanwhile.

        Raises:
            Replaced: If it has ended or the queue is paused.
        """
        key, sent = self.keys.jobs + self.id, None

        def attempt(write: Write) -> bool:
            transaction = self.connect().kv.transaction()
            add_write(transaction, transitions.unpaused(self.keys))
            add_write(transaction, write)
            return transaction.commit().succeeded

        value: bytes | None = self._claim
        while sent is None or value != sent.value:  # an attempt that seemed to fail may have been applied
            record = None if value is None else records.JOB.try_read(value)
            if value is None or record is None or (sent is not None and value == sent.expected):
                self.end(Replaced())
            sent = transitions.confirm(self.keys, Version(self.id, value, record), self.record, time.time_ns())
            if sent is None:
                self.end(Replaced())
            value = sent.value if patiently(partial(attempt, sent)) else self.get(key)
        assert sent.value is not None and sent.record is not None
        self._claim, self.record = sent.value, sent.record

    # -- writing ------------------------------------------------------------------------------------------------------
    @property
    def value_bytes_max(self) -> int:
        return self.connect().kv.backend.current_settings().value_bytes_max

    def check_size(self, value: bytes, subject: str) -> bytes:
        """Return the value if it fits into a step.

        Raises:
            TooLarge: The value and a step's header exceed `value_bytes_max`. `subject` begins the message.
        """
        check_size(value, subject, self.value_bytes_max, self.connect().kv.backend.command, records.STEP_HEADER_BYTES)
        return value

    def transaction(self) -> Transaction:
        """Return a transaction that fails unless this run still has the job."""
        transaction = self.connect().kv.transaction()
        self.fence(transaction)
        return transaction

    def fence(self, transaction: Transaction) -> None:
        """Make a transaction fail unless this run still has the job."""
        self.has_data = True
        transaction.compare(self.keys.jobs + self.id, self._claim)

    def commit(self, first: Write, *others: Write) -> bool:
        """Write a value that no other run writes, and the `others`. Return False if their comparison fails."""

        def attempt() -> bool:
            transaction = self.transaction()
            for write in (first, *others):
                add_write(transaction, write)
            return transaction.commit().succeeded

        if patiently(attempt):
            return True
        self.check_claim()
        stored = self.get(first.key)  # an earlier try may have been applied
        if stored not in (None, first.value):  # the task ran twice, and the other copy was first; its value counts
            self.end(Suspend())
        return stored is not None

    def commit_effect(self, write: Write) -> None:
        """Commit a step's result or a compensation. If it has outlasted this run, the first value of its key counts."""
        if self.after_landing is None:
            self.commit(write)
            return

        def attempt(job: Version) -> None:
            transaction = self.connect().kv.transaction()
            transaction.compare(self.keys.jobs + self.id, job.value)
            add_write(transaction, write)
            transaction.commit()

        while self.get(write.key) is None:
            job = self.read_job()
            if job is None or job.record.state in records.ENDED or job.record.generation != self.record.generation:
                return
            patiently(partial(attempt, job))

    def step_write(self, name: str, kind: str, value: bytes, began: int = 0) -> Write:
        """Return the write that stores a step of this job, with the name of the step that encloses it."""
        write = step_write(self.data.steps + name, kind, value, began)
        if outer := self.enclosures.get(name):
            inside = step_write(f"{self.data.outcomes}inside {name}", "inside", outer.encode())
            return replace(write, others=((inside.key, inside.value),))
        return write

    def warn_once(self, subject: str, text: str) -> None:
        """Log a warning, unless a run of this job has logged one on this subject."""
        if f"warned {subject}" not in self.outcomes:
            LOGGER.warning("%s", text)
            self.store_outcome(f"warned {subject}", "warned", b"")

    def store_outcome(self, name: str, kind: str, value: bytes, began: int = 0) -> None:
        """Store a fact that later runs must see too, other than a finished step, and add it to `outcomes`."""
        self.commit(step_write(self.data.outcomes + name, kind, value, began))
        self.outcomes[name] = StepRecord(FORMAT, kind, 0, value)

    def flush_history(self) -> None:
        """Store the order of the events so far. This comes before each effect that may depend on it."""

    def begin_once(self) -> bool:
        """Note that the job's function is about to be called. Return False if it has been called before."""
        self.may_rerun = False
        return self.get(self.data.begun) is None and self.commit(step_write(self.data.begun, "begun", b""))

    def start_claim(self) -> bool:
        """Note that the task of this claim has started. Return False if it has started before."""
        serial, earlier = b"%d " % self.record.serial, self.get(self.data.started)
        if earlier is not None and earlier.startswith(serial):
            return False
        return self.commit(
            Write(self.data.started, earlier, b"%s%d %s" % (serial, CLOCK.read(), CLOCK.process.encode()))
        )

    # -- ending -------------------------------------------------------------------------------------------------------
    def end(self, ending: Ending) -> NoReturn:
        """Raise the exception that ends this run, and remember it in case the job's function swallows it."""
        if self.ending is None or not isinstance(ending, Suspend):
            self.ending = ending
        self._ended_steps |= {enclosing_step.get()}
        self._note_ending()
        raise self.ending

    def _note_ending(self) -> None:
        """Tell the run's branches that it ends."""

    def _note_landing(self) -> None:
        """Tell the run's branches that no step is in flight any more."""

    def _handled_errors(self) -> list[BaseException]:
        """Return the exceptions that the job's function has caught."""
        return []

    def suspend(self, wait: Wait) -> NoReturn:
        if self.before_wait is not None:
            self.before_wait()
        self.end(Suspend(wait))

    def restart(self, outcome: Restarted) -> NoReturn:
        if self.before_wait is not None:
            self.before_wait()
        self.end(Restart(outcome))

    def decline_if_allowed(self, reason: str) -> None:
        """End the run and leave the job to another host, if one has not tried it yet; see `runner.versions`."""
        if self.record.routing is None or not self.record.routing.may_decline:
            return
        self.flush_history()
        if self.before_wait is not None:
            self.before_wait()
        self.end(Decline(Declined(reason, has_begun=self.before_wait is not None)))

    def halt(self, error: Exception, kind: type[Halt] = Halt) -> NoReturn:
        """Fail the job in such a way that a retry continues on the same path."""
        self.keep_path()
        self.end(kind(error))

    def keep_path(self) -> None:
        """Let the next attempt continue on the path of this one, with its failures and its order of events."""
        self.flush_history()
        name = f"halt {self._attempt_name}"
        if name not in self.outcomes:
            self.store_outcome(name, "halt", self.epoch.encode())

    def release(self) -> None:
        """Let go of the run's data once its outcome is known.

        The parts of a workflow refer to each other, so only the garbage collector frees them. They must not keep the
        stored results, or the function's variables in a traceback. A thread that outlives the run reads the steps anew.
        """
        errors = [self.raised, self.ending, self.final_error, *self._handled_errors()]
        if isinstance(self.ending, Halt):
            errors.append(self.ending.error)
        for error in errors:
            if error is not None:
                drop_traceback(error)
        self.raised = None
        vars(self).pop("steps", None)
        vars(self).pop("outcomes", None)

    def check_going(self) -> None:
        """Raise the ending again, if the job's function has gone on. A step in flight may still make inner steps."""
        if self.ending is None:
            return
        if not self.is_draining() or enclosing_step.get() in ("", *self._ended_steps):
            self.end(self.ending)

    def is_draining(self) -> bool:
        """Return whether the run is ending, but may still store the steps that are in flight."""
        return isinstance(self.ending, Suspend | Halt)

    @contextmanager
    def flying(self, step: object) -> Iterator[None]:
        """Count a step as in flight. It is added before the check, so that `drain` cannot miss it."""
        if not enclosing_limits.get():  # otherwise the enclosing step stands for it, until that times out
            self.in_flight.add(step)
        try:
            self.check_going()
            if self.has_failed and not enclosing_step.get() and self.has_compensations():
                raise Replaced  # it was queued in an executor, and could follow its compensation
            yield
        finally:
            self.land(step)

    def land(self, step: object) -> None:
        self.in_flight.discard(step)
        is_thread = self.threads.pop(step, None) is not None
        if self.after_landing is not None:
            self.after_landing()
        elif not self.in_flight and not is_thread:
            self._note_landing()

    def drain(self) -> None:
        """Wait for the steps that other threads have in flight, which the next run would otherwise repeat."""
        while self.in_flight and self.is_draining():
            time.sleep(DRAIN_POLL_S)


@contextmanager
def reading(journal: Journal, what: str) -> Iterator[None]:
    """Decline or halt the job if the block cannot decode a stored value. The workflow must not see a failed step."""
    try:
        yield
    except Exception as error:
        journal.decline_if_allowed(f"{what} cannot be read: {describe(error).error}")
        unfit = WrongType(f"the code no longer fits {what}: {error}. Mend the code, deploy it, and retry the job")
        unfit.__cause__ = error
        journal.halt(unfit, Unfit)
