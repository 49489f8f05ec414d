"""Ending a running task so that its `finally` blocks run: after a timeout, or a cancellation.

    worker --SIGNAL--> runner: `Interrupted` is raised in the task; the runner exits when the task has unwound
           --SIGKILL, GRACE_NS later--> the runner's process group, if it is still there

The signal is a real-time one. SIGTERM keeps its meaning for the task and for the processes that it forks, and a runner
without the handler dies at once.
"""

from __future__ import annotations

import signal
from types import FrameType
from typing import Final

SIGNAL: Final = signal.SIGRTMIN + 7
GRACE_NS: Final = 1_000_000_000

requested = False
"""Set when the signal arrives. The task's outcome is then discarded, even if the task catches the exception."""


class Interrupted(SystemExit):
    """Raised in a task that has timed out or was cancelled. As a `SystemExit` it passes through asyncio's loop."""


def install() -> None:
    """Handle the signal in this process."""
    signal.signal(SIGNAL, _raise)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [SIGNAL])


def _raise(number: int, frame: FrameType | None) -> None:
    global requested
    if not requested:
        requested = True
        raise Interrupted("the task has timed out or was cancelled")
