"""The calls that wait for their inputs before they enter the connection's outbox. No I/O; needs the channel's lock.

    add --> waiting --the last input is done, or one has failed--> due --`release_due`--> outbox, or failed

Such a call is a *dependant*. The router learns of it only when it can run, and then treats it like any other task. A
finished input only appends its dependant to `due`, so a chain of any length completes, fails or is cancelled in one
loop, without recursion.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from zcluster.base.types import NEVER, Nanoseconds
from zcluster.tasks.client.call import Call
from zcluster.tasks.client.inputs import Dependencies
from zcluster.tasks.shared_files import LENT_BYTES_MAX, InFile, Lent
from zcluster.tasks.shipping.calls import Outcome

WAITING_BYTES_MAX: Final = LENT_BYTES_MAX
"""Once the waiting calls hold this many bytes, submitting another call with inputs blocks, unless a waiting call has a
foreign input (see `WaitingCalls.must_hold_back`)."""
CALL_BYTES: Final = 1024
"""The memory that a waiting call takes besides its arguments."""

Complete = Callable[[Call, list[Outcome]], None]
"""Adds the results of a call's inputs to its arguments."""


class Dependant:
    """A call and its inputs. Once the call has left `WaitingCalls`, this record refers to neither.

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
    """The calls of one connection that wait for their inputs (the *dependants*).

    Attributes:
        calls: all dependants, in the order of their submission. The dictionary is never replaced.
        due: the dependants that can be submitted now, or must fail. It may include some that have been removed.
        copies: the large results of futures from outside this connection that were copied or linked into this client's
            shared files, by future. An entry lasts as long as a dependant refers to it.
        release_at: when the connection must call `release_due`.
        size_bytes: the memory that all dependants take together.
    """

    def __init__(self) -> None:
        self.calls: dict[Call, Dependant] = {}
        self.due: deque[Dependant] = deque()
        self.copies: WeakValueDictionary[Any, InFile] = WeakValueDictionary()
        self.release_at: Nanoseconds = NEVER
        self.size_bytes = 0
        self._with_foreign_inputs: set[Dependant] = set()

    def add(self, call: Call, dependant: Dependant, has_foreign_input: bool) -> None:
        """Add a call that waits for its inputs.

        A *foreign* input is an unfinished future that is not a task of this connection.
        """
        self.calls[call] = dependant
        self.size_bytes += dependant.size_bytes
        if has_foreign_input:
            self._with_foreign_inputs.add(dependant)

    def is_over_limit(self) -> bool:
        return self.size_bytes >= WAITING_BYTES_MAX

    def must_hold_back(self) -> bool:
        """Return whether submitting further dependants should block, because the waiting ones hold too much memory.

        Submitting never blocks while a dependant has a foreign input (see `add`), because the submitting thread may be
        the one that will complete that input.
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
        """Remove a call, and drop its references to its inputs. Return whether the call was waiting."""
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
