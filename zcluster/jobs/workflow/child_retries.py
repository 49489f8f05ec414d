"""Running the failed children of a workflow again when the workflow is retried.

An attempt that has seen a child fail, and then fails itself, stores a `Verdict`. A child is to *blame* if its JobFailed
is the attempt's exception, or among that exception's causes, contexts and members. Otherwise the workflow has *handled*
the failure, which then stays.

Once a child was to blame, a later attempt that asks for the result of a failed child retries that child first, unless
the failure was handled or is the outcome of such a retry. So one retry covers all failed children of a fan-out. The
workflow does this itself, so the order in which a user retries parents and children does not matter.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from zcluster.base.raising import origins
from zcluster.errors import JobFailed
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.records import JobRecord, QueueKeys
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.model.transitions import Version, Write
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow.journal import Journal, step_write

VERDICT: Final = "verdict"
"""The name of the Verdict among a job's outcomes."""


class Verdict(msgspec.Struct, frozen=True, array_like=True):
    """The part that children had in the failed attempts of a workflow. This is a stored format.

    Attributes:
        at: the end of the latest attempt for which a child was to blame; 0 if there was none.
        queued: the workflow's `queued` in that attempt.
        handled: the names of the children whose failure the workflow has handled.
    """

    at: int = 0
    queued: int = 0
    handled: frozenset[str] = frozenset()


# -- at the end of an attempt -----------------------------------------------------------------------------------------
def store_verdict(journal: Journal, error: BaseException) -> None:
    """Store which of the failed children that this run has seen are to blame for its exception.

    Raises:
        Replaced, Suspend: the run no longer has the job.
    """
    seen = journal.failed_children
    failed_jobs = _failed_jobs(error)
    blamed = {name for name, job in seen.items() if job in failed_jobs}
    verdict = _stored_verdict(journal) or Verdict()
    verdict = replace(verdict, handled=(verdict.handled | frozenset(seen)) - blamed)
    if blamed:
        verdict = replace(verdict, at=CLOCK.read(), queued=journal.record.queued)
    else:
        _explain(error, [job_id for _, job_id in seen.values()])
    _store(journal, verdict)


def is_due_to_unfit_child(journal: Journal, error: BaseException) -> bool:
    """Return whether a child is to blame whose history does not fit the code."""
    for queue, job_id in _failed_jobs(error).intersection(journal.failed_children.values()):
        child = records.JOB.try_read(journal.get(QueueKeys(queue).jobs + job_id) or b"")
        if child is not None and child.state == "failed" and child.is_unfit:
            return True
    return False


def _failed_jobs(error: BaseException) -> set[tuple[str, str]]:
    """Return the queue and id of each job whose JobFailed has led to an exception."""
    infos = [getattr(origin, "info", None) for origin in origins(error) if isinstance(origin, JobFailed)]
    return {(info.queue, info.id) for info in infos if info is not None}


def _explain(error: BaseException, child_ids: list[str]) -> None:
    """Add a note to the workflow's exception, which says that a retry will not run its failed child again."""
    note = (
        f"The workflow has caught the failure of its child {child_ids[0]!r}, so a retry of the workflow does not run "
        "that child again. If it should, retry the child first, or raise this exception from the child's JobFailed."
    )
    # `add_note` sets an attribute, which a frozen exception refuses.
    vars(error)["__notes__"] = [*vars(error).get("__notes__", ()), note]


def _stored_verdict(journal: Journal) -> Verdict | None:
    stored = journal.outcomes.get(VERDICT)
    if stored is None:
        return None
    return msgspec.msgpack.decode(stored.value, type=Verdict)


def _store(journal: Journal, verdict: Verdict) -> None:
    """Write the Verdict in place of the previous one. If it is too large for the store, write an empty one."""
    key = journal.data.outcomes + VERDICT
    value = records.encode(verdict)
    if len(value) + records.STEP_HEADER_BYTES > journal.value_bytes_max:
        value = records.encode(Verdict())  # without the list of handled failures, no child may be retried
    journal.commit(replace(step_write(key, VERDICT, value), expected=journal.get(key)))
    journal.outcomes[VERDICT] = records.StepRecord(records.FORMAT, VERDICT, 0, value)


# -- in a later attempt -----------------------------------------------------------------------------------------------
def maybe_retry(journal: Journal, name: str, keys: QueueKeys, child: Version) -> bool:
    """Retry a failed or cancelled child of this workflow, if the workflow's own retry calls for that.

    Returns:
        True if the child's record has changed, and must be read again.
    """
    verdict = _stored_verdict(journal) or _verdict_of_earlier_release(journal)
    if not verdict.at or name in verdict.handled:
        return False
    parent = journal.record
    began_before_failure = child.record.queued <= verdict.at
    ended_before_retry = max(child.record.queued, child.record.ended) <= parent.queued
    if not began_before_failure and not ended_before_retry:
        return False
    is_by_hand = parent.queued != verdict.queued and _automatic_mark(parent.queued) not in journal.outcomes
    if not is_by_hand and _is_final(child.record):
        return False
    now = max(CLOCK.read(), verdict.at + 1, parent.queued + 1)  # even if a clock is behind, this happens only once
    writes: list[Write] = [transitions.retry(keys, child, now)]
    if not is_by_hand:
        mark = keys.data(child.id, child.record).outcomes + _automatic_mark(now)
        writes.append(step_write(mark, "retry", b""))
    journal.commit(*writes)
    return True


def _automatic_mark(queued: int) -> str:
    """Return the name of the outcome that marks a child's retry as automatic. `queued` is the retry's time."""
    return f"automatic retry {queued:x}"


def _is_final(child: JobRecord) -> bool:
    """Return whether a child has ended in a way that only a user may overrule."""
    return child.state == "cancelled" or child.final or child.error_type == transitions.WORKER_DIED


def _verdict_of_earlier_release(journal: Journal) -> Verdict:
    """Derive and store the Verdict of a workflow whose latest failure is from a release that stored none.

    The workflow's error names the child that was to blame, and its outcomes name the other failures that it has seen.
    """
    blamed = set()
    for name, step in journal.steps.items():
        if step.kind == "enqueue":
            subject = f"job {decode_plain(step.value)[1]!r} ("
            if journal.record.error.startswith((f"JobFailed: {subject}", f"JobCancelled: {subject}")):
                blamed.add(name)
    verdict = Verdict()
    seen = set()
    for outcome_name, outcome in journal.outcomes.items():
        if outcome.kind == "failure":
            _, queued, _, _, name = outcome_name.split(" ", 4)  # see `Run._failure_name`
            seen.add(name)
            if name in blamed and outcome.at > verdict.at:
                verdict = Verdict(outcome.at, int(queued, 16))
    if verdict.at:
        verdict = replace(verdict, handled=frozenset(seen - blamed))
        _store(journal, verdict)
    return verdict
