"""The rule that the name of a step identifies one call, in a run and across its replays.

A workflow that has begun on release 0.12.0 or earlier may rely on an exception: equal calls inside two steps share one
result. It keeps that to its end, with a warning; see `deploys`.
"""

from zcluster.errors import Conflict, InvalidInput
from zcluster.jobs.model.records import StepRecord
from zcluster.jobs.options import checked_name
from zcluster.jobs.workflow.journal import Unfit, enclosing_step
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.successes import success_of
from zcluster.jobs.workflow.uncommitted import UncommittedSteps


def repeated(name: str) -> InvalidInput:
    return InvalidInput(f"the step {name!r} comes twice in this run; in a loop, put a number or id in its name")


class StepNames:
    """The names that one run has used.

    Attributes:
        used: those that it may not use again.
        calls: name -> the calls of that step, or of that child's `result`, so far.
        received: name -> the calls of `receive` so far.
        kept: the names that it has received with `keep`.
        total: the number of its steps and waits.
        latest_at: when the latest of its steps was stored; NEVER once it has come to one that no earlier run has.
    """

    def __init__(self, journal: RunState, uncommitted: UncommittedSteps) -> None:
        self.used: set[str] = set()
        self.calls: dict[str, int] = {}
        self.received: dict[str, int] = {}
        self.kept: set[str] = set()
        self.total = 0
        self.latest_at = 0
        self._journal = journal
        self._uncommitted = uncommitted

    def is_shared(self, name: str, digest: bytes) -> bool:
        """Return whether an equal call inside another step has stored this step. If so, free its name, and warn."""
        journal, outer = self._journal, enclosing_step.get()
        is_taken = name in self.used and journal.enclosures.get(name, "") != outer
        if is_taken:
            journal.read_again(name)
        success = success_of(journal, name)
        if success is None or success.digest != digest:
            return False
        if not is_taken and (name in self.used or not self._is_of_another_call(name, outer)):
            return False
        journal.warn_once(
            f"shared {name}",
            f"the step {name!r} comes again with the same function and arguments, and returns its first result. A "
            "job that begins now fails there; give each call a name of its own",
        )
        self.used.discard(name)
        self.calls.pop(name, None)  # a replay skips the other step's function, and must count alike
        return True

    def reserve(self, name: str, kind: str, is_shared: bool = False) -> StepRecord | None:
        """Reserve the name of a step, and return what an earlier run has stored under it.

        Raises:
            InvalidInput: Another call has this name.
        """
        journal, outer = self._journal, enclosing_step.get()
        if checked_name("the name of a step", name) in self.used and not self._uncommitted.allow_repeat(name):
            raise repeated(name)
        stored = journal.steps.get(name)
        if stored is not None and stored.kind != kind:
            message = f"an earlier run has stored {name!r} by {stored.kind}(), not {kind}(); use another name"
            journal.halt(Conflict(message), Unfit)
        has_own_check = kind == "receive" and journal.record.undoing is None  # with better advice
        if stored is not None and not has_own_check and not is_shared and self._is_of_another_call(name, outer):
            raise repeated(name)
        self.used.add(name)
        if outer:
            journal.enclosures[name] = outer
        else:
            journal.enclosures.pop(name, None)
        return stored

    def _is_of_another_call(self, name: str, outer: str) -> bool:
        """Return whether a stored step belongs to the function of another step, whose result this run has replayed."""
        journal = self._journal
        stored_outer = journal.stored_enclosure(name)
        if stored_outer == outer:
            return False
        if journal.record.undoing is not None:  # the workflow's own steps are not replayed then
            return True
        seen = {name}
        while stored_outer and stored_outer not in seen:
            if stored_outer in self.calls and not self._encloses(stored_outer, outer):
                if stored_outer in journal.steps or not journal.provenance.is_early:
                    return True
                journal.warn_once(
                    f"shared {name}",
                    f"the step {name!r} is not called again, because it has succeeded inside {stored_outer!r}, which "
                    "then failed. If this is another call, give it another name",
                )
            seen.add(stored_outer)
            stored_outer = journal.stored_enclosure(stored_outer)
        return False

    def _encloses(self, outer: str, name: str) -> bool:
        """Return whether, in this run, a step is `outer` or lies within its function."""
        while name and name != outer:
            name = self._journal.enclosures.get(name, "")
        return bool(name)

    def count_call(self, name: str) -> int:
        """Count one more call of this step, or of this child's `result`, and return its number in this run, from 1."""
        self.calls[name] = number = self.calls.get(name, 0) + 1
        return number

    def free_inside(self, outer: str) -> list[str]:
        """Let the next try of a step replay the steps that its function has made in this run, and return those."""
        journal = self._journal
        freed = []
        for name in [name for name, enclosing in list(journal.enclosures.items()) if enclosing == outer]:
            freed += [name, *self.free_inside(name)]
            del journal.enclosures[name]
            self.used.discard(name)
            self.calls.pop(name, None)
            self.received.pop(name, None)
            journal.read_again(name)
        return freed
