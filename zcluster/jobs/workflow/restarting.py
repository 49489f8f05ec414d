"""Beginning a job again with an empty history, after `Run.restart` or after its compensations.

The write that begins a new *generation* only marks the history as old; see `transitions`. The first run of that
generation deletes it, because it may be too large for one transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from zcluster.errors import Busy, TooLarge
from zcluster.jobs.calls.overview import listing
from zcluster.jobs.model import records
from zcluster.jobs.model.records import OLD_HISTORY
from zcluster.jobs.workflow.journal import LOGGER, patiently
from zcluster.jobs.workflow.run_state import RunState

if TYPE_CHECKING:
    from zcluster.client.kv.transaction import Transaction

LONG_HISTORY: Final = 1_000
"""The number of steps and waits at which a job is told of `Run.restart`."""
PAGE: Final = 500
_OTHER_OPERATIONS: Final = 2


def delete_old_history(journal: RunState) -> None:
    """Delete the steps and outcomes of the previous generation, and the signals of its children, if they are left."""
    data = journal.data
    inherited = data.inherited(journal.record.generation - 1)
    prefixes = (data.steps, data.outcomes, journal.keys.signal(data.ref, records.CHILD_SIGNALS), inherited)

    def finish(transaction: Transaction) -> None:
        for prefix in prefixes:
            transaction.delete_prefix(prefix)
        transaction.put(data.history, b"")

    while journal.get(data.history) == OLD_HISTORY:
        if patiently(partial(_maybe_commit, journal, finish)):
            return
        journal.check_claim()
        for prefix in prefixes:
            _delete_in_pages(journal, prefix)


def _delete_in_pages(journal: RunState, prefix: str) -> None:
    page = min(PAGE, journal.connect().kv.backend.operations_max() - _OTHER_OPERATIONS)

    def delete(keys: list[str], transaction: Transaction) -> None:
        for key in keys:
            transaction.delete(key)

    while keys := list(journal.read(lambda: listing(prefix, limit=page))):
        if not patiently(partial(_maybe_commit, journal, partial(delete, keys))):
            return


def _maybe_commit(journal: RunState, fill: Callable[[Transaction], None]) -> bool:
    """Commit deletions unless they are too many. A delayed copy of them fails, and so spares the new history."""
    transaction = journal.transaction()
    transaction.compare(journal.data.history, OLD_HISTORY)
    fill(transaction)
    try:
        return transaction.commit().succeeded
    except Busy, TooLarge:
        return False


def warn_of_unfinished_branches(journal: RunState) -> None:
    """Warn if a restart cuts off a branch that does more than wait for a message."""
    timeline = journal.timeline
    if timeline is not None and timeline.is_in_body() and timeline.has_busy_branches():
        _warn_of_branches(journal.record.function)


@cache
def _warn_of_branches(function: str) -> None:
    LOGGER.warning(
        "%s restarts while other branches are at work, which then never finish. Await or cancel them first", function
    )


def warn_of_long_history(journal: RunState) -> None:
    journal.warn_once(
        "long history",
        f"job {journal.id} has made {LONG_HISTORY:,} steps and waits, and each of its runs replays them all. If it is "
        "a loop, let it call run.restart(...) now and then, which begins it again with an empty history",
    )
