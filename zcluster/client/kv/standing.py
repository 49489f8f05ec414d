"""The store's long-lived requests: lease keep-alives and the long polls of watches. Pure.

    keep_alive(session, lease)   one KeepAlive renews all leases every third of the shortest ttl -> confirmed or lost
    SessionFeed.request(reader)  a LongPoll waits at the leader -> changes for the reader

Leases and readers are held by weak references, so dropping a lease or a reader ends its requests. When a watch is
closed or dropped, the client tells the leader with one unacknowledged message, provided that it knows the leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.client.session import ClientSession, make_error
from zcluster.client.standing import StandingRequest, StandingRequests, StandingSource
from zcluster.errors import Compacted, Error, NotSupported

if TYPE_CHECKING:
    from zcluster.client.kv.lease import HeldLease
    from zcluster.client.kv.watch import Reader

VERSION_WAIT_NS: Final = 1_000 * MS
"""Retry a refused watch this long: a new cluster enables watches just after it starts."""
WATCH_VERSION: Final = 3
"""The cluster version that introduced watches."""
PREVIOUS_VERSION: Final = 4
"""The cluster version that introduced previous values."""


# -- leases -----------------------------------------------------------------------------------------------------------
def keep_alive(session: ClientSession, lease: HeldLease) -> None:
    """Renew a lease until it is revoked, dropped or lost.

    Raises:
        Closed: The session has been closed.
    """
    session.check_open()
    session.standing.source(LeaseKeeper).keep(lease)


class KeepAlive(StandingRequest):
    """One request that renews all leases of a client."""

    __slots__ = ("_attempt_times", "_keeper", "_leases", "_retry_ns")

    def __init__(self, keeper: LeaseKeeper, leases: list[HeldLease], now: Nanoseconds) -> None:
        super().__init__(wire.KEEP_ALIVE, wire.encode([lease.id for lease in leases]), now)
        self._keeper = keeper
        self._leases = [ref(lease) for lease in leases]
        self._attempt_times: dict[int, Nanoseconds] = {}  # by request number
        self._retry_ns = min(lease.ttl_ns for lease in leases) // 6

    def sent(self, now: Nanoseconds) -> None:
        super().sent(now)
        self.retry_at = min(self.retry_at, now + self._retry_ns)
        self._attempt_times[next(reversed(self.attempts))] = now

    def is_valid_answer(self, answer: Any) -> bool:
        """Expect one flag for each lease: whether its ttl has restarted."""
        return type(answer) is list and len(answer) == len(self._leases) and set(map(type, answer)) <= {bool}

    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> None:
        keeper = self._keeper
        keeper.request = None
        held = keeper.live_leases(now)  # a late answer does not revive an expired lease
        held_ids = {lease.id for lease in held}
        for reference, is_alive in zip(self._leases, answer, strict=True):
            lease = reference()
            if lease is None or lease.id not in held_ids:
                continue
            if is_alive:
                lease.confirm(self._attempt_times[number])
            else:
                keeper.lose(lease)
        keeper.standing.confirm_leader(now)  # the answer has passed a read barrier
        keeper.standing.schedule(now)

    def handle_refusal(self, code: int, text: str, now: Nanoseconds) -> bool:
        return True  # keep trying until the leases expire

    def handle_error(self, error: Error) -> None:
        self._keeper.request = None


class LeaseKeeper(StandingSource):
    """Renews the leases of one client. `request` is the keep-alive in flight."""

    def __init__(self, standing: StandingRequests) -> None:
        super().__init__(standing)
        self.request: KeepAlive | None = None
        self._leases: dict[int, ref[HeldLease]] = {}

    def keep(self, lease: HeldLease) -> None:
        self._leases[lease.id] = ref(lease)
        self.standing.wake_by(lease.renew_at)

    def turn(self, now: Nanoseconds) -> None:
        leases = self.live_leases(now)
        if self.request is not None and not leases:
            self.standing.remove(self.request)
            self.request = None
        elif self.request is None and any(lease.renew_at <= now for lease in leases):
            self.request = KeepAlive(self, leases, now)
            self.standing.add(self.request, now)

    def next_deadline(self, now: Nanoseconds) -> Nanoseconds:
        leases = self.live_leases(now)
        if self.request is None:
            return min((lease.renew_at for lease in leases), default=NEVER)
        return min((lease.valid_until for lease in leases), default=NEVER)  # a renewal is in flight

    def handle_cluster_replaced(self) -> None:
        for reference in tuple(self._leases.values()):
            lease = reference()
            if lease is not None and not lease.ended:
                self.lose(lease)

    def handle_close(self) -> None:
        self._leases.clear()  # they expire on their own

    def live_leases(self, now: Nanoseconds) -> list[HeldLease]:
        """Forget the leases that were dropped, were revoked or have expired, and return the others."""
        live: list[HeldLease] = []
        for lease_id, reference in tuple(self._leases.items()):
            lease = reference()
            if lease is None or lease.ended:
                del self._leases[lease_id]
            elif lease.valid_until <= now:
                self.lose(lease)
            else:
                live.append(lease)
        return live

    def all_leases(self) -> list[HeldLease]:
        leases = [reference() for reference in self._leases.values()]
        return [lease for lease in leases if lease is not None]

    def lose(self, lease: HeldLease) -> None:
        """Stop renewing a lease, and queue the notice that tells it of its loss."""
        del self._leases[lease.id]
        self.standing.notify(lease, None)


# -- watches ----------------------------------------------------------------------------------------------------------
class SessionFeed:
    """The `watch.Feed` of a zcluster cluster: each request for changes is a long poll.

    Args:
        with_session: Calls its argument with the session and the time; see `Connection.with_session`.
        advise: Adds the remedy to the error of a feature that needs the given cluster version.
    """

    def __init__(
        self,
        with_session: Callable[[Callable[[ClientSession, Nanoseconds], None]], None],
        advise: Callable[[NotSupported, int], NotSupported] = lambda error, _: error,
    ) -> None:
        self._with_session = with_session
        self._advise = advise

    def request(self, reader: Reader) -> None:
        def poll_unless_closed(session: ClientSession, now: Nanoseconds) -> None:
            if not reader.closed:
                poll_changes(session, reader, now)

        self._with_session(poll_unless_closed)

    def end(self, reader: Reader) -> None:
        self._with_session(lambda session, _: end_watch(session, reader))

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        if reader.previous:
            return self._advise(error, PREVIOUS_VERSION)
        return self._advise(error, WATCH_VERSION)


def poll_changes(session: ClientSession, reader: Reader, now: Nanoseconds) -> None:
    """Ask for the changes after the reader's revision.

    The reader gets one notice, with the changes or an error. There is no timeout.

    Raises:
        Closed: The session has been closed.
    """
    session.check_open()
    session.clean_up_standing()  # frees the numbers of closed watches
    session.start(session.standing.source(OpenWatches).new_poll(reader, now), now)


def end_watch(session: ClientSession, reader: Reader) -> None:
    """End a reader's watch. The next `flush` tells the leader."""
    session.standing.source(OpenWatches).end(reader)


