"""Gates: the router's seam for task options that decide when a task may start. Pure.

    submit --> gate of each option that is set --all admit--> QUEUED
                        '--one holds--> WAITING --release--> the next gate, or QUEUED

To add one, implement `Gate` and register it under the name of its option, before the router starts:

    GATES["delay_ms"] = DelayGate

The option itself is declared in `tasks.options`, and its value arrives in `Options.extra`. An option without a gate
means nothing to the router. A held task counts as queued in the status and against its client's credit, and it can be
cancelled. A task passes its gates once; retries go straight to the queue.

Gates live in the router's memory. After a restart, a fresh gate sees the resubmitted tasks that no worker holds. A task
that waits for a nested task can take it back and run it itself; that bypasses the router, and so the gates too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

import msgspec

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.tasks.protocol import OptionValue, TaskId
from zcluster.tasks.router.task import WAITING, Task


class Gate(Protocol):
    """Holds tasks ahead of the queue. A gate runs inside the router's loop, so it must not block."""

    def admit(self, task_id: TaskId, value: OptionValue, now: Nanoseconds) -> bool:
        """Return True to let a task pass now, or False to hold it. `value` is the task's value of the option."""

    def release(self, now: Nanoseconds) -> Iterable[TaskId]:
        """Return the held tasks that may pass now. Called in every turn while any task is held."""

    def next_deadline(self) -> Nanoseconds:
        """Return when `release` must be called even if nothing happens, or NEVER."""

    def finished(self, task_id: TaskId) -> None:
        """Forget a task that `admit` has seen, held or not: it has ended, was cancelled, or its client has gone."""


GATES: Final[dict[str, Callable[[], Gate]]] = {}
"""Gate factories by option name. Each router creates one gate from each."""


class _Passage(msgspec.Struct):
    """A task's way through its gates. While the task is WAITING, the last gate of `visited` holds it."""

    task: Task
    ahead: list[tuple[Gate, OptionValue]]
    visited: list[Gate] = []


class Gates:
    """The gates of one router.

    Attributes:
        held: the WAITING tasks.
    """

    def __init__(self, factories: Mapping[str, Callable[[], Gate]]) -> None:
        self.held: dict[TaskId, Task] = {}
        self._gates = {name: factory() for name, factory in factories.items()}
        self._passages: dict[TaskId, _Passage] = {}

    def admit(self, task: Task, now: Nanoseconds) -> bool:
        """Return True if the task may be queued now. Otherwise it becomes WAITING, and `release` returns it later."""
        assert task.context is not None
        ahead = [(self._gates[name], value) for name, value in task.context.options.extra if name in self._gates]
        if not ahead:
            return True
        passage = self._passages[task.id] = _Passage(task, ahead)
        task.on_exit = self._forget
        if self._advance(passage, now):
            return True
        task.move(WAITING)
        self.held[task.id] = task
        return False

    def release(self, now: Nanoseconds) -> list[Task]:
        """Return the tasks that have passed their last gate. The caller queues them."""
        released = []
        for gate in self._gates.values():
            for task_id in list(gate.release(now)):
                passage = self._passages[task_id] if task_id in self.held else None
                if passage is not None and passage.visited[-1] is gate and self._advance(passage, now):
                    released.append(self.held.pop(task_id))
        return released

    def next_deadline(self) -> Nanoseconds:
        """Return when `release` is due even if nothing happens."""
        return min(gate.next_deadline() for gate in self._gates.values()) if self.held else NEVER

    def _advance(self, passage: _Passage, now: Nanoseconds) -> bool:
        while passage.ahead:
            gate, value = passage.ahead.pop(0)
            passage.visited.append(gate)
            if not gate.admit(passage.task.id, value, now):
                return False
        return True

    def _forget(self, task: Task) -> None:
        self.held.pop(task.id, None)
        for gate in self._passages.pop(task.id).visited:
            gate.finished(task.id)
