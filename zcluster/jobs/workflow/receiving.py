"""Taking the values that `Job.send` has left for a workflow. `calls.messages` describes their keys."""

from __future__ import annotations

from collections.abc import Callable

from zcluster.jobs.calls import messages
from zcluster.jobs.calls.overview import listing
from zcluster.jobs.model import records
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import NONE
from zcluster.jobs.workflow.journal import LOGGER, Journal, step_write


def receive(journal: Journal, name: str, number: int, wait: Callable[[], None]) -> bytes:
    """Move the oldest value of a name into the step of this `receive`, and return it.

    Args:
        number: counts the run's calls of `receive` with this name, from 1.
        wait: is called if there is no value. It ends the run, or returns if the timeout is over.

    Returns:
        The encoded value, or an encoded None after the timeout.
    """
    step_key = journal.data.steps + messages.step_name(name, number)
    while True:
        removal = _oldest(journal, name, number)
        if removal.expected is None:
            if number > 1 and _maybe_reset_signal(journal, name):
                continue  # a value may have come before the signal was deleted
            wait()
        value = removal.expected or NONE
        if journal.commit(step_write(step_key, "receive", value), removal):
            return value


def _oldest(journal: Journal, name: str, number: int) -> Write:
    """Return the write that removes the next value. Its `expected` is that value, or None if there is none."""
    if number > 1:
        later = journal.read(lambda: listing(f"{journal.data.later_messages}{name}\t", limit=1))
        for key, value in later.items():
            return Write(key, value, None)
    key = journal.data.messages + name
    return Write(key, journal.get(key), None)


def _maybe_reset_signal(journal: Journal, name: str) -> bool:
    """Delete the signal of the values that have been received, and tell senders that further ones are expected."""
    signal = journal.keys.signal(journal.data.ref, records.sent_signal(name))
    key = journal.data.repeated + name
    mark = journal.get(key)
    if mark is not None and journal.get(signal) is None:
        return False
    # The mark changes each time, so a delayed copy of this write cannot delete a later signal.
    journal.commit(Write(key, mark, b"%d" % CLOCK.read(), others=((signal, None),)))
    return True


def warn_of_unreceived(journal: Journal) -> None:
    """Log a warning if a workflow that has called `receive` returns while further values wait."""
    if journal.read(lambda: listing(journal.data.later_messages, limit=1)):
        LOGGER.warning(
            "job %r (%s) has returned without receiving all values that were sent to it; `zcluster jobs show` has them",
            journal.id,
            journal.record.function,
        )