class OpenWatch:
    """A reader's registration at the leader, from its first request until it is closed or dropped.

    Attributes:
        number: Identifies the watch at the leader, where a new request replaces the previous request with the same
            number.
        last_request: The request number of the latest attempt, or 0 if none was sent.
        poll: The request in flight.
    """

    __slots__ = ("last_request", "number", "poll", "reader")

    def __init__(self, number: int, reader: ref[Reader]) -> None:
        self.number = number
        self.reader = reader
        self.last_request = 0
        self.poll: LongPoll | None = None


class LongPoll(StandingRequest):
    """A request for the changes after the reader's revision.

    Between attempts, the leader's progress reports can advance that revision.
    """

    __slots__ = ("_fields", "_standing", "_started_at", "_watch")

    parked = True

    def __init__(self, standing: StandingRequests, watch: OpenWatch, previous: bool, now: Nanoseconds) -> None:
        super().__init__(wire.WATCH_PREVIOUS if previous else wire.WATCH, b"", now)
        self._standing = standing
        self._watch = watch
        self._started_at = now
        self._fields = 4 if previous else 3

    @property
    def reader(self) -> Reader | None:
        """The reader, or None if it was closed or dropped."""
        reader = self._watch.reader()
        if reader is None or reader.closed:
            return None
        return reader

    def sent(self, now: Nanoseconds) -> None:
        """Record an attempt, and encode its body again, so that each one starts at the reader's latest revision."""
        super().sent(now)
        self._watch.last_request = next(reversed(self.attempts))
        reader = self._watch.reader()
        if reader is not None:
            self.body = wire.encode((self._watch.number, reader.prefix, reader.revision, True))

    def is_valid_answer(self, answer: Any) -> bool:
        """Expect [revision, nil] or [revision, [revision, key, value, previous value if requested, ...]]."""
        if type(answer) is not list or len(answer) != 2 or type(answer[0]) is not int:
            return False
        return answer[1] is None or (type(answer[1]) is list and len(answer[1]) % self._fields == 0)

    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> LongPoll | None:
        revision, changes = answer
        if changes is None:
            self.handle_error(Compacted(revision))
            return None
        self._watch.poll = None
        reader = self.reader
        if reader is None:
            return None
        reader.revision = max(reader.revision, revision)
        if not changes:
            return self._standing.source(OpenWatches).new_poll(reader, now)
        self._standing.notify(reader, changes)
        return None

    def handle_refusal(self, code: int, text: str, now: Nanoseconds) -> bool:
        if code != wire.E_BAD_REQUEST:
            self.handle_error(make_error(code, text))
        elif now < self._started_at + VERSION_WAIT_NS:
            return True
        else:
            feature = "watches" if self.kind == wire.WATCH else "watches with previous values"
            self.handle_error(NotSupported(f"the cluster does not know {feature} yet"))
        return False

    def handle_error(self, error: Error) -> None:
        self._watch.poll = None
        reader = self.reader
        if reader is not None:
            self._standing.notify(reader, error)

    def handle_cluster_replaced(self) -> None:
        self.handle_error(Compacted(0))  # the new cluster counts its own revisions

    def handle_progress(self, position: int) -> None:
        reader = self.reader
        if reader is not None and reader.revision < position:
            reader.revision = position


