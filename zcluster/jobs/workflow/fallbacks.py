"""Keeping a retry on the path that a workflow took after a timeout.

A retry forgets the history, so that it can call a step again that has timed out. That is wrong once a fallback has
had its effect. So the first call after a timeout leaves a mark, which also outlasts the death of the process:

    outcome/timed out EVENT    a Mark, for the step or wait that the timeout has cancelled

In later attempts a marked step is not called, and waits for its timeout. A mark is deleted if no step has succeeded
since, or if the timeout may have failed the attempt; see `note_failure`. The mark of a `receive` stays
once a later call has got a message of that name. After a fallback has succeeded, the first matching row applies:

    cause of the failed attempt                                              the retry
    a later step or child raises                                             takes the fallback again
    the workflow raises `Retry`, or raises inside `except TimeoutError`      calls the step again
    with the fallback inside `except TimeoutError`: a later step times       takes the fallback again
        out, or the workflow raises in a later run, as after a sleep
    any other exception                                                      calls the step again

`caught` does the same for a step that has raised an exception. If a retry calls such a step again, it warns if another
step has succeeded since.
"""

import sys
from collections import deque
from dataclasses import dataclass
from typing import Final

import msgspec

from zcluster.base.raising import origins
from zcluster.jobs.model import records
from zcluster.jobs.retries import Retry
from zcluster.jobs.workflow.journal import LOGGER, Journal, patiently

KIND: Final = "timed out"
FAILURES_MAX: Final = 32


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """The epoch in which a call has timed out, and how long it had run. This is a stored format."""

    epoch: str
    seconds: float


@dataclass
class _Timeout:
    """`handled` is the TimeoutError in whose handler the workflow has made its next call, if there is one.

    `is_new` means that this run has stored the mark, so the workflow has not been suspended since.
    """

    name: str
    event_name: str
    seconds: float
    handled: TimeoutError | None = None
    is_new: bool = False


def _earlier_failures(journal: Journal) -> dict[str, int]:
    """Return the time at which each step has last raised in an earlier attempt."""
    times: dict[str, int] = {}
    for name, outcome in journal.outcomes.items():
        if outcome.kind == "failure":
            _, queued, failures, _, step = name.split(" ", 4)  # see `Call.failure_name`
            if f"{queued} {failures}" != journal.epoch:
                times[step] = max(outcome.at, times.get(step, 0))
    return times


class Fallbacks:
    """The timeouts of one run.

    Attributes:
        kept: the marks of earlier attempts, by the name of the event.
        failures: the latest exceptions that steps and children have raised in this run.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._unmarked: list[_Timeout] = []
        self._marked: list[_Timeout] = []
        self.kept: dict[str, Mark] = {}
        self.failures: deque[Exception] = deque(maxlen=FAILURES_MAX)
        successes = [(step.at, name) for name, step in journal.steps.items() if step.kind != "sleep"]
        last_success, self._last_step = max(successes, default=(0, ""))
        self._replaced = {name for name, at in _earlier_failures(journal).items() if at < last_success}
        for name, outcome in list(journal.outcomes.items()):
            if outcome.kind != KIND:
                continue
            mark = msgspec.msgpack.decode(outcome.value, type=Mark)
            if mark.epoch == journal.epoch:
                continue
            event_name = name.removeprefix(f"{KIND} ")
            if outcome.at < last_success:
                self.kept[event_name] = mark
            else:
                self.forget(event_name)

    def warn_if_replaced(self, name: str) -> None:
        """Warn before a retry calls a step that has raised, if a later step may have been its fallback."""
        if name in self._replaced:
            self._replaced.discard(name)
            LOGGER.warning(
                "job %s calls the step %r again, although %r has succeeded since it failed. If it has had a fallback, "
                "both take effect; to prevent that, put the whole `try` statement inside one step",
                self._journal.id,
                name,
                self._last_step,
            )

    def note_timeout(self, name: str, event_name: str, seconds: float = 0.0, *, is_quiet: bool = False) -> None:
        """Note that a timeout has cancelled a call. `is_quiet`: the user would not expect a retry to make it again."""
        if self._journal.ending is not None:
            return
        self._unmarked.append(_Timeout(name, event_name, seconds))
        if event_name in self.kept and not is_quiet:
            LOGGER.warning(
                "job %s does not try %r again: it has timed out in an earlier attempt, and a later step may have been "
                "its fallback. To try it again, rename it, or raise zcluster.jobs.Retry after the fallback",
                self._journal.id,
                name,
            )

    def note_call(self, name: str) -> None:
        """Mark the timeouts that have come before a call, which may be their fallback."""
        journal = self._journal
        timeouts = [timeout for timeout in self._unmarked if timeout.name != name]  # another try is no fallback
        self._unmarked = [timeout for timeout in self._unmarked if timeout.name == name]
        self._marked += timeouts
        handled = sys.exception()
        for timeout in timeouts:
            timeout.handled = handled if isinstance(handled, TimeoutError) else None
            outcome = f"{KIND} {timeout.event_name}"
            if outcome not in journal.outcomes:
                timeout.is_new = True
                journal.flush_history()  # or else a death would keep the mark, and lose the timeout
                journal.store_outcome(outcome, KIND, records.encode(Mark(journal.epoch, timeout.seconds)))

    def note_message(self, name: str) -> None:
        """Make the timeouts of earlier receives of this name final. A retry would give them newer messages."""
        self._marked = [timeout for timeout in self._marked if timeout.name.partition("\t")[0] != name]

    def note_failure(self, error: BaseException) -> None:
        """Delete the marks of the timeouts that may be the reason for the exception of an attempt."""
        causes = {id(cause) for cause in origins(error)}
        from_steps = {id(cause) for failure in self.failures if id(failure) in causes for cause in origins(failure)}
        raised_timeouts = {id(cause) for cause in origins(error) if isinstance(cause, TimeoutError)} - from_steps
        if from_steps and not raised_timeouts:
            return
        for timeout in self._marked:
            may_be_reason = id(timeout.handled) in raised_timeouts if raised_timeouts else timeout.is_new
            if may_be_reason or timeout.handled is None or isinstance(error, Retry):
                self.forget(timeout.event_name)
                LOGGER.warning(
                    "%r has timed out in job %s, and a retry tries it again. If it has had a fallback, both take "
                    "effect; to prevent that, put the whole `try` statement inside one step",
                    timeout.name,
                    self._journal.id,
                )

    def handled_errors(self) -> list[Exception]:
        """Return the exceptions of steps, children and timeouts that this object keeps."""
        return [*self.failures, *(timeout.handled for timeout in self._marked if timeout.handled is not None)]

    def forget(self, event_name: str) -> None:
        """Delete a mark, if there is one."""
        journal, outcome = self._journal, f"{KIND} {event_name}"

        def delete() -> None:
            transaction = journal.transaction()
            transaction.delete(journal.data.outcomes + outcome)
            transaction.commit()

        if journal.outcomes.pop(outcome, None) is not None:
            patiently(delete)
