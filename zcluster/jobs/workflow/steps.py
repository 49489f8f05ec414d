"""One call of a step: its stored result or failure, and the storing of a new one.

    step/NAME                          the result, as `values` encodes it
    outcome/exact NAME                 a pickle of the result, if that encoding loses a type such as a tuple
    outcome/inside NAME                the name of the step in whose function it was called
    outcome/failure EPOCH CALL NAME    the exception of the step's Nth call in a run
    outcome/call NAME                  a Success, if it was inside a step, or an earlier call had the same name

A step that has succeeded never looks like a failed one. If its result cannot be stored or read, the job is halted.
"""

import inspect
import operator
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from zcluster.base import tracing
from zcluster.base.raising import origins
from zcluster.coordination import values as pickles
from zcluster.errors import Conflict, TooLarge, WrongType
from zcluster.jobs.databases.watching import watch_writes
from zcluster.jobs.databases.writes import Block
from zcluster.jobs.model import records
from zcluster.jobs.model.transitions import Keys
from zcluster.jobs.retries import Retry
from zcluster.jobs.values import Signature
from zcluster.jobs.workflow import threads
from zcluster.jobs.workflow.caught import Scope, next_order
from zcluster.jobs.workflow.journal import ENDINGS, LOGGER, enclosing_step, reading, setting, step_write
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.successes import Success, success_of
from zcluster.jobs.workflow.uncommitted import UncommittedSteps, transactions_without_autocommit

FAILURE_HEADER_BYTES: Final = records.STEP_HEADER_BYTES + len("failure")

enclosing_tries: Final[ContextVar[str]] = ContextVar("zcluster.jobs.tries", default="")
"""The numbers of the current tries of the enclosing steps, if they are retried. Each try has its own inner failures."""


class Encoded(NamedTuple):
    value: bytes
    pickle: bytes = b""


def encode_result(name: str, signature: Signature, result: object) -> Encoded:
    """Encode the result of a step, or raise WrongType."""
    what = f"the result of step {name!r}"
    if inspect.iscoroutine(result):
        result.close()
        raise WrongType(f"{what} is a coroutine; pass the `async def` itself to the step, and await the step")
    value, change = signature.result.encode_loosely(result, what)
    if not change:
        return Encoded(value)
    try:
        pickle = pickles.dump(result)
        pickles.load(pickle)
    except Exception:
        raise WrongType(f"{what} would come back different: {change}") from None
    return Encoded(value, pickle)


@cache
def _warn_of_lost_order(function: str) -> None:
    LOGGER.warning(
        "%s runs steps side by side on its own threads or event loop, so the order of their ends is not stored. If it "
        "depends on that order, a later run may take a second path. In that case put the whole race inside one step, "
        "or make the job an `async def` and use asyncio.to_thread",
        function,
    )


def _is_interrupted() -> bool:
    """Return whether the caller handles an interruption, or an exception of the clean-up after one."""
    error = sys.exception()
    if error is None:
        return False
    return any(not isinstance(origin, (Exception, *ENDINGS)) for origin in origins(error))


@dataclass(eq=False)
class Call:
    """One try of something that may fail: a step, a transaction, or the `result` of a child.

    Attributes:
        number: counts the calls with this name in a run, from 1.
        used_names: the names that the run may not use again.
        first: the number of its first try, if the step has retries; or else `number`.
        digest: see `digests`. It is empty unless a Success needs it.
        is_shared: it gets the result of an equal call inside another step.
        order: that of its first try; see `caught`.
        began: the time at which it was last attempted.
        is_clean_up: it is made while an interruption, such as a cancellation, passes through the workflow.
    """

    journal: RunState
    name: str
    number: int
    used_names: set[str]
    first: int = field(kw_only=True)
    digest: bytes = field(default=b"", kw_only=True)
    is_shared: bool = field(default=False, kw_only=True)
    order: int = field(default_factory=next_order, kw_only=True)
    began: int = field(default=0, init=False)
    tries: str = field(default_factory=enclosing_tries.get, init=False)
    is_clean_up: bool = field(default_factory=_is_interrupted, init=False)

    @property
    def later_success(self) -> Success | None:
        """The Success of a later, different call of this name. This one must then end as before, also in a retry."""
        success = success_of(self.journal, self.name)
        if success is None or self.first >= success.first or (self.digest and self.digest == success.digest):
            return None
        return success

    @property
    def serial(self) -> str:
        """An id that distinguishes this try from all other tries of steps with the same name."""
        if success := self.later_success:
            return f"{success.epoch} {self.number}{success.tries}"
        epoch, tries = self.scope
        return f"{epoch} {0 if self.is_shared else self.number}{tries}"

    @property
    def scope(self) -> Scope:
        return self.journal.caught.scope_of(self.name, self.tries)

    @property
    def failure_name(self) -> str:
        return f"failure {self.serial} {self.name}"

    def success(self) -> bytes:
        seconds, is_timeout = self.journal.cancelled_after.get(self.name, (None, False))
        cancelled_after = seconds if is_timeout or self.digest else None  # only a timeout is sure to come again
        return records.encode(Success(self.digest, *self.scope, self.first, cancelled_after))

    def success_keys(self) -> Keys:
        """Return the keys to store with this call's result."""
        if self.first == 1 and not self.digest:
            return ()
        write = step_write(f"{self.journal.data.outcomes}call {self.name}", "call", self.success())
        return ((write.key, write.value),)

    def repeat_failure(self) -> None:
        """Raise the exception that an earlier run has stored for this call, if there is one since the last retry."""
        stored = self.journal.outcomes.get(self.failure_name)
        if stored is not None:
            from zcluster.jobs.replay import load_exception

            with reading(self.journal, f"the stored exception of step {self.name!r}"):
                error = load_exception(stored.value)
            raise error

    def is_after_cancellation(self) -> bool:
        """Return whether this call cleans up after the job was cancelled. It stores nothing, so that the rest runs."""
        if not self.is_clean_up or not self.journal.is_cancelled():
            return False
        LOGGER.warning(
            "job %s was cancelled, so its step %r is not stored, and the clean-up ends with the process. To make a "
            "clean-up certain, register it with run.undo",
            self.journal.id,
            self.name,
        )
        return True

    def store_failure(self, error: Exception) -> None:
        from zcluster.jobs.replay import PICKLE_BYTES_MAX, dump_exception

        if self.journal.after_landing is not None or self.is_after_cancellation():
            return
        size_bytes_max = min(PICKLE_BYTES_MAX, self.journal.value_bytes_max) - FAILURE_HEADER_BYTES
        self.journal.caught.settle(error, self.name)
        self.journal.flush_history()  # the step may have failed because it was cancelled
        self.journal.store_outcome(self.failure_name, "failure", dump_exception(error, size_bytes_max), self.began)

    @contextmanager
    def attempting(self) -> Iterator[None]:
        """Store the exception of the block, or raise the stored one. The function may then try that step again."""
        self.began = time.time_ns()
        with setting(enclosing_step, self.name):
            try:
                self.repeat_failure()
                yield
            except Exception as error:
                self.journal.leftovers[self.name].append(self.journal.data.outcomes + self.failure_name)
                self.used_names.discard(self.name)
                self.journal.fallbacks.failures.append(error)
                if not isinstance(error, Retry) and self.failure_name not in self.journal.outcomes:
                    self.store_failure(error)
                raise

    @contextmanager
    def answering(self) -> Iterator[None]:
        """Surround the whole call, and note an exception with which it returns to the workflow."""
        caught = self.journal.caught
        try:
            yield
        except ENDINGS:
            raise
        except BaseException as error:
            caught.note_end(error, self.name, self.order)
            if isinstance(error, Exception) and self.failure_name in self.journal.outcomes:
                caught.note_failure(self.name, self.tries)
            raise


