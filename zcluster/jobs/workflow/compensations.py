"""`Run.undo`: registering compensations, and running them when a job has failed for good or is cancelled.

    outcome/undo N      the Nth Compensation, from 1
    outcome/undone N    it has run. The value is empty, or the error with which it has given up

A compensation is stored with its function and arguments, so running it needs no replay of the workflow, whose path a
retry or a deploy may have changed. Storing one sets the job's `undo_signal`, which `transitions` obeys.
"""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, Final

from msgspec.structs import replace

from zcluster.coordination import values as pickles
from zcluster.errors import Error, InvalidInput, TooLarge, Unpicklable, WrongType
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.records import UNDO_OUTCOMES, UNDONE_OUTCOMES, Compensation
from zcluster.jobs.options import checked_name
from zcluster.jobs.retries import Abort, Retry
from zcluster.jobs.workflow import event_loop
from zcluster.jobs.workflow.journal import LOGGER, Journal, enclosing_step, step_write

KIND: Final = "undo"


class CompensationFailed(Error):
    """A compensation has raised an exception, which is the cause of this one."""


def encode(name: str, call: partial[Any]) -> Compensation:
    """Return a call of `Run.undo` as it is stored.

    Raises:
        WrongType: The function does not take these arguments, or they cannot be stored.
    """
    try:
        signature = inspect.signature(call.func)
    except ValueError:  # some built-in functions have none
        pass
    else:
        try:
            signature.bind(*call.args, **call.keywords)
        except TypeError as error:
            raise WrongType(f"the compensation {name!r} cannot be called with these arguments: {error}") from None
    try:
        pickle = pickles.stamped(pickles.dump(call, f"the compensation {name!r}"))
    except Unpicklable as error:
        raise WrongType(f"{error}. Pass a function of a module, and plain arguments such as ids") from None
    return Compensation(name, enclosing_step.get(), pickle)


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

    Outside steps, a name stands for one compensation. The function of a step may run again and have a second effect,
    so there a call with other arguments adds a compensation.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._names: set[str] = set()
        self._lock = threading.Lock()
        self._count = 0

    @cached_property
    def _calls(self) -> dict[tuple[str, str], list[bytes]]:
        """The pickles by name and enclosing step."""
        calls: dict[tuple[str, str], list[bytes]] = {}
        for number, compensation in _stored(self._journal).items():
            calls.setdefault((compensation.name, compensation.step), []).append(compensation.call)
            self._count = max(self._count, number)
        return calls

    def add(self, name: str, call: partial[Any]) -> None:
        """Store a compensation, unless an earlier run has. If it cannot be stored, fail the job past any handler."""
        step = enclosing_step.get()
        with self._lock:
            if not step and name in self._names:
                raise InvalidInput(f"the compensation {name!r} comes twice in this run; put a number or id in its name")
            if not step:
                self._names.add(name)
            earlier = self._calls.setdefault((name, step), [])
            if earlier and not step:
                return
            try:
                compensation = encode(name, call)
                if not any(_is_same(pickle, compensation.call, call) for pickle in earlier):
                    self._store(compensation)
                    earlier.append(compensation.call)
            except (WrongType, TooLarge) as error:
                self._journal.halt(error)

    def _store(self, compensation: Compensation) -> None:
        journal = self._journal
        value = journal.check_size(records.encode(compensation), f"the compensation {compensation.name!r} has")
        journal.flush_history()
        write = step_write(f"{journal.data.outcomes}{UNDO_OUTCOMES}{self._count + 1}", KIND, value)
        signal = transitions.undo_signal(journal.keys, journal.id, journal.record)
        journal.commit(replace(write, others=((signal, b""),)))
        self._count += 1


def _is_same(earlier: bytes, pickle: bytes, call: partial[Any]) -> bool:
    """Return whether a stored call has the same arguments. Equal values, such as sets, may have different pickles."""
    if earlier == pickle:
        return True
    try:
        stored = pickles.load(earlier)
        is_closure = "<" in getattr(call.func, "__qualname__", "<")  # it may differ in what it has captured
        return not is_closure and bool((stored.args, stored.keywords) == (call.args, call.keywords))
    except Exception:
        return False


# -- running them -----------------------------------------------------------------------------------------------------
def run_all(journal: Journal) -> None:
    """Call the remaining compensations of a job, newest first.

    Raises:
        CompensationFailed: One of them has raised an exception. The next run begins with it.
    """
    for number, compensation in _remaining(journal):
        with _calling(journal, number, compensation):
            result = pickles.load(compensation.call)()
            if inspect.iscoroutine(result):
                event_loop.run(result)


async def await_all(journal: Journal) -> None:
    """Like `run_all`, on the running loop."""
    for number, compensation in _remaining(journal):
        with _calling(journal, number, compensation):
            result = pickles.load(compensation.call)()
            if inspect.isawaitable(result):
                await result


def _remaining(journal: Journal) -> list[tuple[int, Compensation]]:
    stored = _stored(journal)
    numbers = [number for number in stored if f"{UNDONE_OUTCOMES}{number}" not in journal.outcomes]
    return [(number, stored[number]) for number in sorted(numbers, reverse=True)]


@contextmanager
def _calling(journal: Journal, number: int, compensation: Compensation) -> Iterator[None]:
    """Surround the call of a compensation, and store that it has run. For its inner steps, it counts as a step."""
    began, failure = time.time_ns(), ""
    token = enclosing_step.set(f"{compensation.name}\tundo {number}")
    try:
        yield
    except Retry:
        raise
    except Abort as error:
        failure = describe(error).error
        LOGGER.exception("job %s has given up its compensation %r", journal.id, compensation.name)
    except Exception as error:
        raise CompensationFailed(
            f"the compensation {compensation.name!r} has raised {describe(error).error}"
        ) from error
    finally:
        enclosing_step.reset(token)
    journal.check_going()  # the function may have swallowed a wait
    journal.store_outcome(f"{UNDONE_OUTCOMES}{number}", "undone", failure.encode(), began)
