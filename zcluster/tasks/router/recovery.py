"""Recovery after a router restart: matches the tasks that clients resubmit with those that workers report. Pure.

    a client resubmits a task    a worker has reported it    the task is adopted from `reported`
                                 a worker has finished it    the client gets the `Orphan` result
                                 neither, so far             `awaiting_reports`, until every expected worker has
                                                             reported or died, or REPORT_WAIT_NS has passed
                                                             (see `RouterRecovery.expect`)
    a worker reports a task      the client came first       the task leaves `awaiting_reports`
                                 the client has not come     `reported`; its result is kept, within bounds

The dispatcher decides what happens to a task that no worker reports.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

import msgspec

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.tasks.protocol import DIED, RETURNED, Buffers, TaskId
from zcluster.tasks.router.task import TaskRecord, WorkerRecord

REPORT_WAIT_NS: Final = 3_000 * MS
ORPHANS_MAX: Final = 10_000
ORPHAN_BYTES_MAX: Final = 64 << 20
ORPHAN_NS: Final = 60_000 * MS
"""Orphans are discarded this long after the last one arrived."""


class Orphan(msgspec.Struct, frozen=True):
    """The result of a task that its client has not resubmitted yet."""

    status: int
    payload: bytes
    buffers: Buffers
    calls: int = 0
    kept_at: Nanoseconds = 0  # the backoff of a retry counts from here

    @property
    def size_bytes(self) -> int:
        return len(self.payload) + sum(map(len, self.buffers or ()))


class RouterRecovery:
    """The tasks and results that wait for a client to reconnect, or for a worker to report.

    Attributes:
        reported: tasks that a worker holds and no client has resubmitted yet.
        awaiting_reports: the AWAITING_REPORTS tasks.
    """

    def __init__(self) -> None:
        self.reported: dict[TaskId, WorkerRecord] = {}
        self.awaiting_reports: dict[TaskId, TaskRecord] = {}
        self._reports_until: Nanoseconds = NEVER
        self._orphans_until: Nanoseconds = NEVER
        self._expected: dict[str, TaskId | None] = {}  # workers that have not reported yet -> the task that each runs
        self._orphans: OrderedDict[TaskId, Orphan] = OrderedDict()
        self._orphan_bytes = 0

    @property
    def deadline(self) -> Nanoseconds:
        """The time at which to call `overdue`."""
        return min(self._reports_until, self._orphans_until)

    def may_be_reported(self, task_id: TaskId) -> bool:
        """Return whether a worker may still report that it has this task."""
        return self._reports_until < NEVER or task_id in self._expected.values()

    def expect(self, name: str, running: TaskId | None, now: Nanoseconds) -> None:
        """Wait up to REPORT_WAIT_NS for a worker's report.

        The task `running` waits beyond that time, until the worker reports or dies.
        """
        self._expected[name] = running
        self._reports_until = now + REPORT_WAIT_NS

    def stop_expecting(self, name: str) -> list[TaskRecord]:
        """Note that a worker has reported or died. Return the tasks that need not wait for a report any longer."""
        self._expected.pop(name, None)
        if self._expected and self._reports_until < NEVER:
            return []
        return self._release(self._expected.values())

    def overdue(self, now: Nanoseconds) -> list[TaskRecord]:
        """Discard expired orphans, and end an expired wait for reports. Return the tasks that stop waiting."""
        if now >= self._orphans_until:
            self._orphans_until = NEVER
            self._orphans.clear()
            self._orphan_bytes = 0
        if now < self._reports_until:
            return []
        self._expected = {name: task_id for name, task_id in self._expected.items() if task_id is not None}
        return self._release(self._expected.values())

    def _release(self, keep: Iterable[TaskId | None]) -> list[TaskRecord]:
        """End the general wait for reports. Remove and return the waiting tasks, except those in `keep`."""
        self._reports_until = NEVER
        waiting = self.awaiting_reports
        self.awaiting_reports = {task_id: waiting[task_id] for task_id in keep if task_id in waiting}
        return [task for task_id, task in waiting.items() if task_id not in self.awaiting_reports]

    def keep_orphan(self, task_id: TaskId, orphan: Orphan, now: Nanoseconds) -> None:
        """Keep a result for a client that may reconnect. If too many or too large results are kept, drop the oldest."""
        if orphan.status == DIED:
            return  # this is treated like a task that never started; a NO_RERUN task is lost either way
        if task_id in self._orphans and self._orphans[task_id].status == RETURNED:
            return  # keep the success: another worker has only resent the failure of an earlier attempt
        self.pop_orphan(task_id)
        self._orphans[task_id] = msgspec.structs.replace(orphan, kept_at=now)
        self._orphans_until = now + ORPHAN_NS
        self._orphan_bytes += orphan.size_bytes
        while len(self._orphans) > ORPHANS_MAX or self._orphan_bytes > ORPHAN_BYTES_MAX:
            self.pop_orphan(next(iter(self._orphans)))

    def pop_orphan(self, task_id: TaskId) -> Orphan | None:
        orphan = self._orphans.pop(task_id, None)
        if orphan is not None:
            self._orphan_bytes -= orphan.size_bytes
        return orphan

    def client_gone(self, client: int) -> None:
        for task_id in [task_id for task_id in self._orphans if task_id.client == client]:
            self.pop_orphan(task_id)
