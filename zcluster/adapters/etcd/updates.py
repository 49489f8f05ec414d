"""Combine the increments and appends that the callers of one connection make to one key at the same time.

etcd has neither operation: each is a read and a compare-and-set, and of the callers who try at once only one succeeds.
So one write is in flight for a key, and all updates that arrive meanwhile share the next. Each gets its own result.
"""

import threading
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from zcluster.adapters.etcd import calls
from zcluster.base import wire
from zcluster.base.raising import copy_error
from zcluster.client.requests import Op, timeout_ns
from zcluster.errors import Busy, Unknown
from zcluster.host.platform.clock import monotonic

GRACE_S: Final = 1.0
"""A caller whose time is over waits this long for a write in flight, which may fail with a more precise error."""
INTERRUPTED: Final = "the write that carried this update was interrupted: read the key to see whether it was applied"


class Target(NamedTuple):
    """Updates with the same target can share a write."""

    key: str
    ttl_ms: int | None


class Update:
    """One caller's operation. The result of `future` is the operation's result, or its error."""

    def __init__(self, op: Op, timeout: float) -> None:
        self.op = op
        self.target = Target(op[1], op[3] if op[0] == wire.OP_INCREMENT_TTL else None)
        self.seconds = timeout_ns(timeout) / 1e9
        self.give_up = monotonic() + self.seconds
        self.future: Future[Any] = Future()

    def result(self) -> Any:
        """Return the result without waiting.

        Raises:
            Exception: Its error.
            Busy: If it was withdrawn.
            Unknown: If in flight.
        """
        if self.future.cancelled():
            raise Busy(f"earlier updates of {self.target.key!r} took all of the timeout; this one was not applied")
        if not self.future.done():
            raise Unknown("etcd did not say in time whether it applied this: read the key, and write again if need be")
        if isinstance(result := self.future.result(), Exception):
            raise copy_error(result)
        return result


class Batch(NamedTuple):
    """The updates of one write."""

    target: Target
    updates: list[Update]

    def steps(self) -> calls.Calls[list[Any]]:
        return calls.update(self.target.key, [update.op for update in self.updates], self.target.ttl_ms)

    def seconds_left(self) -> float:
        return max(0.001, max(update.give_up for update in self.updates) - monotonic())

    def settle(self, outcome: list[Any] | Exception) -> None:
        for place, update in enumerate(self.updates):
            update.future.set_result(outcome if isinstance(outcome, Exception) else outcome[place])


class UpdateQueues:
    """The waiting updates, by target. A target is listed as long as it has a writer. Safe for many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[Target, list[Update]] = {}

    def add(self, update: Update) -> bool:
        """Queue an update. Return True if its target has no writer: one must then `take` until that gives None."""
        with self._lock:
            needs_writer = update.target not in self._waiting
            self._waiting.setdefault(update.target, []).append(update)
            return needs_writer

    def release(self, target: Target) -> bool:
        """End the writer's turn if no update is waiting, and return whether it has ended."""
        with self._lock:
            is_idle = not self._waiting[target]
            if is_idle:
                del self._waiting[target]
            return is_idle

    def take(self, target: Target) -> Batch | None:
        """Return the waiting updates, which can then no longer be withdrawn. None ends the writer's turn."""
        with self._lock:
            updates = [update for update in self._waiting.pop(target) if update.future.set_running_or_notify_cancel()]
            if not updates:
                return None
            self._waiting[target] = []
            return Batch(target, updates)
