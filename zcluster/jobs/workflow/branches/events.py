"""The end of a step, a sleep or a thread's call, on its way to the body of a workflow."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from zcluster.jobs.model.records import Wait
from zcluster.jobs.workflow.deadlines import Span


class State(Enum):
    HELD = auto()
    """The step may not begin yet, because an event that comes first may cancel it."""
    RUNNING = auto()
    CUT = auto()
    """An earlier run has cancelled the step. It never begins again, and waits for the same cancellation."""
    SLEEPING = auto()
    """The event waits for its time, and perhaps for a message or a child."""
    ENDED = auto()
    """The event waits for its turn."""


@dataclass(eq=False)
class Event:
    """Something for which a task of the body waits.

    Attributes:
        name: the same in every run.
        gate: the future that the task awaits. The timeline resolves it.
        is_cancelled: the body has cancelled the step.
        storing: the write of the step's result, which its turn has to wait for.
        wait: for a sleep or a listener, its name and deadline.
        when: that deadline on the loop's clock.
        span: for a step that an earlier run has ended or cancelled, the time during which it ran.
        is_served: the workflow has already waited for this sleep, before it was known to have company.
        is_folded: the history has neither its beginning nor, if it is a back-off, its end; see `step_retries`.
    """

    name: str
    state: State
    task: asyncio.Task[Any] | None = None
    gate: asyncio.Future[None] | None = None
    is_cancelled: bool = False
    storing: asyncio.Future[None] | None = None
    wait: Wait | None = None
    when: float = 0.0
    span: Span | None = None
    is_served: bool = False
    is_folded: bool = False

    def is_ready(self) -> bool:
        return self.state is State.ENDED and (self.storing is None or self.storing.done())

    def open(self) -> None:
        if self.gate is not None and not self.gate.done():
            self.gate.set_result(None)


class Gate(asyncio.Future[None]):
    """A future that leaves its cancellation to a function, and stays pending."""

    def __init__(self, on_cancel: Callable[[Any], bool]) -> None:
        super().__init__()
        self._on_cancel = on_cancel

    def cancel(self, msg: Any = None) -> bool:
        return not self.done() and self._on_cancel(msg)
