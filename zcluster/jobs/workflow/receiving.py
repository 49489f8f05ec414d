"""Taking the values that `Job.send` has left for a workflow. `calls.messages` describes their keys."""

from collections.abc import Callable
from typing import Any

from zcluster.jobs.calls import messages
from zcluster.jobs.calls.overview import listing
from zcluster.jobs.model import records
from zcluster.jobs.model.records import Wait
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import NONE, decode_plain
from zcluster.jobs.workflow.journal import LOGGER
from zcluster.jobs.workflow.run_state import RunState


class ReceiveCall:
    """One call of `receive`. It is an `Arrival`.

    Args:
        number: counts the run's calls with this name, from 1.
        keeps: senders are to add their values even if this call times out or is cancelled.
    """

    poll_interval = 0

    def __init__(self, journal: RunState, name: str, number: int, keeps: bool) -> None:
        self.name = messages.step_name(name, number)
        self.event_name = f"receive {number} {name}"
        self.wait = Wait(name, records.sent_signal(name), call=number - 1)
        self._journal = journal
        self._signal = name
        self._number = number
        self._keeps = keeps
        self._mark_key = journal.data.repeated + name
        self._is_prepared = False

    def ended_at(self) -> int | None:
        stored = self._journal.steps.get(self.name)
        return None if stored is None else stored.at

    def prepare(self) -> None:
        """Do nothing: a replay need not read the store for a call that was cancelled."""

    def arrived_at(self) -> int | None:
        removal = self._find_next()
        if removal.expected is None:
            return None
        if removal.key.startswith(self._journal.data.later_messages):
            return messages.sent_at(removal.key)
        return int(self._journal.get(self._journal.data.first_sent + self._signal) or 0)

    def take(self, wait: Callable[[], None]) -> Any:
        """Return the value of this call's step. A new call moves the oldest value there, or None after the timeout."""
        stored = self._journal.steps.get(self.name)
        value = self._store_next(wait) if stored is None else stored.value
        if value != NONE:
            self._journal.fallbacks.note_message(self._signal)
        return decode_plain(value)

    def _store_next(self, wait: Callable[[], None]) -> bytes:
        journal = self._journal
        while True:
            removal = self._find_next()
            if removal.expected is None:
                wait()
            value = removal.expected or NONE
            if journal.commit(journal.step_write(self.name, "receive", value), removal):
                return value

    def _find_next(self) -> Write:
        """Return the write that removes the next value. If there is none, the next one will set the signal."""
        if self._keeps and not self._is_prepared:
            self._is_prepared = True
            if self._journal.get(self._mark_key) is None:
                self._reset_signal(None)
        while True:
            removal = self._oldest()
            if removal.expected is not None or (self._number == 1 and not self._keeps):
                return removal
            mark = self._journal.get(self._mark_key)
            if mark is not None and self._journal.get(self._signal_key()) is None:
                return removal
            self._reset_signal(mark)  # a value may come before that, so look again

    def _oldest(self) -> Write:
        """Return the write that removes the next value. Its `expected` is that value, or None if there is none."""
        if self._keeps:  # no call before this one need have taken the first value
            first = self._first()
            return first if first.expected is not None else self._later() or first
        if self._number == 1:
            return self._first()
        return self._later() or self._first()

    def _first(self) -> Write:
        key = self._journal.data.messages + self._signal
        return Write(key, self._journal.get(key), None)

    def _later(self) -> Write | None:
        prefix = f"{self._journal.data.later_messages}{self._signal}\t"
        for key, value in self._journal.read(lambda: listing(prefix, limit=1)).items():
            return Write(key, value, None)
        return None

    def _signal_key(self) -> str:
        return self._journal.keys.signal(self._journal.data.ref, self.wait.signal)

    def _reset_signal(self, mark: bytes | None) -> None:
        """Delete the signal of the values that have been received, and tell senders that further ones are expected."""
        journal = self._journal
        # The mark changes each time, so a delayed copy of this write cannot delete a later signal.
        journal.commit(Write(self._mark_key, mark, b"%d" % CLOCK.read(), others=((self._signal_key(), None),)))
        if mark is None and journal.get(journal.data.refused + self._signal) is not None:
            LOGGER.warning(
                "job %s receives %r again, but a value was refused after the first timeout, and is lost. To keep "
                "such values, use receive(..., keep=True) or run.aio.receive",
                journal.id,
                self._signal,
            )


def warn_of_unreceived(journal: RunState) -> None:
    """Log a warning if a workflow that has called `receive` returns while further values wait."""
    if journal.read(lambda: listing(journal.data.later_messages, limit=1)):
        LOGGER.warning(
            "job %r (%s) has returned without receiving all values that were sent to it; `zcluster jobs show` has them",
            journal.id,
            journal.record.function,
        )
