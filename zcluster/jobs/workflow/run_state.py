"""All that one run holds: its journal, and the parts of a workflow that build on the journal."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster.jobs.workflow.caught import CaughtFailures
from zcluster.jobs.workflow.deploys import Provenance
from zcluster.jobs.workflow.fallbacks import Fallbacks
from zcluster.jobs.workflow.fan_out import FanOut
from zcluster.jobs.workflow.journal import Journal

if TYPE_CHECKING:
    from zcluster.jobs.workflow.branches.timeline import Timeline


class RunState(Journal):
    """The journal of a run, with its users. All but `timeline` exist only after `begin_workflow`.

    Attributes:
        timeline: orders the branches of an `async def`.
        fallbacks: the timeouts that a retry keeps.
        caught: the failures of steps that a retry keeps.
        fan_out: the children whose results are outstanding.
        provenance: the code that has run the workflow.
    """

    timeline: Timeline | None = None

    def begin_workflow(self) -> None:
        """Read the stored history, at the run's first step or wait. The caller sets `before_wait` afterwards."""
        assert self.before_wait is None, "new parts would forget what this run has caught and awaited"
        self.load()
        self.fallbacks = Fallbacks(self)
        self.caught = CaughtFailures(self)
        self.fan_out = FanOut(self)
        self.provenance = Provenance(self)
        self.provenance.note_start()

    def flush_history(self) -> None:
        if self.timeline is not None and self.timeline.turns is not None:
            self.timeline.history.flush()

    def _note_ending(self) -> None:
        if self.timeline is not None:
            self.timeline.note_ending()

    def _note_landing(self) -> None:
        if self.timeline is not None:
            self.timeline.wake()

    def _handled_errors(self) -> list[BaseException]:
        if self.before_wait is None:
            return []
        return [*self.fallbacks.handled_errors(), *(end.error for end in list(self.caught.ends))]
