"""Keeping a retry on the path that a workflow took after it caught the failure of a step.

A step's failure is stored for one attempt. If the workflow goes on with another call, that may be a fallback, so the
failure first gets a mark. While the mark lasts, later attempts raise the stored failure and do not call the step:

    outcome/caught NAME    [EPOCH, TRIES, UNTIL]. The first two are those in the failure's key; see `Call.serial`.
                           UNTIL is empty, or names the attempt or try with which the mark ends

The mark outlasts an attempt only if a later step or child has failed that attempt, or if the run was stopped. Any other
exception may be the workflow's answer to the failure. The mark also ends if all later calls have failed, because then
no fallback has had its effect. The same holds for the steps inside a step, and the tries of that step.
"""

import itertools
from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.base.raising import origins
from zcluster.jobs.model import records
from zcluster.jobs.retries import members
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow.journal import Journal, enclosing_step, step_write

KIND: Final = "caught"
ENDS_MAX: Final = 32

next_order: Final = itertools.count().__next__
"""Numbers the beginnings and the failures of calls."""


class Scope(NamedTuple):
    """The attempt, and the tries of the enclosing steps, to which the failures of a step belong."""

    epoch: str
    tries: str


class _End(NamedTuple):
    """A call that has ended with an exception. `order` is that of its beginning."""

    error: BaseException
    name: str
    order: int


@dataclass(eq=False)
class _Failure:
    """`tries` are those of this run."""

    name: str
    tries: str
    outer: str
    order: int


class CaughtFailures:
    """The failures that the steps of one run have raised.

    Attributes:
        ends: the latest calls of steps and children that have raised an exception, or were cancelled.
    """

    def __init__(self, journal: Journal) -> None:
        self.ends: deque[_End] = deque(maxlen=ENDS_MAX)
        self._journal = journal
        self._unmarked: dict[str, _Failure] = {}
        self._marked: dict[str, _Failure] = {}
        self._standing: dict[str, int] = {}  # the order of each call that has not failed

    def scope_of(self, name: str, tries: str) -> Scope:
        """Return where the failures of a step are stored. `tries` are the current ones of the enclosing steps."""
        journal = self._journal
        if mark := journal.outcomes.get(f"{KIND} {name}"):
            epoch, marked_tries, until = decode_plain(mark.value)
            if until in ("", journal.epoch + tries):
                return Scope(epoch, marked_tries)
        return Scope(journal.epoch, tries)

    def is_marked(self, name: str) -> bool:
        return name in self._marked

    def note_end(self, error: BaseException, name: str, order: int) -> None:
        self.ends.append(_End(error, name, order))

    def note_failure(self, name: str, tries: str) -> None:
        """Note that the caller of a step gets its stored failure."""
        self.note_no_effect(name)
        self._unmarked[name] = _Failure(name, tries, enclosing_step.get(), next_order())

    def note_no_effect(self, name: str) -> None:
        """Note that a step or child has failed, as opposed to one that is no longer waited for."""
        self._standing.pop(name, None)

    def note_further_try(self, name: str) -> None:
        """Forget the latest failure of a step, because another try is no fallback."""
        self._unmarked.pop(name, None)

    def note_call(self, name: str) -> None:
        """Mark the failures that have come before a call, which may be their fallback."""
        self.note_further_try(name)
        self._standing[name] = next_order()
        for failure in list(self._unmarked.values()):
            if failure.outer == enclosing_step.get():
                self._store(failure, until="")
                self._marked[failure.name] = failure
                self._unmarked.pop(failure.name, None)

    def settle(self, error: BaseException, outer: str | None = None) -> None:
        """End the marks that are not to outlast the exception of an attempt, or of a try of the step `outer`."""
        for failure in list(self._unmarked.values()):
            if failure.outer == outer:
                self._unmarked.pop(failure.name, None)
        failures = [failure for failure in list(self._marked.values()) if outer in (None, failure.outer)]
        if not failures:
            return
        culprits = self.culprits(error)
        names = {end.name for end in culprits}
        latest = max((end.order for end in culprits), default=-1)
        last_standing = max(list(self._standing.values()), default=-1)
        for failure in failures:
            if failure.name in names or failure.order > min(latest, last_standing):
                self._store(failure, until=self._journal.epoch + failure.tries)
                self._marked.pop(failure.name, None)

    def culprits(self, error: BaseException) -> list[_End]:
        """Return the calls that have caused an exception; none if the workflow has raised a part of it by itself."""
        ends = list(self.ends)
        culprits = []
        for member in members(error):
            cause = next((one for one in origins(member) if any(end.error is one for end in ends)), None)
            if cause is None:
                return []
            culprits += [end for end in ends if end.error is cause]
        return culprits

    def _store(self, failure: _Failure, until: str) -> None:
        journal, name = self._journal, f"{KIND} {failure.name}"
        value = records.encode((*self.scope_of(failure.name, failure.tries), until))
        stored = journal.outcomes.get(name)
        if stored is None or stored.value != value:
            write = step_write(journal.data.outcomes + name, KIND, value)
            journal.commit(replace(write, expected=journal.get(write.key)))
            journal.outcomes[name] = records.StepRecord(records.FORMAT, KIND, 0, value)
