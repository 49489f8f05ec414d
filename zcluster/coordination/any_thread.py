"""The turn of a lock with `thread_local=False`, which belongs to the object and not to a thread.

The object has one turn at a time, from `acquire` to `release`, even if the turn is lost meanwhile. Otherwise a thread
that had lost its turn could release the next one, or write under it.
"""

import os
import threading
import time
from typing import Any

from zcluster.client.shield import interruptible
from zcluster.client.steps import POLL_S
from zcluster.host.platform.clock import monotonic


class ObjectOwner:
    """The owner of such turns. It never ends, and its copy in another process has no turn."""

    def __init__(self) -> None:
        self._gates: dict[int, threading.Lock] = {}  # by process

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()

    def _gate(self) -> threading.Lock:
        return self._gates.setdefault(os.getpid(), threading.Lock())

    def enter(self, deadline: float) -> bool:
        """Wait until the object is free. Return False if it is not by `deadline`, in monotonic seconds."""
        gate = self._gate()
        while not gate.acquire(timeout=max(0.0, min(POLL_S, deadline - monotonic()))):
            if monotonic() >= deadline:
                return False
            interruptible(time.sleep, 0)  # signal handlers run only here, where one that raises cannot lose the gate
        return True

    def leave(self) -> None:
        """Let the next thread enter."""
        self._gate().release()
