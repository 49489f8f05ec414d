"""A thread with a connection that renews a process's leases, and polls for its watches and readers of streams.

NOTIFY only ends a pause between two polls. Without it, the pauses start short after each write, and then grow.
Leases, watches and readers are held weakly.
"""

import math
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from zcluster.adapters.postgres.connection import Unavailable, blobs, numbers, park_if_forked
from zcluster.adapters.postgres.pool import IDLE_S, LAST_IDLE_S
from zcluster.adapters.postgres.requests import Request
from zcluster.adapters.postgres.session import EXPIRY_SLACK_MS, Row, Session, State
from zcluster.adapters.postgres.threads import PAUSE_S_MAX, PAUSE_S_MIN
from zcluster.base.types import SECOND
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.watch import Reader
from zcluster.client.log import LOGGER
from zcluster.client.shield import ThreadWakeup
from zcluster.client.standing import Receiver
from zcluster.errors import Compacted
from zcluster.host.platform.clock import monotonic, monotonic_ns
from zcluster.machines.streams.operations import NUMBER_MAX
from zcluster.machines.streams.records import NO_STREAM
from zcluster.streams.tails import Tail

POLL_S_MIN: Final = 0.002
POLL_S_MAX: Final = 0.2
LISTENING_POLL_S: Final = 1.0
REST_S_MAX: Final = 0.05
"""While other keys are being written, polls that find nothing grow this far apart."""
REPORT_S: Final = 2.0
"""An outage that lasts this long is logged."""
EXPIRY_S: Final = 0.1
"""While keys expire all the time, a process has them removed this often."""
EXPIRY_RETRY_S: Final = 5.0
FULL_SEARCH_S: Final = 10.0
"""Polls search only for recent expiries. This often, one searches for all, as after a step of the server's clock."""
PREFIXES_MAX: Final = 16
PAGE_REVISIONS: Final = 10_000
PAGE_BYTES: Final = 4 << 20


class Asked(NamedTuple):
    """A watch's request. `losses` is `History.losses` at its beginning."""

    deliver: Callable[[Reader, Any], None]
    losses: int


