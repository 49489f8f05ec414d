"""Waiting for the result of a child.

    outcome/result NAME          the child's result
    outcome/timeout CALL NAME    the Nth call of `result` in a run has timed out

A failure is stored like that of a step.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from zcluster.errors import Conflict, JobFailed, Timeout, UnknownJob
from zcluster.jobs.model import records
from zcluster.jobs.model.info import failure, job_info
from zcluster.jobs.model.records import ENDED, JobRecord, QueueKeys, Wait
from zcluster.jobs.values import NONE, Signature
from zcluster.jobs.workflow import child_ends, children
from zcluster.jobs.workflow.fan_out import FanOut
from zcluster.jobs.workflow.journal import reading
from zcluster.jobs.workflow.steps import Call


class ChildName(NamedTuple):
    """The step that has enqueued a child, the child's queue and id, and the means to decode its result."""

    step: str
    queue: str
    id: str
    signature: Signature


class ResultCall:
    """One call of a child's `result`. It is an `Arrival`."""

    def __init__(self, call: Call, child: ChildName, fan_out: FanOut, has_timeout: bool) -> None:
        self.name = child.step
        self.event_name = f"result {call.number} {child.step}"
        self.wait = Wait(child.step, records.child_signal(child.step, call.journal.record.generation), call=call.number)
        self.poll_interval = 0
        self._call = call
        self._journal = call.journal
        self._child = child
        self._keys = QueueKeys(child.queue)
        self._fan_out = fan_out
        self._has_timeout = has_timeout
        self._timed_out = f"timeout {call.number} {child.step}"
        self._done = f"result {child.step}"

    def ended_at(self) -> int | None:
        outcomes = self._journal.outcomes
        stored = outcomes.get(self._timed_out) or outcomes.get(self._call.failure_name) or outcomes.get(self._done)
        return None if stored is None else stored.at

    def prepare(self) -> None:
        self.arrived_at()

    def arrived_at(self) -> int | None:
        try:
            child = self._load()
        except UnknownJob, Conflict:  # `take` raises it
            return 0
        return child.ended if child.state in ENDED else None

    def take(self, wait: Callable[[], None]) -> Any:
        """Return the child's decoded result, and note in the journal whether the child has failed.

        Raises:
            JobFailed: The child has failed or was cancelled.
            Timeout: The child has not ended in time.
        """
        journal, is_new = self._journal, self.ended_at() is None
        try:
            result = self._outcome(wait)
        except JobFailed as error:
            self._fan_out.remove(self.name, is_new=is_new)
            journal.fallbacks.failures.append(error)
            journal.caught.note_end(error, self.name, self._call.order)
            journal.caught.note_no_effect(self.name)
            journal.failed_children[self.name] = (self._child.queue, self._child.id)
            raise
        except Timeout as error:
            journal.caught.note_end(error, self.name, self._call.order)
            raise
        self._fan_out.remove(self.name, is_new=is_new)
        journal.failed_children.pop(self.name, None)
        with reading(journal, f"the child {self.name!r}"):
            return self._child.signature.decode_result(result, in_workflow=True)

    def _load(self) -> JobRecord:
        """Return the child's record, and adapt the wait to it."""
        child = children.load(self._journal, self.name, self._keys, self._child.id)
        if child.state not in ENDED:
            child_ends.note_awaited(self._journal, self.name)
            if not self._has_timeout:
                children.check_can_run(self._journal, self.name, self._keys, child)
            self.wait = replace(self.wait, retried=0 if child.queued == child.created else child.queued)
            self.poll_interval = children.poll_interval(self._journal, self.name, child)
        return child

    def _outcome(self, wait: Callable[[], None]) -> bytes:
        journal = self._journal
        if self._timed_out not in journal.outcomes:
            self._call.repeat_failure()
            if self._done in journal.outcomes:
                return journal.outcomes[self._done].value
            child = self._load()
            if child.state in ENDED:
                result = self._read(child)
                journal.store_outcome(self._done, "result", result)
                return result
            wait()
            journal.store_outcome(self._timed_out, "timeout", NONE)
        raise Timeout(f"the child {self.name!r} has not ended in time; it goes on as job {self._child.id!r}")

    def _read(self, child: JobRecord) -> bytes:
        """Return the result of a child that has ended.

        Raises:
            JobFailed: The child has failed or was cancelled.
            UnknownJob: The child's result is no longer kept.
        """
        data = self._keys.data(self._child.id, child)
        if child.state == "done":
            result = child.result or self._journal.get(data.result)
            if result is None:
                raise children.missing(self.name, self._child.id)
            return result
        traceback = (self._journal.get(data.traceback) or b"").decode(errors="replace")
        error = failure(job_info(self._keys.queue, self._child.id, child, traceback=traceback))
        self._call.store_failure(error)
        raise error
