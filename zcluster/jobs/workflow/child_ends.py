"""Keeping a saga's compensations from running before the children that they may undo.

    outcome/awaited NAME      the saga has had to wait for this child
    outcome/children ended    the compensations may begin

An awaited child is cancelled as soon as it is between two runs, and the compensations wait for its end, which follows
its own compensations. Other children are never cancelled, and neither is a job that stands in for a child. But if the
saga has ended at a child, it may have been about to await them too. It then waits while they run or are ready to.
"""

import re
import time
from functools import partial
from typing import Final

from zcluster.jobs.calls import single_job
from zcluster.jobs.model import records
from zcluster.jobs.model.records import QueueKeys, Wait
from zcluster.jobs.model.transitions import add_write
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow import children, deadlines
from zcluster.jobs.workflow.journal import Journal, patiently

AWAITED: Final = "awaited"
ENDED: Final = "children ended"
_OF_A_COMPENSATION: Final = re.compile(r" \(undo -?\d+\)$")  # see `compensations.own_name`


def note_awaited(journal: Journal, name: str) -> None:
    """Note that a workflow waits for a child. Only a saga stores that."""
    if f"{AWAITED} {name}" not in journal.outcomes and journal.has_compensations():
        journal.store_outcome(f"{AWAITED} {name}", AWAITED, b"")


def wait_for_children(journal: Journal) -> None:
    """Cancel the awaited children of a job that is to run its compensations. End the run if it must wait for one."""
    if ENDED in journal.outcomes:
        return
    found = _children(journal)
    if not found:
        return
    unfinished = {name: child for name, child in found.items() if not child.record.ended or child.record.runner}
    awaited = [name for name in unfinished if f"{AWAITED} {name}" in journal.outcomes]
    own = [name for name in awaited if found[name].record.parent == children.parent_of(journal, name)]
    for name in own:
        _maybe_cancel(journal, found[name])
    others = []
    if _has_ended_at_a_child(journal, found):
        others = [name for name, child in unfinished.items() if _is_at_work(journal, child)]
    for name in (*own, *others):
        journal.suspend(_next_look(journal, name, found[name]))
    journal.store_outcome(ENDED, ENDED, b"")


def _children(journal: Journal) -> dict[str, single_job.StoredJob]:
    found = {}
    for name, step in journal.steps.items():
        if step.kind == "enqueue" and not _OF_A_COMPENSATION.search(name):
            queue, child_id = decode_plain(step.value)
            value = journal.get(QueueKeys(queue).jobs + child_id) or b""
            if record := records.JOB.try_read(value):
                found[name] = single_job.StoredJob(queue, child_id, value, record)
    return found


def _maybe_cancel(journal: Journal, child: single_job.StoredJob) -> None:
    """Cancel a child that is between two runs. If it has changed meanwhile, the next look decides."""
    if child.record.state == "waiting" and child.record.undoing is None:
        write = journal.read(partial(single_job.cancel_write, child))

        def attempt() -> None:
            transaction = journal.transaction()
            add_write(transaction, write)
            transaction.commit()

        patiently(attempt)


def _has_ended_at_a_child(journal: Journal, found: dict[str, single_job.StoredJob]) -> bool:
    """Return whether the saga has waited in vain for a child, or was cancelled before the step after an `enqueue`."""
    for name, child in found.items():
        has_no_result = f"result {name}" not in journal.outcomes
        if has_no_result and (f"{AWAITED} {name}" in journal.outcomes or child.record.state == "failed"):
            return True
    newest = max(journal.steps, key=lambda name: journal.steps[name].at)
    return records.is_being_cancelled(journal.record) and newest in found


def _is_at_work(journal: Journal, child: single_job.StoredJob) -> bool:
    """Return whether a child runs, or waits for nothing but a worker."""
    record = child.record
    if record.runner:
        return True
    if record.key and (child.queue, record.key) == (journal.keys.queue, journal.record.key):
        return False  # it cannot begin before this job has ended
    if record.wait is not None and record.wait.pending and not record.due:
        return False
    return record.due <= time.time_ns()


def _next_look(journal: Journal, name: str, child: single_job.StoredJob) -> Wait:
    """Return the wait for a child's end. No signal says that a run of it is over, so the wait has a limit."""
    signal = records.child_signal(name, journal.record.generation)
    wait = Wait(name, "" if child.record.ended else signal, until=time.time_ns() + children.look_interval(child.record))
    journal.places.add(deadlines.place_of(wait))
    deadlines.keep_displaced(journal)
    return wait
