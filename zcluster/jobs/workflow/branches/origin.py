"""Recognizing a workflow that began on release 0.5.0 or earlier.

Those releases gave each timer its whole delay in each run, and no timer ended a sleep, awaited or not. Such a workflow
keeps these rules to its end. Otherwise the upgrade would make it time out, or skip the rest of a `move_on_after`.

Its stored steps show their release. One that had stored none is recognized at its first wait, and gets a mark:

    outcome/untimed waits
"""

from typing import Final

from zcluster.jobs.values import NONE
from zcluster.jobs.workflow import parameters
from zcluster.jobs.workflow.run_state import RunState

MARK: Final = "untimed waits"


def has_untimed_waits(journal: RunState, has_timers: bool) -> bool:
    """Return whether no timer may count during any wait of this workflow.

    Args:
        has_timers: the body has a timer at its first step or wait.
    """
    if any(event_name.startswith("sleep ") for event_name in journal.fallbacks.kept):
        return False  # a timer has ended a sleep on release 0.6.0, and this retry has to take the same fallback
    if "history" in journal.early_kinds:
        return False  # a build before release 0.6.0 has stored it, whose timers ended sleeps
    if journal.early_kinds or MARK in journal.outcomes:
        return True
    if not _is_in_early_first_wait(journal, has_timers):
        return False
    journal.store_outcome(MARK, MARK, NONE)
    return True


def _is_in_early_first_wait(journal: RunState, has_timers: bool) -> bool:
    """Return whether the job's first wait lacks something that each later release would have stored."""
    record = journal.record
    if record.wait is None or record.due_set or record.parameters or journal.steps:
        return False
    if any(outcome.at for outcome in journal.outcomes.values()):  # those of this run have no time
        return False
    return has_timers or bool(record.wait.until) or parameters.OUTCOME in journal.outcomes
