"""The waiters of one client for one lock. Only those that may be next ask the store; the others sleep.

    outside --> joining --> queued --> holding
    no key yet  the put is  has a key; sorted by token
                in flight

The line only saves work: the queue in the store alone decides whose turn it is, and a waiter may ask it out of line.
"""

import itertools
import threading
from bisect import bisect_left, insort
from operator import attrgetter
from typing import Any, Final
from weakref import WeakSet

from zcluster.coordination.queue import Entry, Ticket

JOINING_MAX: Final = 32
"""Puts in flight. More would only wait in the client, while their timeouts and leases run out."""
QUEUED_MAX: Final = 1_000
"""Keys in the queue, each with a lease to renew. Further waiters join as these leave. A backend whose renewals
cost more names a lower number in `queued_waiters_max`."""
ACTIVE_MAX: Final = 16
"""Waiters that ask the store at the same time, where several may hold."""
_by_number = attrgetter("number")
_by_token = attrgetter("token")


class Waiter:
    """One call of `acquire`.

    Attributes:
        number: in order of arrival at the line.
        wakeup: an event, set when the waiter may be able to go on.
        token, key: of its place in the queue; 0 and "" without one.
    """

    __slots__ = ("key", "number", "token", "wakeup")

    def __init__(self, number: int, wakeup: Any) -> None:
        self.number = number
        self.wakeup = wakeup
        self.token = 0
        self.key = ""


class Line:
    """The waiters and holders of one client for one lock. Thread-safe.

    Attributes:
        closed: the client is being closed.
        progress: rises whenever a waiter gets its key, gets its turn or gives up.
        obstacles, obstacles_at: the holders that were last named in an error, and when they were asked for.
    """

    def __init__(self, capacity: float, queued_max: int | None) -> None:
        self._queued_max: int = queued_max or QUEUED_MAX
        self._capacity = capacity
        self._holders: WeakSet[Any] = WeakSet()  # their leases; one that is dropped ends its turn
        self.closed = False
        self.progress = 0
        self.obstacles: list[Entry] = []
        self.obstacles_at = 0.0
        self._mutex = threading.RLock()  # the garbage collector may close an abandoned waiter at any moment
        self._numbers = itertools.count()
        self._outside: list[Waiter] = []
        self._joining: set[Waiter] = set()
        self._queued: list[Waiter] = []
        self._blocked: set[Waiter] = set()
        self._overdue: set[Waiter] = set()
        self._cleared: tuple[Ticket, int] | None = None

    def __len__(self) -> int:
        return len(self._outside) + len(self._joining) + len(self._queued)

    def new_waiter(self, wakeup: Any) -> Waiter:
        return Waiter(next(self._numbers), wakeup)

    def enter(self, waiter: Waiter) -> None:
        """Put a waiter outside: a new one, or one that lost its key and goes before later arrivals."""
        with self._mutex:
            self._remove(waiter)
            insort(self._outside, waiter, key=_by_number)
            self._advance()

    def may_join(self, waiter: Waiter) -> bool:
        return waiter in self._joining

    def joined(self, waiter: Waiter, token: int, key: str) -> None:
        """Record that a waiter has its key in the store's queue, and wake those that can go on."""
        with self._mutex:
            self._remove(waiter)
            waiter.token, waiter.key = token, key
            insort(self._queued, waiter, key=_by_token)
            self.progress += 1
            self._advance()

    def is_active(self, waiter: Waiter) -> bool:
        """Whether the waiter's turn may have come, as far as this client knows."""
        with self._mutex:
            return waiter in self._active()

    def _active(self) -> list[Waiter]:
        """Return the first queued waiters, for which places may be free; at most one while a waiter is blocked."""
        free = min(self._capacity - len(self._holders), 1 if self._blocked else ACTIVE_MAX)
        return self._queued[: max(0, int(free))]

    def is_crowded(self, waiter: Waiter) -> bool:
        """Whether this client's holders and earlier waiters alone fill all places."""
        return len(self._holders) + self.rank(waiter) >= self._capacity

    def occupy(self, waiter: Waiter, lease: Any) -> None:
        """Turn a waiter into a holder, which `lease` stands for until `vacate`."""
        with self._mutex:
            self._holders.add(lease)
            self.leave(waiter)

    def vacate(self, lease: Any) -> None:
        """Free the place of the holder with this lease, and wake the next waiters. Idempotent."""
        with self._mutex:
            self._holders.discard(lease)
            self._advance()

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter from the line, and wake those that can go on. Idempotent."""
        with self._mutex:
            self._remove(waiter)
            self.progress += 1
            self._advance()

    def rank(self, waiter: Waiter) -> int:
        """Count the waiters of this line that come before this one."""
        with self._mutex:
            if waiter.token:
                return bisect_left(self._queued, waiter.token, key=_by_token)
            return len(self._queued) + len(self._joining) + bisect_left(self._outside, waiter.number, key=_by_number)

    def close(self) -> list[str]:
        """Admit no further waiter, and return the keys of those that have joined the store's queue."""
        with self._mutex:
            self.closed = True
            return [waiter.key for waiter in self._queued]

    def _remove(self, waiter: Waiter) -> None:
        self._joining.discard(waiter)
        self._overdue.discard(waiter)
        waiters, order = (self._queued, _by_token) if waiter.token else (self._outside, _by_number)
        for index in range(bisect_left(waiters, order(waiter), key=order), len(waiters)):
            if waiters[index] is waiter:
                del waiters[index]
                break
            if order(waiters[index]) > order(waiter):
                break
        waiter.token, waiter.key = 0, ""

    def _advance(self) -> None:
        """Let waiters from outside join while there is room, and wake the active ones, or else the first queued."""
        while self._outside and len(self._joining) < min(JOINING_MAX, self._queued_max - len(self._queued)):
            waiter = self._outside.pop(0)
            self._joining.add(waiter)
            waiter.wakeup.set()
        if self._queued:
            for waiter in self._active() or self._queued[:1]:
                waiter.wakeup.set()

    # -- waiters whose time is up -------------------------------------------------------------------------------------
    def block(self, waiter: Waiter) -> None:
        """Note that a waiter waits for a holder now. Overdue waiters stop waiting for it."""
        with self._mutex:
            self._blocked.add(waiter)
            while self._overdue:
                self._overdue.pop().wakeup.set()

    def unblock(self, waiter: Waiter) -> None:
        with self._mutex:
            self._blocked.discard(waiter)

    def stay_overdue(self, waiter: Waiter) -> bool:
        """Keep a waiter past its timeout, unless the line is blocked.

        Returns:
            Whether it stays.
        """
        with self._mutex:
            if self._blocked:
                return False
            self._overdue.add(waiter)
            return True

    # -- turns that need no request -----------------------------------------------------------------------------------
    def clear_up_to(self, ticket: Ticket, token: int) -> None:
        """Note that the turn has come for all tokens from this ticket's up to `token`."""
        self._cleared = ticket, token

    def is_cleared(self, ticket: Ticket) -> bool:
        """Return whether `clear_up_to` has already shown that this ticket's turn has come."""
        if self._cleared is None:
            return False
        earlier, last = self._cleared
        return earlier.token < ticket.token <= last and earlier.lease.alive  # alive: revisions of the same cluster
