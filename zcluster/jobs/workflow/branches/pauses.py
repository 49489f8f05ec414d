"""The times during which a workflow's timers stand still. This is a stored format.

No timer can end a `receive`, a `result` or a sleep that blocks, so no timer counts while the job is suspended
in one. The history keeps each deadline as it was first stored, and each run adds the pauses since then. The exception
is a `receive` that runs out: it counts toward each longer timeout, or else a loop of them would never end.

    outcome/pause EPOCH START    the Span of one pause. If a `receive` has run out, `began` has the time of that

The run that wakes stores the pause. It takes the start from the times of the job's writes, so that is also known for
a wait that release 0.6.0 has begun.

For a workflow, this means:
* A `receive` outside steps that runs out counts toward longer timers of asyncio and AnyIO, which fire at an awaited
  step.
* After any other pause, a timer keeps its remaining time. If the pause outlasts the timer's first deadline, the timer
  gets its whole time again, unless an awaited sleep has begun since it was set.
* A timeout in another branch keeps counting while its own step or awaited sleep lasts.
* A delay that is computed from a date follows that date.
"""

import time
from bisect import bisect_left, insort
from collections.abc import Collection, Iterator
from itertools import islice, pairwise
from typing import Final

import msgspec
from msgspec.structs import replace

from zcluster.base.types import MS
from zcluster.jobs.calls import messages
from zcluster.jobs.model import records
from zcluster.jobs.values import NONE
from zcluster.jobs.workflow import deadlines
from zcluster.jobs.workflow.branches.history import StoredDeadline
from zcluster.jobs.workflow.deadlines import PAUSE, Span
from zcluster.jobs.workflow.journal import Journal, step_write

JITTER: Final = 50 * MS
"""The error in the start of a timer or a step, which may be computed from its end and its length."""
_decode_span: Final = msgspec.msgpack.Decoder(Span).decode


def _ends_of_blocking_waits(journal: Journal) -> Iterator[int]:
    awaited = deadlines.awaited_sleeps(journal)
    for name, step in journal.steps.items():
        if step.kind == "receive" or (step.kind == "sleep" and name not in awaited):
            yield step.at
    children = {name for name, step in journal.steps.items() if step.kind == "enqueue"}
    for name, outcome in journal.outcomes.items():
        is_failed_child = outcome.kind == "failure" and name.split(" ", 4)[4] in children  # see `Call.failure_name`
        if is_failed_child or outcome.kind in ("result", "timeout"):
            yield outcome.at


def _ran_out_at(journal: Journal) -> int:
    """Return the deadline of the `receive` from which this run wakes without a message, or else 0."""
    wait = journal.record.wait
    if wait is None or not wait.expired or wait.signal != records.sent_signal(wait.step):
        return 0
    taken = journal.steps.get(messages.step_name(wait.step, wait.call + 1))
    has_message = wait.signal in journal.signals() if taken is None else taken.value != NONE
    return 0 if has_message else wait.until


class Pauses:
    """The pauses of earlier runs, oldest first, and the awaited sleeps of those runs by name."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._prefix = f"{PAUSE} {journal.epoch} "
        self.sleeps = deadlines.awaited_sleeps(journal)
        self._sleep_starts = sorted(sleep.start for sleep in self.sleeps.values())
        stored = [outcome for name, outcome in journal.outcomes.items() if name.startswith(self._prefix)]
        self.spans = sorted(_decode_span(outcome.value) for outcome in stored)
        self._run_out = {_decode_span(outcome.value): outcome.began for outcome in stored}

    def store_latest(self, called_at: int | None, *, has_listened: bool) -> None:
        """Store the pause from which this run wakes. Call this before the run stores a step.

        Args:
            called_at: when the wait was called, if the history shows that. Steps in flight may have ended later.
            has_listened: the workflow has awaited a message or a child, and so is not of release 0.6.0.
        """
        journal = self._journal
        facts = (*journal.steps.values(), *journal.outcomes.values())
        writes = sorted(fact.at for fact in facts if fact.at and fact.kind != PAUSE)
        start = called_at or writes[-1]
        if not self.spans and not has_listened:  # release 0.6.0 has stored none for the waits that are over
            ends = {end for end in _ends_of_blocking_waits(journal) if end <= start}
            empty = {step.at for step in journal.steps.values() if step.kind == "receive" and step.value == NONE}
            for earlier, later in pairwise(writes):
                if later in ends and later - earlier > JITTER:
                    self._store(Span(earlier, later), later if later in empty else 0)
        self._store(Span(start, max(start, time.time_ns())), _ran_out_at(journal))

    def _store(self, pause: Span, ran_out_at: int) -> None:
        """Store a pause, or extend it. A run may wake many times only to look at a child."""
        journal, name = self._journal, f"{self._prefix}{pause.start:x}"
        write = step_write(journal.data.outcomes + name, PAUSE, records.encode(pause), ran_out_at)
        if shorter := journal.outcomes.get(name):
            write = replace(write, expected=records.encode(shorter))
            self.spans.remove(_decode_span(shorter.value))
        journal.commit(write)
        insort(self.spans, pause)
        self._run_out[pause] = ran_out_at

    def postpone(self, stored: StoredDeadline, delay: int, counted: Collection[Span], *, is_timeout: bool) -> int:
        """Return the deadline that a timer has after the pauses since it was stored.

        A timer goes on with the time that it had left. If a pause has outlasted its first deadline, it has its whole
        delay again, as in release 0.5.0, unless it has counted the time of an awaited sleep.

        Args:
            counted: the sleeps and steps that the timer can end in spite of a pause. It counts while they last.
            is_timeout: see `Timer.is_timeout`.
        """
        deadline, covered = stored.at, 0  # a hold may lie inside the pause of a wait
        earlier_sleeps = bisect_left(self._sleep_starts, stored.at - delay - JITTER)
        earlier_pauses = bisect_left(self.spans, Span(stored.written_at, 0))
        for pause in islice(self.spans, earlier_pauses, None):
            if pause.start >= deadline:
                break
            if is_timeout and pause.start < self._run_out[pause] < pause.start + delay - JITTER:
                continue
            start = max([pause.start, covered, *(span.end for span in counted if span.start <= pause.start + JITTER)])
            if start >= min(deadline, pause.end):
                continue
            covered = pause.end
            has_slept = bisect_left(self._sleep_starts, pause.end) > earlier_sleeps
            if pause.end >= stored.at and not has_slept:
                deadline = pause.end + delay
            else:
                deadline += pause.end - start
        return deadline
