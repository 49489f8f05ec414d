"""The deadlines of a workflow's sleeps and timeouts, which count from the first run that came to them.

A job's record holds the deadline of its latest wait. Other waits that have begun, in another branch or before a deploy,
keep theirs in an outcome.

No timeout counts the time for which a saga is held; see `threads`. That time is stored as one of the `branches.pauses`:

    outcome/pause EPOCH START held    its Span
"""

import time
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.jobs.model import records
from zcluster.jobs.model.records import Wait
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow.journal import Journal, step_write

AWAITED: Final = "deadline"
"""The kind of the outcome that an awaited sleep stores when it begins."""
DISPLACED: Final = "displaced"
"""The kind of that outcome for any other wait."""
PAUSE: Final = "pause"
_HELD: Final = " held"


class Span(NamedTuple):
    """Two times of day, in nanoseconds."""

    start: int
    end: int


def outcome_name(wait: Wait) -> str:
    return f"deadline {wait.call} {wait.retried:x} {wait.step}"


def _in_record(journal: Journal, wait: Wait) -> Wait | None:
    latest = journal.record.wait
    return latest if latest is not None and outcome_name(latest) == outcome_name(wait) else None


def _deadline(wait: Wait) -> int:
    return wait.deadline or wait.until or NEVER


def place_of(wait: Wait) -> str:
    """Return the name of the point in a workflow at which it makes this wait."""
    return f"wait {wait.call} {wait.step}"


def has_expired(journal: Journal, wait: Wait) -> bool:
    """Return whether the job runner has woken the job for this deadline. A test may have it do so early."""
    latest = _in_record(journal, wait)
    if journal.record.wait is not None and journal.record.wait.ends_backoffs and records.retried_step(wait.step):
        kept = journal.outcomes.get(outcome_name(wait))
        return latest is not None or (kept is not None and bool(kept.at))  # those of this run have no time
    return latest is not None and latest.expired and not latest.deadline


def of(journal: Journal, wait: Wait, duration: int) -> int:
    """Return the deadline that a wait has, or would have if it began now."""
    latest, kept = _in_record(journal, wait), journal.outcomes.get(outcome_name(wait))
    if kept is not None and kept.at and wait.signal:  # those of this run have no time
        return _after_holds(journal, kept.at, decode_plain(kept.value))
    if latest is not None and _deadline(latest) != NEVER:
        return _deadline(latest)
    return time.time_ns() + duration if kept is None else int(decode_plain(kept.value))


def _after_holds(journal: Journal, began: int, deadline: int) -> int:
    """Postpone a timeout by the times for which the saga was held while it was pending."""
    holds = (one for name, one in list(journal.outcomes.items()) if one.kind == PAUSE and name.endswith(_HELD))
    for start, end in sorted(decode_plain(hold.value) for hold in holds):
        if began <= start < deadline:
            deadline += end - start
    return deadline


def store_hold(journal: Journal, hold: Span) -> None:
    """Store the time for which a saga is held, or extend it."""
    key = f"{journal.data.outcomes}{PAUSE} {journal.epoch} {hold.start:x}{_HELD}"
    journal.commit(replace(step_write(key, PAUSE, records.encode(hold)), expected=journal.get(key)))


def is_awaited(journal: Journal, wait: Wait) -> bool:
    """Return whether branches and timers go on beside a wait."""
    if wait.is_awaited:
        return True
    kept = journal.outcomes.get(outcome_name(wait))
    return not wait.signal and kept is not None and (kept.kind == AWAITED or bool(wait.deadline))


def awaited_sleeps(journal: Journal) -> dict[str, Span]:
    """Return the start and the deadline of each awaited sleep that an earlier run has begun, by name."""
    sleeps = {}
    for name, outcome in journal.outcomes.items():
        if outcome.kind == AWAITED:
            sleeps[name.split(" ", 3)[3]] = Span(outcome.at, decode_plain(outcome.value))
    return sleeps


def keep(journal: Journal, wait: Wait, deadline: int, kind: str = AWAITED) -> None:
    if deadline != NEVER and outcome_name(wait) not in journal.outcomes:
        journal.store_outcome(outcome_name(wait), kind, records.encode(deadline))


def keep_displaced(journal: Journal) -> None:
    """Before another wait takes its place in the record, keep the deadline of one that this run has not come to."""
    latest = journal.record.wait
    if latest is not None and place_of(latest) not in journal.places:
        keep(journal, latest, _deadline(latest), DISPLACED)


def remaining_wait(journal: Journal, wait: Wait, duration: int | None, interval: int) -> Wait | None:
    """Return a wait with its times, or None if it is over.

    Args:
        interval: if no signal will come, the nanoseconds after which the job is woken to look again.
    """
    now = time.time_ns()
    deadline = NEVER
    if duration is not None:
        deadline = of(journal, wait, duration)
        if duration == 0 or has_expired(journal, wait):
            return None
    if interval and now + interval < deadline:
        return replace(wait, until=now + interval, deadline=deadline)
    return wait if deadline == NEVER else replace(wait, until=deadline)
