"""`Run.progress`: storing a job's reports, except those that a replay only repeats."""

from __future__ import annotations

from functools import cached_property
from typing import Final

from zcluster.errors import Timeout, Unknown
from zcluster.jobs.calls import messages
from zcluster.jobs.model import records
from zcluster.jobs.values import PLAIN
from zcluster.jobs.workflow.journal import UNAVAILABLE, Journal, Replaced
from zcluster.platform.clock import monotonic

TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 10.0


def result_of(child: str) -> str:
    """Return the name under which `Progress.passed` takes the wait for a child."""
    return f"result {child}"


class Progress:
    """The reports of one run. They are dropped until it has come as far as the earlier runs, or does something new."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._passed: set[str] = set()
        self._has_caught_up = False
        self._paused_until = 0.0

    def passed(self, name: str) -> None:
        """Note that the run has come to a step or a wait."""
        if not self._has_caught_up:
            self._passed.add(name)

    def catch_up(self) -> None:
        """Note that the run calls the function of a step, which no replay does."""
        self._has_caught_up = True

    def report(self, value: object) -> None:
        journal = self._journal
        data = journal.check_size(PLAIN.encode(value, "the progress"), "the progress has")
        if monotonic() < self._paused_until or self._is_replaying():
            return
        transaction = journal.transaction()
        transaction.put(journal.data.progress, data)
        try:
            if not transaction.commit(TIMEOUT_S):
                journal.end(Replaced())
        except (Timeout, Unknown):
            pass  # a slow store may still apply it, and has held this run up for long enough
        except UNAVAILABLE:
            self._paused_until = monotonic() + PAUSE_S

    def _is_replaying(self) -> bool:
        if self._has_caught_up:
            return False
        timeline = self._journal.timeline
        if timeline is not None and timeline.turns is not None and timeline.history.upcoming() is not None:
            return True
        self._has_caught_up = self._farthest <= self._passed
        return not self._has_caught_up

    @cached_property
    def _farthest(self) -> set[str]:
        """The latest step or result that earlier runs have stored, and their latest wait."""
        journal, wait = self._journal, self._journal.record.wait
        if not journal.is_replay():
            return set()
        results = {name: outcome for name, outcome in journal.outcomes.items() if outcome.kind == "result"}
        stored = journal.steps | results
        names = {max(stored, key=lambda name: stored[name].at)} if stored else set()
        if wait is not None and records.is_for_child(wait):
            names.add(result_of(wait.step))
        elif wait is not None:
            names.add(messages.step_name(wait.step, wait.call + 1) if wait.signal else wait.step)
        return names
