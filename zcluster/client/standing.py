"""What a client asks the leader for as long as it runs. PURE: no clock, no sockets.

    Lease --keep---> every third of the shortest ttl: one keep-alive for all --> confirmed, or lost
    Watch --watch--> a long poll, in flight for as long as it takes ----------> changes for its reader

Both kinds are sent again, to whoever leads by then, until they are answered. Leases and readers are known by weak
references: a dropped one ends what was asked for it. The leader is told of each watch that ends (`take_closed`).

Does not live here: when something is sent, to whom, and what refusals mean (`session`).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from zcluster import wire
from zcluster.client.requests import InFlightRequest
from zcluster.errors import Compacted, Error
from zcluster.types import MS, NEVER, Nanoseconds

if TYPE_CHECKING:
    from zcluster.client.kv.lease import HeldLease
    from zcluster.client.kv.watch import Reader

LOOK_NS: Final = 2_000 * MS
"""While watches are open, it is asked so often who leads: an announcement may have been lost."""
SILENT_NS: Final = 10_000 * MS
"""After this a long poll without an answer is sent again."""
LEARN_NS: Final = 1_000 * MS
"""So long after its first question a new cluster may not know what watches are."""


class KeepAlive(InFlightRequest):
    """One request for all leases. `asked_at`: request number -> when that attempt was sent."""

    __slots__ = ("_retry_ns", "asked_at", "leases")

    def __init__(self, leases: list[HeldLease]) -> None:
        super().__init__(wire.KEEP_ALIVE, wire.encode([lease.id for lease in leases]), None, None, to_leader=True)
        self.leases = [ref(lease) for lease in leases]
        self.asked_at: dict[int, Nanoseconds] = {}
        self._retry_ns = min(lease.ttl_ns for lease in leases) // 6

    def sent(self, now: Nanoseconds) -> None:
        super().sent(now)
        self.retry_at = min(self.retry_at, now + self._retry_ns)
        self.asked_at[next(reversed(self.attempts))] = now

    def makes_sense(self, answer: Any) -> bool:
        return type(answer) is list and len(answer) == len(self.leases) and set(map(type, answer)) <= {bool}


class OpenWatch:
    """A reader's place at the leader, from its first request until it is closed or dropped.

    Attributes:
        number: names it at the leader, where each request replaces the one before.
        request: the number of its last request; 0: none was sent.
        poll: in flight.
    """

    __slots__ = ("number", "poll", "reader", "request")

    def __init__(self, number: int, reader: ref[Reader]) -> None:
        self.number = number
        self.reader = reader
        self.request = 0
        self.poll: LongPoll | None = None


class LongPoll(InFlightRequest):
    """A request for the changes after the reader's revision, which progress may raise between two attempts.

    Attributes:
        begun_at, asked_at: when it was sent first, and last.
    """

    __slots__ = ("_fields", "asked_at", "begun_at", "watch")

    def __init__(self, watch: OpenWatch, previous: bool, now: Nanoseconds) -> None:
        super().__init__(wire.WATCH_PREVIOUS if previous else wire.WATCH, b"", None, None, to_leader=True)
        self.watch = watch
        self.asked_at = self.begun_at = now
        self._fields = 4 if previous else 3

    @property
    def reader(self) -> Reader | None:
        """None: the answer is not needed any more."""
        reader = self.watch.reader()
        return None if reader is None or reader.closed else reader

    def sent(self, now: Nanoseconds) -> None:
        self.asked_at = now
        self.retry_at = NEVER  # see `StandingRequests.due`
        self.watch.request = next(reversed(self.attempts))
        if (reader := self.watch.reader()) is not None:
            self.body = wire.encode((self.watch.number, reader.prefix, reader.revision, True))

    def nobody_to_ask(self, now: Nanoseconds) -> None:
        self.retry_at = NEVER  # a leader that is heard of gets it at once

    def makes_sense(self, answer: Any) -> bool:
        """Whether it is [revision, nil] or [revision, [revision, key, value, previous if asked for, ...]]."""
        if type(answer) is not list or len(answer) != 2 or type(answer[0]) is not int:
            return False
        return answer[1] is None or (type(answer[1]) is list and len(answer[1]) % self._fields == 0)


class StandingRequests:
    """Of one client.

    Attributes:
        next_at: when `due` is to be asked, at the latest.
        told: (lease, None): it was lost; (reader, changes or an error). The session's driver hands them out.
        keep_alive, polls: in flight.
        heard: a node has said who leads since all were asked for it.
        closed: readers that were closed or dropped, until `take_closed`. Garbage collection adds in any thread.
    """

    __slots__ = (
        "_free_numbers",
        "_leases",
        "_look_at",
        "_watches",
        "closed",
        "heard",
        "keep_alive",
        "next_at",
        "polls",
        "told",
    )

    def __init__(self) -> None:
        self.next_at: Nanoseconds = NEVER
        self.told: list[tuple[HeldLease | Reader, Any]] = []
        self.keep_alive: KeepAlive | None = None
        self.polls: dict[LongPoll, None] = {}
        self.heard = True
        self._leases: dict[int, ref[HeldLease]] = {}
        self._look_at: Nanoseconds = 0
        self.closed: deque[ref[Reader]] = deque()
        self._watches: dict[ref[Reader], OpenWatch] = {}
        self._free_numbers: list[int] = []  # used again, so that a leader that misses an UNWATCH forgets the watch too

    def keep(self, lease: HeldLease) -> None:
        """Keep a lease alive from now on."""
        self._leases[lease.id] = ref(lease)
        self.next_at = min(self.next_at, lease.renew_at)

    def watch(self, reader: Reader, now: Nanoseconds) -> LongPoll:
        """Ask for what comes after the reader's revision."""
        watch = self._watches.get(ref(reader))
        if watch is None:
            number = self._free_numbers.pop() if self._free_numbers else len(self._watches) + 1
            watch = OpenWatch(number, ref(reader, self.closed.append))
            self._watches[watch.reader] = watch
        poll = watch.poll = LongPoll(watch, reader.previous, now)
        if not self.polls:
            self._look_at = now + LOOK_NS
            self.heard = True
        self.polls[poll] = None
        self.next_at = min(self.next_at, self._look_at)
        return poll

    def end_watch(self, reader: Reader) -> None:
        if (watch := self._watches.get(ref(reader))) is not None:
            self.closed.append(watch.reader)

    def take_closed(self) -> list[OpenWatch]:
        """Forget the watches whose readers were closed or dropped, and return them."""
        ended: list[OpenWatch] = []
        while self.closed:
            if (watch := self._watches.pop(self.closed.popleft(), None)) is not None:
                self._free_numbers.append(watch.number)
                if watch.poll is not None:
                    self.polls.pop(watch.poll, None)
                ended.append(watch)
        return ended

    def _end(self, poll: LongPoll) -> None:
        self.polls.pop(poll, None)
        poll.watch.poll = None

    def in_flight(self) -> list[InFlightRequest]:
        return [*self.polls] if self.keep_alive is None else [self.keep_alive, *self.polls]

    def take_unwanted(self, now: Nanoseconds) -> list[InFlightRequest]:
        """Forget the requests that nobody needs an answer to any more."""
        unwanted: list[InFlightRequest] = []
        if self.keep_alive is not None and not self._held(now):
            unwanted.append(self.keep_alive)
            self.keep_alive = None
        return unwanted

    def due(self, now: Nanoseconds) -> list[InFlightRequest]:
        """What is to be sent by now, for the first time or again. Leases whose time is over are lost."""
        leases = self._held(now)
        if self.keep_alive is None and leases and min(lease.renew_at for lease in leases) <= now:
            self.keep_alive = KeepAlive(leases)
        silent = now - SILENT_NS
        found: list[InFlightRequest] = [poll for poll in self.polls if poll.retry_at <= now or poll.asked_at <= silent]
        if self.keep_alive is not None and self.keep_alive.retry_at <= now:
            found.append(self.keep_alive)
        return found

    def look(self, now: Nanoseconds) -> bool:
        """Whether it is time to ask who leads."""
        if not self.polls or now < self._look_at:
            return False
        self._look_at = now + LOOK_NS
        return True

    def plan(self, now: Nanoseconds) -> None:
        """Set `next_at`, after something was sent or answered."""
        first = min((self._look_at, *(poll.retry_at for poll in self.polls))) if self.polls else NEVER
        leases = self._held(now)
        if self.keep_alive is not None:
            first = min(first, self.keep_alive.retry_at, *(lease.valid_until for lease in leases))
        elif leases:
            first = min(first, *(lease.renew_at for lease in leases))
        self.next_at = first

    # -- answers ------------------------------------------------------------------------------------------------------
    def kept_alive(self, request: KeepAlive, number: int, answers: list[bool], now: Nanoseconds) -> None:
        """`answers`: of each lease, whether its ttl has begun anew."""
        self.keep_alive = None
        self._held(now)  # what is over by now is not revived
        for reference, is_alive in zip(request.leases, answers, strict=True):
            lease = reference()
            if lease is None or lease.id not in self._leases:
                continue
            if is_alive:
                lease.confirm(request.asked_at[number])
            else:
                self._lose(lease)
        self.plan(now)

    def changed(self, poll: LongPoll, up_to: int, changes: list[Any] | None, now: Nanoseconds) -> LongPoll | None:
        """Returns: the next question, if there was nothing to tell."""
        self._end(poll)
        reader = poll.reader
        if reader is None:
            return None
        if changes is None:
            self.told.append((reader, Compacted(up_to)))
            return None
        reader.revision = max(reader.revision, up_to)
        if not changes:
            return self.watch(reader, now)
        self.told.append((reader, changes))
        return None

    def progressed(self, poll: LongPoll, revision: int) -> None:
        """The leader holds the request, and none of its keys has changed up to this revision."""
        if (reader := poll.reader) is not None and reader.revision < revision:
            reader.revision = revision

    def fail(self, poll: LongPoll, error: Error) -> None:
        """The reader gets an error in place of an answer."""
        self._end(poll)
        if (reader := poll.reader) is not None:
            self.told.append((reader, error))

    def clear(self, error: Error) -> None:
        """Nothing is asked any more; readers get an error. Leases end by themselves."""
        for poll in tuple(self.polls):
            self.fail(poll, error)
        self._leases.clear()
        self.keep_alive = None
        self.next_at = NEVER

    def replaced(self) -> None:
        """Another cluster is in the place of ours, with revisions of its own and none of our leases."""
        self.keep_alive = None
        for reference in tuple(self._leases.values()):
            if (lease := reference()) is not None and not lease.ended:
                self._lose(lease)
        for poll in tuple(self.polls):
            self.fail(poll, Compacted(0))

    # -- leases -------------------------------------------------------------------------------------------------------
    def _held(self, now: Nanoseconds) -> list[HeldLease]:
        """Forget the leases that were dropped or revoked, and those that are over. Returns the others."""
        held: list[HeldLease] = []
        for lease_id, reference in tuple(self._leases.items()):
            lease = reference()
            if lease is None or lease.ended:
                del self._leases[lease_id]
            elif lease.valid_until <= now:
                self._lose(lease)
            else:
                held.append(lease)
        return held

    def _lose(self, lease: HeldLease) -> None:
        del self._leases[lease.id]
        self.told.append((lease, None))
