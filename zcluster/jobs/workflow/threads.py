"""The threads that go on after their step was cancelled or has timed out.

Such a thread could have its effect after the compensation that undoes it. So a run of a job with compensations does not
end before its threads have. If they take too long, it ends its process, and the next run replays up to the same point.
A thread that a successful step has left in the background does not hold up a wait.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, TypeVar, TypeVarTuple

from zcluster.jobs.workflow.journal import ENDINGS, LOGGER, Journal, Suspend, enclosing_step
from zcluster.platform.clock import monotonic
from zcluster.tasks import interrupt
from zcluster.tasks.worker import runner

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

PATIENCE_S: Final = 30.0
POLL_S: Final = 0.05


def counted(journal: Journal, function: Callable[[*Ts], T]) -> Callable[[*Ts], T]:
    """Wrap a function that the current step passes to a thread, so that `pauses` waits for it."""
    step = enclosing_step.get()
    token = object()

    def call(*args: *Ts) -> T:
        journal.threads[token] = step
        try:
            return function(*args)
        finally:
            del journal.threads[token]

    return call


def pauses(journal: Journal, has_returned: bool) -> Iterator[float]:
    """At the end of a job's function, yield the seconds to sleep until no step of it can follow a compensation."""
    if not (journal.threads or journal.in_flight) or interrupt.requested or not journal.has_compensations():
        return
    if has_returned and journal.ending is None and not journal.is_cancelled():
        return
    deadline = monotonic() + PATIENCE_S
    in_background = journal.returned if isinstance(journal.ending, Suspend) else set()
    while (set(journal.threads.values()) - in_background or journal.in_flight) and not interrupt.requested:
        if monotonic() >= deadline:
            deadline += PATIENCE_S
            _give_up(journal)
        yield POLL_S


def _give_up(journal: Journal) -> None:
    """End this process, unless it belongs to Dask or Ray."""
    LOGGER.warning(
        "job %s %s, because %s still runs on a thread, and a compensation must not come before it. Give the blocking "
        "call a timeout of its own",
        journal.id,
        "ends its process" if runner.inside else "waits",
        next((f"the step {name!r}" for name in list(journal.threads.values())), "a step"),
    )
    if runner.inside:
        with suppress(*ENDINGS):
            journal.flush_history()
        runner.flush_output()
        os._exit(1)