class Monitor:
    """Any thread may call the public methods. `submit` passes a request to the thread of the writes."""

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
        self._rest_until = 0.0
        self._empty_polls = 0
        self._renew_at = math.inf
        self._commits = 0
        self._due_from_ms = 0
        self._full_search_at = 0.0
        self._expire_at = 0.0  # no request to remove what has expired is made before this time
        self._listening: object = None  # the connection that has run LISTEN
        self._leases_changed = ThreadWakeup()
        self._wakeup, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        threading.Thread(target=self._run, name="zcluster-postgres-monitor", daemon=True).start()
        threading.Thread(target=self._end_late_leases, name="zcluster-postgres-leases", daemon=True).start()

    def keep_alive(self, lease: HeldLease) -> None:
        with self._lock:
            self._leases[lease] = self._session.history.losses
        self._leases_changed.set()
        self._wake()

    def watch(self, reader: Reader, asked: Asked) -> None:
        with self._lock:
            self._watches[reader] = asked
        self._poll_now()

    def wait_at(self, tail: Tail, receiver: Receiver) -> None:
        with self._lock:
            self._tails.setdefault(tail, WeakSet()).add(receiver)
        self._poll_now()

    def forget(self, holder: Any) -> None:
        """Stop serving a lease or a watch."""
        with self._lock:
            self._leases.pop(holder, None)
            self._watches.pop(holder, None)

    def hurry(self) -> None:
        """Poll soon, because there may be news."""
        if not self._has_news and (self._watches or self._tails):
            self._has_news = True
            self._wake()

    def close_when_idle(self, until: float) -> None:
        """Before this time, keep no connection that serves neither a lease nor a watch."""
        self._session.pool.empty_until = until
        self._wake()

    def stop(self) -> None:
        self._is_stopped = True
        self._leases_changed.set()
        self._wake()

    def _poll_now(self) -> None:
        self._has_news, self._rest_until, self._empty_polls = True, 0, 0
        self._wake()

    def _wake(self) -> None:
        with suppress(OSError):
            self._waker.send(b"!")

    # -- the loop -----------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        failing_since: float | None = None
        is_reported = False
        while not self._is_stopped:
            try:
                self._turn()
                if not self._session.problem:
                    failing_since, is_reported = None, False
            except Exception as error:
                self._session.fail(error if isinstance(error, Unavailable) else Unavailable(str(error)))
                failing_since = failing_since or monotonic()
                if not is_reported and monotonic() - failing_since >= REPORT_S:
                    text = "cannot renew leases or follow changes in PostgreSQL at %s, and keeps trying: %s"
                    LOGGER.warning(text, self._session.address.shown, error)
                    is_reported = True
                self._poll_at = 0
                ThreadWakeup().wait(min(PAUSE_S_MAX, PAUSE_S_MIN + monotonic() - failing_since))
        self._session.close()
        self._wakeup.close()
        self._waker.close()

    def _turn(self) -> None:
        self._renew()
        has_waiters = bool(self._watches or self._tails)
        poll_at = max(self._rest_until, 0 if self._has_news else self._poll_at) if has_waiters else math.inf
        if monotonic() >= poll_at:
            self._poll()
            return
        seconds = max(0, min(self._renew_at, poll_at) - monotonic())
        connection = self._session.connection
        if has_waiters and connection is not None and not self._has_news:
            if connection.take_notifications():
                self._has_news = True
            else:
                self._sleep(seconds, connection.socket)
        elif has_waiters or connection is None:
            self._sleep(min(seconds, IDLE_S))
        elif self._listening is connection:  # unread notifications would pile up on the server
            if monotonic() < self._poll_at:
                self._sleep(min(seconds, self._poll_at - monotonic()))
            else:
                connection.execute("unlisten *")
                connection.take_notifications()
                self._listening = None
        elif seconds <= LAST_IDLE_S:
            self._sleep(min(seconds, IDLE_S))
        elif monotonic() < self._session.pool.empty_until or not self._sleep(IDLE_S):
            self._session.close()

    def _sleep(self, seconds: float, *sockets: int) -> bool:
        """Wait for a wake-up or these sockets, and return whether it was woken."""
        poller = select.poll()
        for descriptor in (self._wakeup.fileno(), *sockets):
            poller.register(descriptor, select.POLLIN)
        ready = dict(poller.poll(max(0, seconds) * 1000))
        park_if_forked(self._session.forks)
        return self._wakeup.fileno() in ready and bool(self._wakeup.recv(4096))

    # -- leases -------------------------------------------------------------------------------------------------------
    def _renew(self) -> None:
        """Renew the leases if one is due, with all that are due soon."""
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
        renew_in_ns = min((lease.renew_at for lease in leases if lease.alive), default=math.inf) - monotonic_ns()
        self._renew_at = monotonic() + renew_in_ns / SECOND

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
            park_if_forked(self._session.forks)
            self._leases_changed.clear()
            end = min((lease.valid_until for lease in self._live_leases()), default=None)
            if not self._is_stopped:
                self._leases_changed.wait(None if end is None else max(0, end - monotonic_ns()) / SECOND)

    # -- watches and readers ------------------------------------------------------------------------------------------
    def _poll(self) -> None:
        session = self._session
        connection = session.open()
        if connection.is_direct and self._listening is not connection:
            connection.execute(f'listen "{session.address.schema}"')
            self._listening = connection
        connection.take_notifications()
        had_news, self._has_news = self._has_news, False
        self._empty_polls += 1
        with self._lock:
            watches = list(self._watches.items())
            self._tails = {tail: receivers for tail, receivers in self._tails.items() if receivers}
            tails = list(self._tails)
        groups: dict[int, dict[Reader, Asked]] = {}  # by their lowest revision; each takes one request
        since = -PAGE_REVISIONS
        for reader, asked in sorted(watches, key=lambda watch: watch[0].revision):
            if reader.revision >= since + PAGE_REVISIONS:
                since = reader.revision
            groups.setdefault(since, {})[reader] = asked
        if monotonic() >= self._full_search_at:
            self._due_from_ms = 0
            self._full_search_at = monotonic() + FULL_SEARCH_S
        states = []
        for since, group in groups.items():
            states.append(self._poll_watches(since, group))
            if monotonic() >= self._renew_at:
                self._renew()
        if tails:
            states.append(self._poll_tails(tails))
        if states:
            self._plan(states[-1], had_news=had_news)

    def _plan(self, state: State, *, had_news: bool) -> None:
        """Set the time of the next poll, and have what is overdue removed."""
        first_ms = state.now_ms if state.due_ms is None else min(state.due_ms, state.now_ms)
        self._due_from_ms = first_ms - EXPIRY_SLACK_MS
        if state.is_overdue and monotonic() >= self._expire_at:
            self._expire_at = math.inf
            request = Request(lambda session: session.expire_some(first_ms, state.now_ms))
            request.deliver = self._end_expiry
            self._submit(request)
        is_busy = had_news or state.commits != self._commits
        self._commits = state.commits
        self._pause_s = POLL_S_MIN * 2 if is_busy else min(POLL_S_MAX, self._pause_s * 1.5)
        seconds = LISTENING_POLL_S if self._session.open().is_direct else self._pause_s
        if state.due_ms is not None:
            allowed_in_s = self._expire_at - monotonic()
            seconds = min(seconds, max(POLL_S_MIN, allowed_in_s, (state.due_ms - state.now_ms) / 1000))
        self._poll_at = monotonic() + seconds
        self._rest_until = monotonic() + min(REST_S_MAX, POLL_S_MIN * (self._empty_polls - 3))

    def _end_expiry(self, has_more: bool | Exception) -> None:
        if isinstance(has_more, Exception):
            self._expire_at = monotonic() + EXPIRY_RETRY_S
        else:
            self._expire_at = 0 if has_more else monotonic() + EXPIRY_S
        self._poll_now()

    def _poll_watches(self, since: int, group: dict[Reader, Asked]) -> State:
        prefixes = blobs(_covering({reader.prefix.encode() for reader in group}))
        with_previous = any(reader.previous for reader in group)
        start = min(since, NUMBER_MAX)
        state, rows = self._session.read(
            "list_changes", start, PAGE_REVISIONS, prefixes, with_previous, PAGE_BYTES, due_from_ms=self._due_from_ms
        )
        reached = min(state.revision, since + PAGE_REVISIONS)
        if rows and rows[-1][-1] >= PAGE_BYTES:
            reached = rows[-1][0]
        if reached < state.revision:
            self._has_news, self._empty_polls = True, 0
        changes = _by_prefix(rows, {reader.prefix for reader in group})
        for reader, asked in group.items():
            answer: Any = Compacted(state.revision)
            if state.pruned <= reader.revision <= state.revision and asked.losses == self._session.history.losses:
                fields = 4 if reader.previous else 3
                news = [change for change in changes.get(reader.prefix, ()) if change[0] > reader.revision]
                answer = [part for change in news for part in change[:fields]]
                reader.revision = max(reader.revision, reached)
            if answer:
                with self._lock:
                    is_wanted = self._watches.pop(reader, None) is not None
                if is_wanted:
                    self._empty_polls = 0
                    asked.deliver(reader, answer)
        return state

    def _poll_tails(self, tails: list[Tail]) -> State:
        names = blobs(list({tail.name.encode() for tail in tails}))
        state, rows = self._session.read("list_streams", names, due_from_ms=self._due_from_ms)
        positions = {name.decode(): (stream_id, end) for name, stream_id, _, end, *_ in rows}
        for tail in tails:
            stream_id, end = positions.get(tail.name, (NO_STREAM, 0))
            if end != tail.offset or tail.stream_id not in (NO_STREAM, stream_id):
                with self._lock:
                    receivers = list(self._tails.pop(tail))
                for receiver in receivers:
                    receiver.receive(None)
        return state


def _covering(prefixes: set[bytes]) -> list[bytes]:
    """Shorten prefixes until there are few, because the server compares each with every change.

    >>> _covering({b"jobs/%d" % number for number in range(100, 400)} | {b"a"})
    [b'a', b'jobs/1', b'jobs/2', b'jobs/3']
    """
    length = max(map(len, prefixes))
    while len(prefixes) > PREFIXES_MAX:
        length = min(length - 1, 255)
        prefixes = {prefix[:length] for prefix in prefixes}
    return sorted(prefixes)


def _by_prefix(rows: list[Row], prefixes: set[str]) -> dict[str, list[Row]]:
    """Return the changes that each prefix matches, as (revision, key, value, previous value)."""
    found: dict[str, list[Row]] = {}
    lengths = set(map(len, prefixes))
    for revision, encoded, value, previous, _ in rows:
        key = encoded.decode()
        for prefix in prefixes.intersection(key[:length] for length in lengths):
            found.setdefault(prefix, []).append((revision, key, value, previous))
    return found
