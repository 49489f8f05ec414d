"""`Run.undo`: registering compensations, and running them when a job has failed for good or is cancelled.

    outcome/undo N      the Nth Compensation, from 1. For one that outlasted its run, N is the time
    outcome/undone N    it has run. The value is empty, or the error with which it has given up
    inherited/GEN/N     a copy of one from before a restart. N is negative, so that it runs after the newer ones
    outcome/renewed     a step or a wait has begun since the restart

A compensation is stored with its function and arguments, so running it needs no replay of the workflow, whose path a
retry or a deploy may have changed. Storing one sets the job's `undo_signal`, which `transitions` obeys.

Until a restarted job begins a step or a wait, a cancellation counts as one just before the restart, and also runs the
inherited compensations of other names. Any later, they would undo finished work.
"""

import inspect
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum
from functools import cached_property, partial
from hashlib import blake2b
from typing import Any, Final

from msgspec.structs import replace

from zcluster.base.signatures import read_signature
from zcluster.coordination import values as pickles
from zcluster.errors import Error, InvalidInput, TooLarge, Unpicklable, WrongType
from zcluster.jobs.calls.overview import listing
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.records import RENEWED, UNDO_OUTCOMES, UNDONE_OUTCOMES, Compensation
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.model.transitions import Raised, Write
from zcluster.jobs.options import NAME_LENGTH_MAX, checked_name
from zcluster.jobs.retries import Abort, Retry
from zcluster.jobs.workflow import child_ends, event_loop
from zcluster.jobs.workflow.journal import LOGGER, Journal, enclosing_step, setting, step_write

KIND: Final = "undo"
KEPT: Final = (
    ". Its compensations are kept for a retry; to give up and run them, use cancel() or `zcluster jobs cancel`"
)

_running: Final[ContextVar[int]] = ContextVar("zcluster.jobs.compensation", default=0)


class CompensationFailed(Error):
    """A compensation has raised an exception, which is the cause of this one."""


def encode(name: str, call: partial[Any], home: str = "") -> bytes:
    """Return the pickle of a compensation's call.

    Raises:
        WrongType: The function does not take these arguments, or they cannot be stored.
    """
    try:
        signature = read_signature(call.func)
    except ValueError:  # some built-in functions have none
        pass
    else:
        try:
            signature.bind(*call.args, **call.keywords)
        except TypeError as error:
            raise WrongType(f"the compensation {name!r} cannot be called with these arguments: {error}") from None
    try:
        return pickles.stamped(pickles.dump(call, f"the compensation {name!r}", home=home))
    except Unpicklable as error:
        raise WrongType(
            f"{error}. Pass a function of a module and plain arguments such as ids, and no lambda that uses `run`"
        ) from None


