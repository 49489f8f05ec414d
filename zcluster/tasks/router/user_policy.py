"""Asks a user's balancing policy, which runs in a process of its own (`tasks.balancing`), without ever blocking.

The policy is asked about the first queued task whenever a worker is idle, and may choose any responsive worker. A task
that goes to a busy worker waits there. So while all workers are busy, tasks stay in the queue, in order of priority.

    the policy raises, or returns nonsense       that task goes to the least loaded worker
    it hangs, dies, or cannot be imported        FALLBACK_BALANCE places all tasks until the router is restarted

The router's status shows both kinds of failure. The events and the log get the first failure, and then at most one per
REPORT_NS. A failure that ends the policy is always reported.
"""

import re
import sys
import time
from contextlib import suppress
from typing import Any, Final

from zcluster import events
from zcluster.base.text.escaping import escape
from zcluster.base.types import SECOND, Nanoseconds
from zcluster.config import FALLBACK_BALANCE, ClusterSpec
from zcluster.node.disk_thread import DiskThread
from zcluster.tasks.balancing import IMPORT_S, TEXT_MAX, PolicyProcess, Question, Reply, TaskInfo, WorkerInfo
from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.task import TaskRecord, WorkerRecord
from zcluster.transport.reactor import Reactor

ANSWER_S: Final = 5
REPORT_NS: Final = 60 * SECOND
WAITING_MAX: Final = 128
"""The queue waits while the chosen worker holds this many tasks."""


class UserPolicy:
    """The `WorkerIndex.chooser` of a cluster with `balance="module:function"`. The policy's replies wake `reactor`."""

    def __init__(self, spec: ClusterSpec, dispatcher: Dispatcher, reactor: Reactor, disk: DiskThread) -> None:
        self._disk = disk
        self._spec, self._dispatcher, self._reactor = spec, dispatcher, reactor
        self._process: PolicyProcess | None = None
        self._imported = False
        self._seconds_left: int | None = IMPORT_S  # until the pending reply times out; None if none is pending
        self._task: TaskRecord | None = None  # the task of the last question
        self._offered: dict[str, WorkerRecord] = {}
        self._chosen: WorkerRecord | None = None  # the worker that the policy has chosen for `_task`
        self._last_functions: dict[str, str] = {}  # by worker name
        self._failures = 0
        self._error = ""
        self._report_at: Nanoseconds = 0
        try:
            self._process = PolicyProcess(spec.settings.balance, spec.balance_paths)
        except OSError as error:
            self._give_up(Reply(error=f"its process cannot be started: {error}"))
            return
        self._process.socket.setblocking(False)
        reactor.watch(self._process.socket.fileno(), lambda: None)  # only wakes the loop; `turn` reads the socket
        dispatcher.placement.chooser = self

    def choose(self, task: TaskRecord, expected_ns: Nanoseconds) -> WorkerRecord | None:
        """Return the worker that the policy has chosen for this task, or None. Ask the policy if a worker is idle."""
        if self._seconds_left is not None:
            return None
        worker, workers = self._chosen, self._dispatcher.workers
        if worker is not None and task is self._task and worker.takes_tasks:
            if len(worker.assigned) >= WAITING_MAX:
                return None
            self._chosen = self._task = None
            self._last_functions[worker.name] = self._name(task)
            return worker
        self._chosen = None
        if any(not worker.assigned and worker.takes_tasks for worker in workers.values()):
            self._ask(task, expected_ns)
        return None

    def _name(self, task: TaskRecord) -> str:
        return (self._dispatcher.cache.name(task) or "")[:TEXT_MAX]

    def _ask(self, task: TaskRecord, expected_ns: Nanoseconds) -> None:
        assert self._process is not None and task.context is not None
        responsive = (worker for worker in self._dispatcher.workers.values() if worker.takes_tasks)
        self._offered = {worker.name: worker for worker in sorted(responsive, key=_position)}
        self._task, self._seconds_left = task, ANSWER_S
        priority, queued = task.context.options.priority, self._dispatcher.queued
        about = TaskInfo(self._name(task), expected_ns / SECOND, priority, task.attempt, queued)
        with suppress(OSError):  # `_receive` notices a dead process, and `_tick` one that does not answer
            self._process.ask(Question(about, [self._describe(worker) for worker in self._offered.values()]))

    def _describe(self, worker: WorkerRecord) -> WorkerInfo:
        node, last_function = worker.name.partition(".")[0], self._last_functions.get(worker.name, "")
        return WorkerInfo(worker.name, node, len(worker.assigned), worker.work_ns / SECOND, worker.done, last_function)

    def turn(self, *, is_tick: bool) -> None:
        """Read the policy's reply, if there is one. Called in each loop iteration; `is_tick` is true once a second."""
        self._receive()
        if is_tick:
            self._tick()

    def _receive(self) -> None:
        """Read one reply, if there is one: the outcome of the import, or the choice that `choose` will return."""
        if self._process is None:
            return
        try:
            reply = self._process.receive()
        except BlockingIOError:
            return
        self._seconds_left = None
        if reply is None:
            self._give_up(Reply(error="its process has died"))
        elif not self._imported:
            self._imported = True
            if reply.error:
                self._give_up(reply)
        elif reply.error:
            self._chosen = min(self._offered.values(), key=lambda worker: len(worker.assigned))
            self._note_failure(reply)
        else:
            self._chosen = self._offered.get(reply.worker)

    def _tick(self) -> None:
        """Count down the reply's timeout by one second.

        Counting ticks, unlike a deadline, ensures that a pause of the router is not blamed on the policy.
        """
        if self._process is None or self._seconds_left is None:
            return
        self._seconds_left -= 1
        if self._seconds_left < 0:
            slow = (
                f"a call took more than {ANSWER_S} s" if self._imported else f"its import took more than {IMPORT_S} s"
            )
            self._give_up(Reply(error=slow))

    def _give_up(self, reply: Reply) -> None:
        """End the policy's process permanently, leave placement to the built-in policy, and report the failure."""
        self.close()
        self._dispatcher.placement.chooser = None
        self._report_at = 0
        self._note_failure(reply)

    def _note_failure(self, reply: Reply) -> None:
        self._failures += 1
        self._error = reply.error
        now = time.monotonic_ns()
        if now < self._report_at:
            return
        self._report_at = now + REPORT_NS
        policy, active = self._spec.settings.balance, self._process is not None
        facts = {"policy": policy, "reason": reply.error, "failures": self._failures, "active": active}
        placed = "the task" if active else "all tasks until the router is restarted"
        failure = f"the balancing policy {policy} failed: {escape(reply.error)}"

        def write() -> None:
            events.record(self._spec.path, "balance_failed", None, process="router", **facts)
            with suppress(OSError):
                sys.stderr.write(f"{failure}; {FALLBACK_BALANCE} places {placed}\n{reply.traceback}")

        self._disk.start(write)

    def describe(self) -> dict[str, Any]:
        """Return the field `policy` of the router's status."""
        return {"active": self._process is not None, "failures": self._failures, "error": self._error or None}

    def close(self) -> None:
        if self._process is not None:
            self._reactor.unwatch(self._process.socket.fileno())
            self._process.close()
            self._process = None


def _position(worker: WorkerRecord) -> list[int]:
    """Sort n1.w2 before n1.w10."""
    return [int(number) for number in re.findall(r"\d+", worker.name)]
