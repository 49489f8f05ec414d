"""A thread with a connection that renews a process's leases, and polls for its watches and readers of streams.

NOTIFY only ends a pause between two polls. Without it, the pauses start short after each write, and then grow.
Leases, watches and readers are held weakly.
"""

from __future__ import annotations

import math
import select
import socket
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from zcluster.adapters.postgres.connection import Unavailable, blobs, numbers
from zcluster.adapters.postgres.lanes import IDLE_S, PAUSE_S_MAX
from zcluster.adapters.postgres.requests import Request
from zcluster.adapters.postgres.session import Row, Session, State
from zcluster.base.types import SECOND
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.watch import Reader
from zcluster.client.log import LOGGER
from zcluster.client.shield import Doorbell
from zcluster.client.standing import Receiver
from zcluster.errors import Compacted, Error
from zcluster.platform.clock import monotonic, monotonic_ns
from zcluster.streams.operations import NUMBER_MAX
from zcluster.streams.records import NO_STREAM
from zcluster.streams.tails import Tail

POLL_S_MIN: Final = 0.002
POLL_S_MAX: Final = 0.2
LISTENING_POLL_S: Final = 1.0
PAGE_REVISIONS: Final = 10_000
PAGE_BYTES: Final = 4 << 20


class Asked(NamedTuple):
    """A watch's request. `losses` is `History.losses` at its beginning."""

    deliver: Callable[[Reader, Any], None]
    losses: int


