"""Records the code that has run a workflow, so that a faulty deploy runs no compensation.

    code    [VERSION, IS_EARLY]. It outlasts a restart

VERSION is that of the job runner in whose run the workflow has begun, or has last gone through its history and waited.
While it differs from the present one, or is missing, a failure is blamed on the deploy in two cases:

* It comes before the run has replayed the newest step and the latest wait.
* It is a LookupError, AttributeError, TypeError, NameError or ImportError, as when new code reads an old result after
  the wait.

`Abort` is never blamed on a deploy. `runner.versions` says which files make up a version. For functions without a file,
as in a notebook, each job runner counts as a version of its own.

IS_EARLY says that the workflow has begun on release 0.12.0 or earlier, which has stored no such key, or is a child of
such a workflow. It then goes on sharing the steps of helpers (`step_names`), and may block under a timeout (`waits`).
"""

from collections.abc import Collection
from typing import Final

from zcluster.jobs.model import records
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.retries import Abort, members
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow import deadlines
from zcluster.jobs.workflow.caught import CaughtFailures
from zcluster.jobs.workflow.journal import Journal

CODE_ERRORS: Final = (LookupError, AttributeError, TypeError, NameError, ImportError)
ADVICE: Final = " (the code may have changed since the workflow's last run; mend it, deploy, and retry the job)"


class Provenance:
    """The key `code`, as one run sees it.

    Attributes:
        reached: the names of the steps and waits that this run has come to.
    """

    def __init__(self, journal: Journal) -> None:
        self.reached: set[str] = set()
        self._journal = journal
        self._stored = journal.get(journal.data.code)
        self._version: str | None = None
        if self._stored is None:
            self.is_early = self._has_begun() or _has_early_parent(journal)
        else:
            self._version, self.is_early = decode_plain(self._stored)

    def _has_begun(self) -> bool:
        return self._journal.is_replay() or bool(self._journal.record.generation)

    def note_start(self) -> None:
        """Store the version of a workflow that begins now."""
        if self._stored is None and not self._has_begun():
            self._store()

    def note_wait(self) -> None:
        """Store the version of a run that waits, if it has shown that it fits the history."""
        if self._has_changed() and not self.is_replaying():
            self._store()

    def _store(self) -> None:
        journal = self._journal
        value = records.encode((journal.code_version(), self.is_early))
        journal.commit(Write(journal.data.code, self._stored, value))
        self._stored, self._version = value, journal.code_version()

    def _has_changed(self) -> bool:
        return self._version != self._journal.code_version()

    def is_replaying(self) -> bool:
        """Return whether earlier runs have come further than this one."""
        journal = self._journal
        own = [(step.at, name) for name, step in list(journal.steps.items()) if _is_outermost(journal, name)]
        if own and max(own)[1] not in self.reached:
            return True
        wait = journal.record.wait
        return wait is not None and not _has_reached(wait, self.reached, journal.places)

    def may_be_due_to_deploy(self, error: BaseException) -> bool:
        """Return whether the run's exception is blamed on a deploy."""
        errors = members(error)
        if not self._has_changed() or any(isinstance(one, Abort) for one in errors):
            return False
        return self.is_replaying() or any(isinstance(one, CODE_ERRORS) for one in errors)

    def may_keep_path(self, error: BaseException, caught: CaughtFailures | None) -> bool:
        """Return whether a retry may replay the attempt that a deploy has failed: no step needs to be called again.

        `caught` is None if the run has come to no step or wait.
        """
        if any(outcome.kind == "failure" and not outcome.at for outcome in list(self._journal.outcomes.values())):
            return False  # those of this run have no time
        return caught is None or self.is_replaying() or not caught.culprits(error)


def _has_early_parent(journal: Journal) -> bool:
    parent = journal.record.parent
    if parent is None:
        return False
    keys = records.QueueKeys(parent.queue)
    if stored := journal.get(records.DataKeys(parent.queue, records.reference(parent.id, parent.created)).code):
        return bool(decode_plain(stored)[1])
    record = records.JOB.try_read(journal.get(keys.jobs + parent.id) or b"")
    return record is not None and record.created == parent.created


def _is_outermost(journal: Journal, name: str) -> bool:
    return not journal.stored_enclosure(name) and not records.retried_step(name)


def _has_reached(wait: records.Wait, names: Collection[str], places: Collection[str]) -> bool:
    if wait.signal:
        return deadlines.place_of(wait) in places
    return wait.step == records.ABANDONED_STEP or (records.retried_step(wait.step) or wait.step) in names