def checked_call(name: str, function: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> partial[Any]:
    checked_name("the name of a compensation", name)
    if not callable(function):
        raise WrongType(f"undo takes a function and its arguments, as in undo({name!r}, f, x), not its result")
    return partial(function, *args, **kwargs)


def _stored(journal: Journal) -> dict[int, Compensation]:
    """Return the compensations of earlier runs by number."""
    return {
        int(name.removeprefix(UNDO_OUTCOMES)): records.decode_compensation(outcome.value)
        for name, outcome in list(journal.outcomes.items())
        if outcome.kind == KIND
    }


class Registrations:
    """The calls of `Run.undo` in one run.

    A replay adds none. But a retry of the job or of a step may have a second effect, so there a call with another
    function or other arguments adds a compensation, although it has the same name.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._names: set[str] = set()
        self._lock = journal.registering
        self._count = 0
        self._stored_at: dict[str, int] = {}  # name -> when an earlier run has last registered it outside steps

    @cached_property
    def _registered(self) -> dict[tuple[str, str], list[Compensation]]:
        """The job's compensations, by name and enclosing step."""
        registered: dict[tuple[str, str], list[Compensation]] = {}
        for number, compensation in _stored(self._journal).items():
            registered.setdefault((compensation.name, compensation.step), []).append(compensation)
            self._count = max(self._count, number)
            if not compensation.step:
                at = self._journal.outcomes[f"{UNDO_OUTCOMES}{number}"].at
                self._stored_at[compensation.name] = max(at, self._stored_at.get(compensation.name, 0))
        return registered

    @cached_property
    def _handed_on(self) -> set[tuple[str, bytes]]:
        return {(one.name, one.call) for one in _inherited(self._journal).values()}

    def add(self, name: str, call: partial[Any], latest_step_at: int) -> None:
        """Store a compensation, unless an earlier run has. If it cannot be stored, fail the job past any handler.

        Args:
            latest_step_at: see `StepNames.latest_at`.
        """
        journal, step = self._journal, enclosing_step.get()
        with self._lock:
            earlier = self._registered.setdefault((name, step), [])
            if not step:
                if name in self._names:
                    raise InvalidInput(f"the compensation {name!r} comes twice in this run; put an id in its name")
                self._names.add(name)
                if any(compensation.epoch == journal.epoch for compensation in earlier):
                    return
            home = pickles.home_of(journal.connect())
            try:
                new = Compensation(name, step, journal.epoch, encode(name, call, home))
                is_replayed = not step and latest_step_at <= self._stored_at.get(name, 0)
                if not any(_is_same(one.call, new.call, home, is_replayed=is_replayed) for one in earlier):
                    self._store(new)
                    earlier.append(new)
            except (WrongType, TooLarge) as error:
                journal.halt(error)

    def note_step(self) -> None:
        """Drop the inherited compensations, because a step or a wait begins."""
        journal = self._journal
        with self._lock:
            if records.is_just_restarted(journal.record) and RENEWED not in journal.outcomes and self._handed_on:
                journal.store_outcome(RENEWED, RENEWED, b"")

    def _store(self, compensation: Compensation) -> None:
        journal = self._journal
        value = journal.check_size(records.encode(compensation), f"the compensation {compensation.name!r} has")
        journal.flush_history()
        number = self._count + 1 if journal.after_landing is None else CLOCK.read()
        write = step_write(f"{journal.data.outcomes}{UNDO_OUTCOMES}{number}", KIND, value)
        signal = transitions.undo_signal(journal.keys, journal.id, journal.record)
        journal.commit_effect(replace(write, others=((signal, b""),)))
        self._count += 1
        is_late = journal.record.generation == 1 and RENEWED in journal.outcomes  # once for each job
        if is_late and (compensation.name, compensation.call) in self._handed_on:
            LOGGER.warning(
                "a cancellation soon after a restart would miss the compensation %r. If it must always run, register "
                "it before the first step or wait",
                compensation.name,
            )


def _is_same(earlier: bytes, new: bytes, home: str, *, is_replayed: bool) -> bool:
    """Return whether two stored calls are one compensation. In doubt they are not, so that none is lost.

    Args:
        is_replayed: every step before the new call was replayed. A deploy, or a step that has changed an object, then
            explains a difference in anything but the values that both calls pass.
    """
    if earlier == new:
        return True
    try:
        first, second = pickles.load(earlier, home=home), pickles.load(new)
        if pickles.dump(first) == pickles.dump(second):  # they may have differed only in their home
            return True
        return is_replayed and _are_alike(_passed_values(first), _passed_values(second))
    except Exception:
        return False


def _passed_values(call: partial[Any]) -> list[object]:
    """Return the name of a call's function, its arguments, and what the function has captured."""
    function = call.func
    cells = [cell.cell_contents for cell in getattr(function, "__closure__", None) or ()]
    is_local = inspect.isfunction(function) and "<" in function.__qualname__
    defaults = function.__defaults__ if is_local else None
    return [getattr(function, "__qualname__", function), cells, defaults, call.args, call.keywords]


def _are_alike(first: Any, second: Any) -> bool:
    """Compare two values. Objects may be of two versions of a class, so only the fields that both have count."""
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(_are_alike, first, second))
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(_are_alike(first[key], second[key]) for key in first)
    if type(first).__qualname__ != type(second).__qualname__:
        return False
    if isinstance(first, Enum):
        return bool(first.name == second.name)
    if inspect.isroutine(first) or not getattr(first, "__dict__", None):
        return bool(first == second)
    return all(_are_alike(vars(first)[name], vars(second)[name]) for name in vars(first).keys() & vars(second).keys())