class Monitor:
    """Any thread may call the public methods. `submit` passes a request to the lane of the writes."""

    def __init__(self, session: Session, submit: Callable[[Request], None]) -> None:
        self._session = session
        self._submit = submit
        self._lock = threading.RLock()  # a finalizer or a signal handler may come back here
        self._leases: WeakKeyDictionary[HeldLease, int] = WeakKeyDictionary()  # -> `History.losses` at the grant
        self._watches: WeakKeyDictionary[Reader, Asked] = WeakKeyDictionary()
        self._tails: dict[Tail, WeakSet[Receiver]] = {}
        self._is_stopped = False
        self._has_news = False
        self._pause_s = POLL_S_MIN
        self._poll_at = 0.0
        self._commits = 0
        self._expiry: Request | None = None
        self._listening: object = None  # the connection that has run LISTEN
        self._leases_changed = Doorbell()
        self._bell, self._ringer = socket.socketpair()
        self._ringer.setblocking(False)
        threading.Thread(target=self._run, name="zcluster-postgres-monitor", daemon=True).start()
        threading.Thread(target=self._end_late_leases, name="zcluster-postgres-leases", daemon=True).start()

    def keep_alive(self, lease: HeldLease) -> None:
        with self._lock:
            self._leases[lease] = self._session.history.losses
        self._leases_changed.set()
        self._ring()

    def watch(self, reader: Reader, asked: Asked) -> None:
        with self._lock:
            self._watches[reader] = asked
        self._has_news = True
        self._ring()

    def wait_at(self, tail: Tail, receiver: Receiver) -> None:
        with self._lock:
            self._tails.setdefault(tail, WeakSet()).add(receiver)
        self._has_news = True
        self._ring()

    def forget(self, holder: Any) -> None:
        """Stop serving a lease or a watch."""
        with self._lock:
            self._leases.pop(holder, None)
            self._watches.pop(holder, None)

    def hurry(self) -> None:
        """Poll soon, because there may be news."""
        if not self._has_news and (self._watches or self._tails):
            self._has_news = True
            self._ring()

    def stop(self) -> None:
        self._is_stopped = True
        self._leases_changed.set()
        self._ring()

    def _ring(self) -> None:
        with suppress(OSError):
            self._ringer.send(b"!")

    # -- the loop -----------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        while not self._is_stopped:
            try:
                self._turn()
            except Exception as error:
                if not isinstance(error, Unavailable) and not self._session.problem:
                    LOGGER.warning("cannot renew leases or follow changes, and keeps trying: %s", error)
                self._session.fail(error if isinstance(error, Unavailable) else Unavailable(str(error)))
                self._poll_at = 0
                Doorbell().wait(PAUSE_S_MAX / 2)
        self._session.close()
        self._bell.close()
        self._ringer.close()

    def _turn(self) -> None:
        renew_in_s = self._renew()
        has_waiters = bool(self._watches or self._tails)
        if has_waiters and (self._has_news or monotonic() >= self._poll_at):
            self._poll()
            return
        seconds = min(renew_in_s, self._poll_at - monotonic() if has_waiters else math.inf)
        if not self._sleep(max(0, min(seconds, IDLE_S))) and seconds > IDLE_S:
            self._session.close()

    def _sleep(self, seconds: float) -> bool:
        """Wait for the bell or a notification, and return whether one has come."""
        connection = self._session.connection
        poller = select.poll()
        poller.register(self._bell, select.POLLIN)
        if connection is not None and (self._watches or self._tails or self._listening is not connection):
            if connection.take_notifications():
                self._has_news = True
                return True
            poller.register(connection.socket, select.POLLIN)
        elif connection is not None and seconds > LISTENING_POLL_S:  # unread notifications would pile up on the server
            if poller.poll(LISTENING_POLL_S * 1000):
                return bool(self._bell.recv(4096))
            connection.execute("unlisten *")
            self._listening = None
            return True
        ready = dict(poller.poll(seconds * 1000))
        if self._bell.fileno() in ready:
            self._bell.recv(4096)
        return bool(ready)

    # -- leases -------------------------------------------------------------------------------------------------------
    def _renew(self) -> float:
        """Renew the leases if one is due, with all that are due soon. Return the seconds until the next one is."""
        leases = self._live_leases()
        now = monotonic_ns()
        if any(lease.renew_at <= now for lease in leases):
            due = [lease for lease in leases if lease.renew_at <= now + lease.ttl_ns // 6]
            renewed = {row[0] for row in self._session.call("renew_leases", numbers([lease.id for lease in due]))}
            self._session.read("state")  # an older copy of the data may have the same leases
            self._live_leases()
            for lease in due:
                if lease.id in renewed and lease.alive:
                    lease.confirm(now)
                else:
                    self._lose(lease)
        return min(((lease.renew_at - monotonic_ns()) / SECOND for lease in leases if lease.alive), default=math.inf)

    def _live_leases(self) -> list[HeldLease]:
        """Report the leases that are over, and return the others."""
        with self._lock:
            leases = list(self._leases.items())
        for lease, losses in leases:
            if not lease.alive or losses != self._session.history.losses:
                self._lose(lease)
        return [lease for lease, _ in leases if lease.alive]

    def _lose(self, lease: HeldLease) -> None:
        with self._lock:
            was_held = self._leases.pop(lease, None) is not None
        if was_held and not lease.ended:
            lease.receive(None)

    def _end_late_leases(self) -> None:
        """Report a lease as soon as its time is over, although the other thread may be waiting for the server."""
        while not self._is_stopped:
            self._leases_changed.clear()
            end = min((lease.valid_until for lease in self._live_leases()), default=None)
            if not self._is_stopped:
                self._leases_changed.wait(None if end is None else max(0, end - monotonic_ns()) / SECOND)

    # -- watches and readers ------------------------------------------------------------------------------------------
    def _poll(self) -> None:
        session = self._session
        connection = session.open()
        if session.is_direct and self._listening is not connection:
            connection.execute(f'listen "{session.address.schema}"')
            self._listening = connection
        had_news, self._has_news = self._has_news, False
        with self._lock:
            watches = list(self._watches.items())
            self._tails = {tail: receivers for tail, receivers in self._tails.items() if receivers}
            tails = list(self._tails)
        groups: defaultdict[int, dict[Reader, Asked]] = defaultdict(dict)
        for reader, asked in watches:
            groups[reader.revision][reader] = asked
        states = [self._poll_watches(since, group) for since, group in groups.items()]
        if tails:
            states.append(self._poll_tails(tails))
        if states:
            self._plan(states[-1], had_news=had_news)

    def _plan(self, state: State, *, had_news: bool) -> None:
        """Set the time of the next poll, and have what is overdue removed."""
        is_busy = had_news or state.commits != self._commits
        self._commits = state.commits
        self._pause_s = POLL_S_MIN * 2 if is_busy else min(POLL_S_MAX, self._pause_s * 1.5)
        seconds = LISTENING_POLL_S if self._session.is_direct else self._pause_s
        if state.due_ms is not None:
            seconds = min(seconds, max(POLL_S_MAX / 4 * state.is_overdue, (state.due_ms - state.now_ms) / 1000))
        self._poll_at = monotonic() + seconds
        if state.is_overdue and self._expiry is None:
            self._expiry = Request(lambda session: session.expire(state.now_ms))
            self._expiry.deliver = self._end_expiry
            self._submit(self._expiry)

    def _end_expiry(self, result: Any) -> None:
        self._expiry = None
        if not isinstance(result, Error):
            self.hurry()

    def _poll_watches(self, since: int, group: dict[Reader, Asked]) -> State:
        prefixes = blobs([prefix.encode() for prefix in {reader.prefix for reader in group}])
        with_previous = any(reader.previous for reader in group)
        start = min(since, NUMBER_MAX)
        state, rows = self._session.read("list_changes", start, PAGE_REVISIONS, prefixes, with_previous, PAGE_BYTES)
        reached = min(state.revision, since + PAGE_REVISIONS)
        if rows and rows[-1][-1] >= PAGE_BYTES:
            reached = rows[-1][0]
        self._has_news |= reached < state.revision
        changes = [(revision, key.decode(), value, previous) for revision, key, value, previous, _ in rows]
        for reader, asked in group.items():
            answer: Any = Compacted(state.revision)
            if state.pruned <= since <= state.revision and asked.losses == self._session.history.losses:
                answer = _changes_for(reader, changes)
                reader.revision = reached
            if answer:
                with self._lock:
                    is_wanted = self._watches.pop(reader, None) is not None
                if is_wanted:
                    asked.deliver(reader, answer)
        return state

    def _poll_tails(self, tails: list[Tail]) -> State:
        state, rows = self._session.read("list_streams", blobs(list({tail.name.encode() for tail in tails})))
        positions = {name.decode(): (stream_id, end) for name, stream_id, _, end, *_ in rows}
        for tail in tails:
            stream_id, end = positions.get(tail.name, (NO_STREAM, 0))
            if end != tail.offset or tail.stream_id not in (NO_STREAM, stream_id):
                with self._lock:
                    receivers = list(self._tails.pop(tail))
                for receiver in receivers:
                    receiver.receive(None)
        return state


def _changes_for(reader: Reader, changes: list[Row]) -> list[Any]:
    """Return a watch's changes as the flat list that `Reader.receive` takes."""
    fields = 4 if reader.previous else 3
    return [part for change in changes if change[1].startswith(reader.prefix) for part in change[:fields]]
