"""A task as the client's connection sees it (`Call`), and the connection's unfinished calls (`CallTable`). No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from zcluster.tasks.cuts import calls_of
from zcluster.tasks.protocol import Buffers, Cut

if TYPE_CHECKING:
    from zcluster.tasks.shipping.definitions import PreparedCall

NOT_PREPARED: Final[Any] = None
"""Replaces `Call.prepared` when the call is done, to release the data of its context."""
COMPACT_MIN: Final = 64
"""The outbox is compacted when the number of removed calls in it exceeds half its length plus this constant."""


class Call(Protocol):
    """One task in flight.

    Futures and chunks implement this protocol, and release the task's data when they complete. The connection completes
    a call with one of the `settle` methods. These methods and `started` are called with the channel's lock held.
    """

    number: int
    prepared: PreparedCall
    payload: bytes
    buffers: Buffers
    flags: int
    trace: bytes  # the trace context of the span in which the task was submitted, if any
    sent: bool  # the task has been sent to a router or to a lent runner
    # Called when the router has handed the task back (`RouterConnection.reclaim`).
    on_reclaimed: Callable[[Any], None] | None

    def started(self) -> None:
        """Note that a worker is running the task."""

    def settle(self, status: int, data: bytes, buffers: Buffers) -> None:
        """Complete the call with its result, which is still encoded."""

    def settle_error(self, error: BaseException) -> None:
        """Fail with `error`, because no result will come."""

    def settle_cancelled(self) -> None:
        """Note that the task was taken back and will not run."""

    def done(self) -> bool:
        """Return whether the call has completed. This is cheap, and safe in any thread."""


class Divisible(Call, Protocol):
    """A chunk that the router may split into several tasks; see `tasks.cuts`."""

    def divide(self, cut: Cut) -> None:
        """Apply a split by the router: track the chunk's last calls as separate tasks, each with its own result."""

    def repeat_singly(self) -> None:
        """Resubmit each call of the chunk as a separate task, or fail them all if they must not run twice."""


class AwaitedNumbers:
    """The numbers of the tasks whose results the client still expects.

    They include the numbers of all parts that the router may have split off a chunk without the client knowing yet.
    """

    def __init__(self, calls: dict[int, Call]) -> None:
        self._calls = calls

    def __bool__(self) -> bool:
        return bool(self._calls)

    def __contains__(self, number: object) -> bool:
        ranges = (range(first, first + calls_of(call.flags)) for first, call in self._calls.items())
        return number in self._calls or any(number in numbers for numbers in ranges)


class CallTable:
    """The unfinished calls of a connection. Needs the channel's lock.

    Its containers are changed in place and never replaced, so other objects may keep references to them.

    Attributes:
        unfinished: the calls, by task number. Each keeps its payload until it has a result, so that it can be submitted
            again.
        outbox: calls to be sent, in order. A removed call stays here until `pop_batch` skips it or a compaction drops
            it.
        answered: the numbers of the unfinished calls whose results have arrived, and wait for the output before them.
    """

    def __init__(self) -> None:
        self.unfinished: dict[int, Call] = {}
        self.outbox: deque[Call] = deque()
        self.answered: set[int] = set()
        self._removed = 0  # calls in `outbox` that are not in `unfinished`

    def count_unsent(self) -> int:
        return len(self.outbox) - self._removed

    def pop_batch(self, count: int) -> list[Call]:
        """Take up to `count` calls from the front of the outbox."""
        outbox = self.outbox
        if not self._removed:
            return [outbox.popleft() for _ in range(min(count, len(outbox)))]
        batch: list[Call] = []
        while outbox and len(batch) < count:
            call = outbox.popleft()
            if call.number in self.unfinished:
                batch.append(call)
            else:
                self._removed -= 1
        return batch

    def remove_unsent(self, call: Call) -> None:
        """Remove a call that is in the outbox, in amortized constant time."""
        del self.unfinished[call.number]
        self._removed += 1
        outbox = self.outbox
        if self._removed > COMPACT_MIN + len(outbox) // 2:
            # Append before removing, so that the outbox never looks empty to the waiters, which check it without the
            # lock.
            old_length = len(outbox)
            outbox.extend([waiting for waiting in outbox if waiting.number in self.unfinished])
            for _ in range(old_length):
                outbox.popleft()
            self._removed = 0

    def pop_all(self) -> list[Call]:
        """Remove and return all unfinished calls."""
        calls = list(self.unfinished.values())
        self.unfinished.clear()
        self.outbox.clear()
        self._removed = 0
        return calls
