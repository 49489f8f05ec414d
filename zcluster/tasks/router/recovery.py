"""After a restart of the router: bringing together what clients submit again and what workers hold or have finished.

    client submits again       worker has it           -> joined (`unclaimed`)
                               worker had finished it  -> its result (`orphans`)
                               not known (yet)         -> `awaiting_reports`, until every expected worker has reported
                                                          or is dead
    worker reports             client came first       -> taken from `awaiting_reports`
                               client not here yet     -> `unclaimed`, later perhaps an orphan; bounded
                                                          what its tasks have written is kept for it as well

Pure; the dispatcher decides what becomes of a task that no worker knows of.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from zcluster.tasks.protocol import DIED, Buffers, Output, TaskId
from zcluster.types import MS, NEVER, Nanoseconds

if TYPE_CHECKING:
    from zcluster.tasks.router.dispatcher import Task, Worker

    Orphan = tuple[int, bytes, Buffers]

REPORT_WAIT_NS: Final = 3_000 * MS
ORPHANS_MAX: Final = 10_000
ORPHAN_BYTES_MAX: Final = 64 << 20
OUTPUT_BYTES_MAX: Final = 1 << 20
DEATHS_MAX: Final = 100
ORPHAN_NS: Final = 60_000 * MS
"""After so long nobody comes for them any more."""


class RouterRecovery:
    """See the head of this module. Orphans are results: (status, payload, buffers)."""

    def __init__(self) -> None:
        self.unclaimed: dict[TaskId, Worker] = {}  # reported by a worker, not yet submitted again
        self.awaiting_reports: dict[TaskId, Task] = {}
        self._deaths: OrderedDict[TaskId, str] = OrderedDict()
        self._reports_until: Nanoseconds = NEVER
        self._orphans_until: Nanoseconds = NEVER
        self._expected: dict[str, TaskId | None] = {}  # workers that have not reported yet -> what they run
        self._orphans: OrderedDict[TaskId, Orphan] = OrderedDict()
        self._orphan_bytes = 0
        self._output: dict[int, list[Output]] = {}  # by client
        self._output_bytes = 0  # that came for clients who were not here

    @property
    def deadline(self) -> Nanoseconds:
        """When `overdue` is to be asked."""
        return min(self._reports_until, self._orphans_until)

    def may_be_reported(self, task_id: TaskId) -> bool:
        """May a worker still report that it has this task?"""
        return self._reports_until < NEVER or task_id in self._expected.values()

    def expect(self, name: str, running: TaskId | None, now: Nanoseconds) -> None:
        """A worker of an earlier router lives: REPORT_WAIT_NS at most for its report (the task it runs is waited for
        until it reports or dies)."""
        self._expected[name] = running
        self._reports_until = now + REPORT_WAIT_NS

    def reported(self, name: str) -> list[Task]:
        """That worker has reported, or is dead. Returns: tasks that no worker knows of."""
        self._expected.pop(name, None)
        if self._expected and self._reports_until < NEVER:
            return []
        return self._release(self._expected.values())

    def overdue(self, now: Nanoseconds) -> list[Task]:
        """The deadline has passed. Returns: tasks that no worker knows of."""
        if now >= self._orphans_until:
            self._orphans_until = NEVER
            self._orphans.clear()
            self._orphan_bytes = 0
        if now < self._reports_until:
            return []
        self._expected = {name: task_id for name, task_id in self._expected.items() if task_id is not None}
        return self._release(self._expected.values())

    def _release(self, keep: Iterable[TaskId | None]) -> list[Task]:
        self._reports_until = NEVER
        waiting = self.awaiting_reports
        self.awaiting_reports = {task_id: waiting[task_id] for task_id in keep if task_id in waiting}
        return [task for task_id, task in waiting.items() if task_id not in self.awaiting_reports]

    def keep_orphan(self, task_id: TaskId, status: int, payload: bytes, parts: Buffers, now: Nanoseconds) -> None:
        """The result of a task whose client may come back for it."""
        if status == DIED:
            return  # as good as never started; what must not run twice is lost either way
        if task_id in self._orphans:
            self._forget_orphan(task_id)
        self._orphans[task_id] = (status, payload, parts)
        self._orphans_until = now + ORPHAN_NS
        self._orphan_bytes += _size_bytes(payload, parts)
        while len(self._orphans) > ORPHANS_MAX or self._orphan_bytes > ORPHAN_BYTES_MAX:
            self._forget_orphan(next(iter(self._orphans)))

    def claim_orphan(self, task_id: TaskId) -> Orphan | None:
        return self._forget_orphan(task_id) if task_id in self._orphans else None

    def _forget_orphan(self, task_id: TaskId) -> Orphan:
        orphan = self._orphans.pop(task_id)
        self._orphan_bytes -= _size_bytes(orphan[1], orphan[2])
        return orphan

    def keep_death(self, task_id: TaskId, worker: str) -> None:
        """A worker died while it ran a task that we do not know: it was loaned, and may be claimed."""
        self._deaths[task_id] = worker
        if len(self._deaths) > DEATHS_MAX:
            self._deaths.popitem(last=False)

    def claim_death(self, task_id: TaskId) -> str | None:
        return self._deaths.pop(task_id, None)

    def keep_output(self, client: int, output: Output) -> None:
        """What tasks have written for a client that may come back."""
        self._output_bytes += len(output.lines)
        if self._output_bytes <= OUTPUT_BYTES_MAX:
            self._output.setdefault(client, []).append(output)

    def claim_output(self, client: int) -> list[Output]:
        return self._output.pop(client, [])

    def forget_output(self) -> None:
        """Who has not come back by now does not."""
        self._output.clear()
        self._output_bytes = 0

    def client_gone(self, number: int) -> None:
        for task_id in [task_id for task_id in self._orphans if task_id.client == number]:
            self._forget_orphan(task_id)
        for task_id in [task_id for task_id in self._deaths if task_id.client == number]:
            del self._deaths[task_id]


def _size_bytes(payload: bytes, parts: Buffers) -> int:
    return len(payload) + sum(map(len, parts or ()))
