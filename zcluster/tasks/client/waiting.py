"""The calls that wait for their inputs, ahead of the connection's outbox. No I/O; needs the channel's lock.

    add --> waiting --the last input is done, or one has failed--> due --`release_due`--> outbox, or failed

The router learns of a dependant only when it can run, and then as of any other task. A finished input only queues the
dependant, so a chain of any length completes, fails or is cancelled in one loop, without recursion.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.shipping.calls import Outcome
from zcluster.tasks.client.call import Call
from zcluster.tasks.client.inputs import Dependencies
from zcluster.tasks.shared_files import LENT_BYTES_MAX, InFile, Lent

WAITING_BYTES_MAX: Final = LENT_BYTES_MAX
"""With this many bytes in waiting calls, a program waits before it submits further dependants."""
CALL_BYTES: Final = 1024
"""The memory that a waiting call takes besides its arguments."""

Complete = Callable[[Call, list[Outcome]], None]
"""Adds the results of a call's inputs to its arguments."""


class Dependant:
    """A call and its inputs. Once the call has left the table, this record refers to neither.

    Attributes:
        on_release: called when the call has been submitted.
        size_bytes: the memory that the call takes while it waits.
    """

    __slots__ = ("call", "complete", "inputs", "on_release", "size_bytes")

    inputs: Dependencies

    def __init__(self, call: Call, complete: Complete) -> None:
        self.call: Call | None = call
        self.complete = complete
        self.on_release: Callable[[Call], None] | None = None
        buffers = call.buffers or ()
        buffer_bytes = call.buffers.size_bytes if isinstance(call.buffers, Lent) else sum(map(len, buffers))
        self.size_bytes = CALL_BYTES + len(call.payload) + buffer_bytes


class WaitingCalls:
    """The dependants of one connection.

    Attributes:
        calls: all of them, in the order of their submission. Never replaced.
        due: those that can be submitted, or must fail. May include some that have been removed.
        copies: the large results that were pickled or adopted for dependants, as long as one of those holds them.
        release_at: when the connection must call `release_due`.
        size_bytes: of all of them.
    """

    def __init__(self) -> None:
        self.calls: dict[Call, Dependant] = {}
        self.due: deque[Dependant] = deque()
        self.copies: WeakValueDictionary[Any, InFile] = WeakValueDictionary()
        self.release_at: Nanoseconds = NEVER
        self.size_bytes = 0
        self._with_foreign_inputs: set[Dependant] = set()

    def add(self, call: Call, dependant: Dependant, has_foreign_input: bool) -> None:
        """Keep a call. A *foreign* input is an unfinished future that is not a task of this connection."""
        self.calls[call] = dependant
        self.size_bytes += dependant.size_bytes
        if has_foreign_input:
            self._with_foreign_inputs.add(dependant)

    def is_over_limit(self) -> bool:
        return self.size_bytes >= WAITING_BYTES_MAX

    def must_hold_back(self) -> bool:
        """Return whether further dependants should wait.

        They never wait behind a foreign input, because the submitting thread may be the one that will complete it.
        """
        return self.is_over_limit() and not self._with_foreign_inputs

    def make_due(self, dependant: Dependant) -> None:
        self.due.append(dependant)
        self.release_at = 0

    def inputs_of(self, call: Call) -> list[Any]:
        """Return the futures that a call still waits for. Safe without the lock."""
        dependant = self.calls.get(call)
        return [] if dependant is None else list(dependant.inputs.unfinished)

    def remove(self, call: Call) -> bool:
        """Forget a call, and release its inputs. Return whether it was waiting."""
        dependant = self.calls.pop(call, None)
        if dependant is None:
            return False
        self.size_bytes -= dependant.size_bytes
        self._with_foreign_inputs.discard(dependant)
        dependant.call = dependant.on_release = None
        dependant.inputs.abandon()
        return True

    def pop_all(self) -> list[Call]:
        calls = list(self.calls)
        for call in calls:
            self.remove(call)
        return calls