@dataclass(eq=False)
class StepCall(Call):
    """One call of `Run.step`. `function` has its arguments.

    Attributes:
        limit: calls the function; see `time_limits`.
        is_retried: for a folded try, tells whether another one follows an exception; see `step_retries`.
    """

    function: partial[Any]
    signature: Signature
    uncommitted: UncommittedSteps
    limit: Callable[[Callable[[], Any]], Any] = operator.call
    is_retried: Callable[[Exception], bool] | None = None
    _block: Block | None = None
    _has_result: bool = False

    @property
    def event_name(self) -> str:
        return f"step {self.number} {self.name}"

    def ended_at(self) -> int | None:
        """Return the time at which this call has ended in an earlier run, if it has."""
        stored = self.journal.outcomes.get(self.failure_name) or self.journal.steps.get(self.name)
        return None if stored is None else stored.at

    def warn_if_concurrent(self) -> None:
        """Warn if this step, whose end has no place in a history, begins beside another."""
        if self.journal.in_flight and not enclosing_step.get():
            _warn_of_lost_order(self.journal.record.function)

    def replay(self) -> Any:
        """Return the stored result, or raise the stored exception."""
        journal = self.journal
        with self.attempting(), reading(journal, f"the step {self.name!r}"):
            if self.first > 1 and success_of(journal, self.name) is None:  # release 0.7.0 has stored none
                journal.store_outcome(f"call {self.name}", "call", self.success())
            if self.number > self.first and self.later_success:
                raise Conflict("its result belongs to a later call of that name; give each call a name of its own")
            if exact := journal.outcomes.get(f"exact {self.name}"):
                return pickles.load(exact.value)
            return self.signature.decode_result(journal.steps[self.name].value, in_workflow=True)

    def run(self) -> Any:
        """Run or replay the step of a plain function."""
        with self.answering():
            if self.ended_at() is not None:
                return self.replay()
            with self.journal.flying(self):
                with self.calling():
                    result = self.limit(self.function)
                self.store(result)
        return result

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Surround the call of the function."""
        self.journal.flush_history()
        threads.before_step(self.journal, self.name, self.function)
        self.journal.fallbacks.warn_if_replaced(self.name)
        spans = tracing.active()
        span = nullcontext() if spans is None else spans.step(self.name, self.function)
        arguments = (*self.function.args, *self.function.keywords.values())
        with self.uncommitted.calling(self.name, arguments) as transactions:
            with span, self.attempting(), watch_writes() as self._block:
                yield
            transactions += transactions_without_autocommit(self.name, self._block)

    def store(self, result: object) -> None:
        """Store the function's result, once its SQL writes are committed."""
        journal, name = self.journal, self.name
        if self.is_after_cancellation():
            return
        try:
            encoded = encode_result(name, self.signature, result)
            journal.check_size(encoded.value + encoded.pickle, f"the result of step {name!r} has")
        except (WrongType, TooLarge) as error:
            journal.halt(error)
        write = journal.step_write(name, "step", encoded.value, self.began)
        write = replace(write, others=write.others + self.success_keys())
        if encoded.pickle:
            exact = step_write(f"{journal.data.outcomes}exact {name}", "exact", encoded.pickle)
            write = replace(write, others=(*write.others, (exact.key, exact.value)))
        assert self._block is not None
        self.uncommitted.store(name, write, self._block)
        self._has_result = True
        if self.number == 1:
            journal.returned.add(name)

    def free_name(self) -> None:
        """Let the workflow try a cancelled step again. If it had just ended, the next call gets its result."""
        self.used_names.discard(self.name)
        if self._has_result:
            self.journal.read_again(self.name)
