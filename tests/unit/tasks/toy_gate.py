"""A toy gate for the option `delay_ms`, which holds a task for that many milliseconds.

`python -m tests.unit.tasks.toy_gate CLUSTER_DIRECTORY` runs a router that has this gate.
"""

from __future__ import annotations

import sys

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.tasks.protocol import OptionValue, TaskId


class DelayGate:
    def __init__(self) -> None:
        self.due: dict[TaskId, Nanoseconds] = {}

    def admit(self, task_id: TaskId, value: OptionValue, now: Nanoseconds) -> bool:
        if value:
            self.due[task_id] = now + int(float(value) * MS)
        return not value

    def release(self, now: Nanoseconds) -> list[TaskId]:
        released = [task_id for task_id, due in self.due.items() if due <= now]
        for task_id in released:
            del self.due[task_id]
        return released

    def next_deadline(self) -> Nanoseconds:
        return min(self.due.values(), default=NEVER)

    def finished(self, task_id: TaskId) -> None:
        self.due.pop(task_id, None)


if __name__ == "__main__":
    from zcluster.tasks.router import gates, loop

    gates.GATES["delay_ms"] = DelayGate
    sys.exit(loop.main(sys.argv[1:]))