class OpenWatches(StandingSource):
    """The watches of one client."""

    def __init__(self, standing: StandingRequests) -> None:
        super().__init__(standing)
        self._watches: dict[ref[Reader], OpenWatch] = {}
        self._ended: deque[ref[Reader]] = deque()  # garbage collection appends from any thread
        # Numbers are reused, so that a new watch replaces an ended one at a leader that has missed the UNWATCH.
        self._free_numbers: list[int] = []

    def new_poll(self, reader: Reader, now: Nanoseconds) -> LongPoll:
        """Return the reader's next request, not yet sent. A reader's first request assigns a number to its watch."""
        watch = self._watches.get(ref(reader))
        if watch is None:
            number = len(self._watches) + 1
            if self._free_numbers:
                number = self._free_numbers.pop()
            watch = OpenWatch(number, ref(reader, self._mark_ended))
            self._watches[watch.reader] = watch
        watch.poll = LongPoll(self.standing, watch, reader.previous, now)
        return watch.poll

    def readers(self) -> list[Reader]:
        readers = [reference() for reference in self._watches]
        return [reader for reader in readers if reader is not None]

    def end(self, reader: Reader) -> None:
        watch = self._watches.get(ref(reader))
        if watch is not None:
            self._mark_ended(watch.reader)

    def _mark_ended(self, reader: ref[Reader]) -> None:
        self._ended.append(reader)
        self.standing.dirty.append(self)

    def clean_up(self) -> list[tuple[int, bytes]]:
        """Forget the ended watches. A leader that misses the UNWATCH drops them after a period without requests."""
        unwatched: list[tuple[int, int]] = []
        while self._ended:
            watch = self._watches.pop(self._ended.popleft(), None)
            if watch is None:
                continue
            self._free_numbers.append(watch.number)
            if watch.poll is not None:
                self.standing.remove(watch.poll)
                watch.poll = None
            if watch.last_request:
                unwatched.append((watch.number, watch.last_request))
        if not unwatched:
            return []
        return [(wire.UNWATCH, wire.encode(unwatched))]