def kept(journal: Journal, raised: Raised, advice: str = "") -> Raised:
    """Turn a failure into one that runs no compensation, and says so."""
    if journal.record.undoing is None and journal.has_compensations():
        headline = raised.error.partition("\n\n")[0].removesuffix(KEPT)  # a child's error may have both
        raised = replace(raised, error=headline + advice + KEPT)
    return replace(raised, is_unfit=True)


def hand_on(journal: Journal) -> None:
    """Copy the compensations of a job that restarts, whose history is about to be deleted."""
    prefix = journal.data.outcomes + UNDO_OUTCOMES
    inherited = journal.data.inherited(journal.record.generation + 1)
    stored = journal.read(partial(listing, prefix))
    for key, value in stored.items():
        copy = f"{inherited}{int(key.removeprefix(prefix)) - len(stored) - 1}"
        journal.commit(Write(copy, journal.get(copy), value))


def _inherited(journal: Journal) -> dict[str, Compensation]:
    """Return what `hand_on` has copied, by the name that each would have among the outcomes."""
    copies = journal.listed(journal.data.inherited(journal.record.generation))
    return {UNDO_OUTCOMES + number: records.decode_compensation(copy.value) for number, copy in copies.items()}


def _inherit(journal: Journal) -> None:
    renewed = {compensation.name for number, compensation in _stored(journal).items() if number > 0}
    for name, compensation in _inherited(journal).items():
        if name not in journal.outcomes and compensation.name not in renewed:
            journal.store_outcome(name, KIND, records.encode(compensation))


# -- running them -----------------------------------------------------------------------------------------------------
def run_all(journal: Journal) -> None:
    """Call the remaining compensations of a job, newest first.

    Raises:
        CompensationFailed: One of them has raised an exception. The next run begins with it.
    """
    for number, compensation in _remaining(journal):
        with _calling(journal, number, compensation):
            result = pickles.load(compensation.call, home=pickles.home_of(journal.connect()))()
            if inspect.iscoroutine(result):
                event_loop.run(result)


async def await_all(journal: Journal) -> None:
    """Like `run_all`, on the running loop."""
    for number, compensation in _remaining(journal):
        with _calling(journal, number, compensation):
            result = pickles.load(compensation.call, home=pickles.home_of(journal.connect()))()
            if inspect.isawaitable(result):
                await result


def own_name(step: str) -> str:
    """Return the name under which a step is stored. Each compensation has names of its own."""
    number = _running.get()
    if not number:
        return step
    suffix = f" (undo {number})"
    if len(checked_name("the name of a step", step)) + len(suffix) > NAME_LENGTH_MAX:
        return f"{step[: NAME_LENGTH_MAX // 2]} {blake2b(step.encode(), digest_size=8).hexdigest()}{suffix}"
    return step + suffix


def _remaining(journal: Journal) -> list[tuple[int, Compensation]]:
    assert journal.record.undoing is not None
    if journal.record.undoing.is_given_up:
        return []
    child_ends.wait_for_children(journal)
    if journal.record.undoing.inherits and RENEWED not in journal.outcomes:
        _inherit(journal)
    stored = _stored(journal)
    distinct = {(one.name, one.step, one.call): number for number, one in stored.items()}  # a late one may be a copy
    numbers = [number for number in distinct.values() if f"{UNDONE_OUTCOMES}{number}" not in journal.outcomes]
    return [(number, stored[number]) for number in sorted(numbers, reverse=True)]


@contextmanager
def _calling(journal: Journal, number: int, compensation: Compensation) -> Iterator[None]:
    """Surround the call of a compensation, and store that it has run. For its inner steps, it counts as a step."""
    began, failure = time.time_ns(), ""
    try:
        with setting(enclosing_step, f"{compensation.name}\tundo {number}"), setting(_running, number):
            yield
    except Retry:
        raise
    except Abort as error:
        failure = describe(error).error
        LOGGER.exception("job %s has given up its compensation %r", journal.id, compensation.name)
    except Exception as error:
        raise CompensationFailed(f"{compensation.name!r} has raised {describe(error).error}") from error
    journal.check_going()  # the function may have swallowed a wait
    journal.store_outcome(f"{UNDONE_OUTCOMES}{number}", "undone", failure.encode(), began)
