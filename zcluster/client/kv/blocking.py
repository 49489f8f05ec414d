"""The replicated key-value store for threads: blocking calls, coalesced over all threads of a client.

    caller threads      put / get / ...  ->  session.write, flush      (with the channel's lock)
    whoever drives      channel          ->  session.received, results -> the callers' slots

The channel decides which thread drives the sockets; nothing here hands over between threads.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from logging import INFO, WARNING
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, overload

from zcluster import wire
from zcluster.client.channel import Channel, Shield
from zcluster.client.kv.listing import Listing
from zcluster.client.kv.pipeline import Pipeline
from zcluster.client.log import LOGGER
from zcluster.client.lookup import Lookup, random_number
from zcluster.client.requests import (
    AtReplica,
    Bounded,
    Consistency,
    Op,
    OperationBuilder,
    Ops,
    ScanLost,
    Versioned,
    bounded,
    checked_revision,
    consistency_code,
    lists_and_writes,
    must_ask,
    only_reads,
    only_result,
    text,
    timeout_ns,
    version_needed,
    versioned,
)
from zcluster.client.session import FRAMES_IN_FLIGHT, ClientSession, News
from zcluster.config import ClusterSpec
from zcluster.errors import Closed, LimitReached, NotSupported, Unknown
from zcluster.transport import liveness
from zcluster.transport.sockets import Part, Security
from zcluster.types import MS, Nanoseconds, ReplicaId

if TYPE_CHECKING:
    from zcluster.client.kv.lease import HeldLease, Lease
    from zcluster.client.kv.transaction import Transaction
    from zcluster.client.kv.watch import Watch

__all__ = ["KV", "Bounded", "Consistency", "bounded"]

GRACE_S: Final = 5.0
LEARN_NS: Final = 1_000 * MS
LEARN_AGAIN_S: Final = 0.02
_monotonic_ns = time.monotonic_ns


def no_advice(spec: ClusterSpec, version: int) -> str:
    return "restart them"


class KV:
    """The key-value store of one cluster. Keys are `str`, values `bytes`.

    Safe for many threads. Nothing is connected before the first call; a forked child connects anew. Every call takes
    `timeout` in seconds and retries within it. Then reads raise Timeout, and writes Unknown, or NoQuorum when they were
    certainly not applied. Wrong types raise WrongType, sizes above the cluster's limits TooLarge; both before sending.

    Reads take `consistency`: "linearizable" (the default: sees all that was acknowledged before it began), "lease" (the
    same, trusting the leader's lease instead of asking a majority), `bounded(ms=50)` (at most so old, any node),
    "eventual" (whatever the asked node has applied).
    """

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        frames_in_flight: int = FRAMES_IN_FLIGHT,
        outdated: Callable[[ClusterSpec, int], str] = no_advice,
    ) -> None:
        """`outdated`: says which nodes do not know that cluster version."""
        self._spec = spec
        self._outdated = outdated
        self._frames_in_flight = frames_in_flight
        self._builder = OperationBuilder(spec.settings)
        self._connections: dict[int, ThreadConnection] = {}  # by `liveness.forks`: a parent's are left alone
        self._closed = False
        self._learned: bool | None = None  # whether the cluster knows all that we do; None: nobody has asked

    def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        """Set a key. Returns: the revision, which counts the changes of the whole store.

        Args:
            ttl: the key goes after so many seconds (0.1 to 30 days), unless it is put again.
            lease: the key goes with this lease; see `lease`.
        Raises: LeaseExpired; NotSupported.
        """
        if ttl is None and lease is None:
            op, size_bytes = self._builder.put(key, value)
            result: int = self._connected().write(op, size_bytes, timeout)
            return result
        return int(self._write_new(*self._builder.put_expiring(key, value, ttl, lease), timeout))

    @overload
    def get(
        self, key: str, *, meta: Literal[False] = ..., consistency: Consistency = ..., timeout: float = ...
    ) -> bytes | None: ...
    @overload
    def get(
        self, key: str, *, meta: Literal[True], consistency: Consistency = ..., timeout: float = ...
    ) -> Versioned: ...
    def get(
        self, key: str, *, meta: bool = False, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> bytes | Versioned | None:
        """Returns: the value, or None if there is no such key; with `meta` both it and its revision, as a Versioned."""
        if meta:
            op, _ = self._builder.get_meta(key)
            return versioned(self._call_new(op, lambda: self._connected().read(op, consistency, timeout), timeout))
        op, _ = self._builder.get(key)
        result: bytes | None = self._connected().read(op, consistency, timeout)
        return result

    def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """Returns: how many changes the whole store has seen; see `put`."""
        _, revision = self._connected().read((wire.OP_INDEX,), consistency, timeout)
        return int(revision)

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        """Returns: whether the key existed."""
        op, size_bytes = self._builder.delete(key)
        result: bool = self._connected().write(op, size_bytes, timeout)
        return result

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        """Compare and set, as one step: if the value is `expected` (None: no such key), make it `new` (None: delete).

        Returns: whether it was.
        """
        op, size_bytes = self._builder.cas(key, expected, new)
        result: bool = self._connected().write(op, size_bytes, timeout)
        return result

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        """Add bytes to the end of a value; a missing key counts as empty. Returns: the new value."""
        op, size_bytes = self._builder.append(key, data)
        result: bytes = self._connected().write(op, size_bytes, timeout)
        return result

    def increment(self, key: str, by: int = 1, *, ttl: float | None = None, timeout: float = 10) -> int:
        """Add `by`, which may be negative, to the whole number that a key holds as text; a missing key counts as 0.

        Args:
            ttl: seconds until the key expires, if it is new or did not expire so far. A running ttl is left alone.
        Returns: the new number. Raises: InvalidInput, if the value is no number; NotSupported.
        """
        return int(self._write_new(*self._builder.increment(key, by, ttl), timeout))

    def ttl(self, key: str, *, timeout: float = 10) -> float | None:
        """Returns: the seconds until a key expires, or its lease unless that is kept alive. None: there is no such key,
        or it does not expire. Raises: NotSupported."""
        op, _ = self._builder.ttl(key)
        left_ms = self._call_new(op, lambda: self._connected().read(op, "linearizable", timeout), timeout)
        return None if left_ms is None else int(left_ms) / 1000

    def renew(self, key: str, ttl: float | None = None, *, timeout: float = 10) -> bool:
        """Start a key's ttl again, or give it a new one of `ttl` seconds. Its value and revision stay.

        Returns: whether the key exists.
        Raises: InvalidInput: the key belongs to a lease, or has no ttl and none is given; NotSupported.
        """
        return bool(self._write_new(*self._builder.renew(key, ttl), timeout))

    def list(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        timeout: float = 10,
    ) -> dict[str, bytes]:
        """The pairs whose key starts with `prefix`, as they were at one moment, in order of keys (by code point): a
        dictionary, so that `in`, `len` and iteration work as on a list of the keys.

        Args:
            after: only keys greater than this one.
            limit: at most so many keys.
            timeout: for all of it.
        """
        return (self._read_pages(Listing(prefix, after, limit, consistency, random_number()), timeout)).pairs

    def count(self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """Returns: how many keys started with `prefix` at one moment. Raises: NotSupported."""
        listing = Listing(prefix, None, None, consistency, random_number(), with_values=False)
        return int((self._call_new(listing.op, lambda: self._read_pages(listing, timeout), timeout)).count)

    def _read_pages(self, listing: Listing, timeout: float) -> Listing:
        give_up = _monotonic_ns() + timeout_ns(timeout)
        while not listing.done:
            rest_s = max(give_up - _monotonic_ns(), 1) / 1e9
            try:
                listing.take(self._connected().read(listing.op, listing.consistency, rest_s))
            except (ScanLost, NotSupported) as error:
                listing.failed(error)
        return listing

    def delete_prefix(self, prefix: str, *, timeout: float = 10) -> int:
        """Delete all keys that start with `prefix`, as one step; "" means every key. Watchers hear each deletion.

        Returns: the number of keys deleted. Raises: NotSupported; else as `put`.
        """
        op, size_bytes = self._builder.delete_prefix(prefix)

        def send_alone() -> Any:  # only an operation that has its frame to itself may take several turns
            return only_result(self._connected().run_all([op], size_bytes, timeout))

        return int(self._call_new(op, send_alone, timeout))

    def pipeline(self, *, timeout: float = 10) -> Pipeline:
        """Several operations in one round trip: ordered, sent as one, not atomic. See Pipeline."""
        return Pipeline(self._builder, self._send_pipeline, timeout, self._new_lease)

    def _send_pipeline(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        if must_ask(ops, self._learned):
            try:
                self.get("", meta=True, timeout=timeout)  # which waits: a new cluster learns in its first moments
                self._learned = True
            except NotSupported:
                self._learned = False
                if lists_and_writes(ops):
                    raise
        values = self._connected().run_all(ops, size_bytes, timeout)
        for i, value in enumerate(values):
            if type(value) is NotSupported:
                values[i] = self._advised(value, wire.SINCE[ops[i][0]])
        return values

    def transaction(self) -> Transaction:
        """Compare, then change: all of it as one step, or nothing. See Transaction."""
        from zcluster.client.kv.transaction import Transaction

        return Transaction(self._builder, self._write_new)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> Lease:
        """Keys that are put with a lease live as long as this program holds it, and at most `ttl` seconds (0.1 to 30
        days) longer. It is kept alive in the background until it is revoked or dropped. See Lease.

        Raises: LimitReached: the cluster has `leases_max`; NotSupported; else as `put`.
        """
        return self._new_lease(ttl).grant(timeout)

    def _new_lease(self, ttl: float) -> Lease:
        from zcluster.client.kv.lease import Lease

        return Lease(self, ttl)

    def watch(
        self, prefix: str = "", *, since: int | None = None, previous: bool = False, timeout: float = 10
    ) -> Watch:
        """Changes of the keys that start with `prefix`, as they happen: `for key, value, revision in kv.watch(): ...`.

        Each comes once and in order, whatever leaders do. `close` of the watch ends the iteration, from any thread.

        Args:
            since: begin after this revision of the store. None: with what changes after this call.
            previous: each change also has the value before it, as `change.previous`.
            timeout: for the call. Iteration waits without a limit; `watch.next(timeout)` has one.
        Raises: Timeout. While iterating Compacted: so old changes are gone; LimitReached: the cluster has
            `watchers_max`; NotSupported; Closed.
        """
        from zcluster.client.kv.watch import Watch

        prefix = text(prefix, "a prefix")
        if since is None:
            since = self.revision(timeout=timeout)
        return Watch(self, self._connected(), prefix, checked_revision(since), previous)

    def _write_new(self, op: Op, size_bytes: int, timeout: float) -> Any:
        try:
            return self._connected().write(op, size_bytes, timeout)
        except NotSupported:  # perhaps not yet
            return self._call_new(op, lambda: self._connected().write(op, size_bytes, timeout), timeout)

    def _call_new(self, op: Op, call: Callable[[], Any], timeout: float) -> Any:
        """`call` asks for an operation of a later cluster version than the first: a new cluster learns of it in its
        first moments. Raises: NotSupported."""
        give_up = _monotonic_ns() + min(timeout_ns(timeout), LEARN_NS)
        while True:
            try:
                return call()
            except NotSupported as error:
                if _monotonic_ns() >= give_up:
                    raise self._advised(error, version_needed(op)) from None
            time.sleep(LEARN_AGAIN_S)

    def _advised(self, error: NotSupported, version: int) -> NotSupported:
        """With the nodes that do not know this cluster version."""
        return NotSupported(f"{error}: {self._outdated(self._spec, version)}")

    def close(self) -> None:
        """Close the connection; calls under way raise Closed, or Unknown if they may have been applied. Idempotent."""
        self._closed = True
        connection = self._connections.pop(liveness.forks, None)
        if connection is not None:
            connection.close()

    def __del__(self) -> None:
        """A dropped client is closed too: by its own background thread, since this may be any moment of any thread."""
        if not liveness:  # the interpreter ends, and has taken this module apart
            return
        connection = getattr(self, "_connections", {}).get(liveness.forks)
        if connection is not None:
            with connection.channel.lock:  # nobody else has it but that thread, which never waits for this one
                connection.channel.after(connection.close)

    def _connected(self) -> ThreadConnection:
        forks = liveness.forks
        connection = self._connections.get(forks)
        if connection is not None:
            return connection
        if self._closed:
            raise Closed("this client is closed; make a new one with zcluster.connect()")
        # Two threads may come here at once: one connection is kept. (A lock might have been held across a fork.)
        mine = ThreadConnection(self._spec, self._frames_in_flight)
        kept = self._connections.setdefault(forks, mine)
        if kept is not mine:
            mine.close()
        return kept


class Sockets(Protocol):
    """What a connection sends over: a Channel, or in an event loop a SocketSet."""

    def connect(self, key: int, endpoint: str) -> None: ...

    def remove(self, key: int) -> None: ...

    def use(self, security: Security | None) -> None: ...

    def send(self, key: int, parts: Sequence[Part]) -> bool: ...

    def close(self) -> None: ...


class Connection(ABC):
    """A ClientSession over sockets: carries out what the session wants, and keeps to the nodes that the cluster has.

    How somebody waits for a result is left to `ThreadConnection` and, in event loops, `aio.LoopConnection`.
    """

    _sockets: Sockets

    def __init__(self, spec: ClusterSpec, frames_in_flight: int) -> None:
        self._lookup = Lookup(spec, _monotonic_ns())
        self.session = self._lookup.new_session(frames_in_flight)

    def _open(self, sockets: Sockets) -> None:
        """Connect to all nodes; where that fails, to none."""
        self._sockets = sockets
        try:
            for replica, endpoint in self._lookup.endpoints.items():
                sockets.connect(replica, endpoint)
        except BaseException:
            sockets.close()
            raise

    def _received(self, replica: ReplicaId, parts: list[bytes], now: Nanoseconds) -> None:
        """One message of a node; a connection's first one is empty, and ignored as everything else that has no head."""
        if len(parts) == 2 and len(parts[0]) == wire.HEAD_BYTES:
            kind, number = wire.HEAD.unpack(parts[0])
            self.session.received(replica, kind, number, parts[1], now)

    def _flush(self, now: Nanoseconds) -> None:
        self.session.flush(now)
        self._carry_out(now)

    def _carry_out(self, now: Nanoseconds) -> None:
        session, send = self.session, self._sockets.send
        while session.sends:
            sends, session.sends = session.sends, []
            for replica, head, body in sends:
                if not send(replica, (head, body)):
                    session.unsent(replica, head, now)
        if session.results:
            self._hand_out()
        if session.standing.told:
            self._tell()
        if session.nodes.missing:
            self._meet_nodes(now)
        if session.news:
            self._log_news()

    def _log_news(self) -> None:
        while self.session.news:
            level, text, replica, arguments = self.session.news.popleft()
            if LOGGER.isEnabledFor(level):
                name = (self._lookup.name_of(replica),) if replica else ()
                self._later(LOGGER.log, level, text, *name, *arguments)

    @abstractmethod
    def _later(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call it soon, without any lock."""

    @abstractmethod
    def tell_session(self, order: Callable[[ClientSession, Nanoseconds], None]) -> None:
        """Call `order` with the session and the time, and send what it wants. Raises: Closed."""

    @abstractmethod
    def _hand_out(self) -> None:
        """Give `session.results` to those who wait."""

    def _tell(self) -> None:
        """Readers of watches, and who holds a lease that was lost."""
        told, self.session.standing.told = self.session.standing.told, []
        for receiver, value in told:
            receiver.receive(value)

    def _meet_nodes(self, now: Nanoseconds) -> None:
        """Nodes come and go: connect to those that the cluster has now, and to no others."""
        if self._lookup.follow():
            self._start_over(now)
            return
        gone, found = self._lookup.look(self.session.nodes, now)
        for replica in gone:
            self._sockets.remove(replica)
            self.session.news.append(News(INFO, "%s is no node any more", replica))
        self._connect(found, now)

    def _connect(self, endpoints: dict[ReplicaId, str], now: Nanoseconds) -> None:
        for replica, endpoint in endpoints.items():
            try:
                self._sockets.connect(replica, endpoint)
            except LimitReached:  # it stays missing, and is looked for again
                return
            self.session.news.append(News(INFO, "%s is a node now", replica))
            self.session.add_replica(replica, now)

    def _start_over(self, now: Nanoseconds) -> None:
        """Another cluster is in the place of ours."""
        self.session.news.append(News(WARNING, "the cluster was removed, and another one made in its place"))
        for replica in self.session.nodes.known:
            self._sockets.remove(replica)
        self._sockets.use(self._lookup.security)
        self.session.begin_anew(self._lookup.spec.cluster_id)
        self._connect(self._lookup.endpoints, now)
        self._flush(now)


class Slot:
    """Where one caller's result is put."""

    __slots__ = ("done", "value")

    def __init__(self) -> None:
        self.done = False
        self.value: Any = None

    def is_done(self) -> bool:
        return self.done


class ThreadConnection(Connection):
    """For the threads of one process, over a Channel, which decides who of them drives the sockets."""

    def __init__(self, spec: ClusterSpec, frames_in_flight: int) -> None:
        super().__init__(spec, frames_in_flight)
        self.channel = Channel(
            {},  # connected below: callbacks come as soon as there is one, and they need the channel
            self._lookup.security,
            self._on_message,
            self._on_deadline,
            self.session.next_deadline,
            on_writable=self._on_writable,
            probe=True,
        )
        self._open(self.channel)
        with self.channel.lock:
            self._flush(_monotonic_ns())

    # -- calls --------------------------------------------------------------------------------------------------------
    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        return self._call(lambda slot, until: self.session.write(op, slot, until, size_bytes), timeout)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        code, bound_ms = consistency_code(consistency)
        return self._call(lambda slot, until: self.session.read(op, slot, until, code, bound_ms), timeout)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Any:
        if only_reads(ops):
            return self._call(lambda slot, until: self.session.read_all(ops, slot, until), timeout)
        return self._call(lambda slot, until: self.session.write_all(ops, slot, until, size_bytes), timeout)

    def tell_session(self, order: Callable[[ClientSession, Nanoseconds], None]) -> None:
        with Shield():
            with self.channel.lock:
                now = _monotonic_ns()
                order(self.session, now)
                self._flush(now)
            self.channel.kick()

    def _call(self, queue: Callable[[Slot, Nanoseconds], None], timeout: float) -> Any:
        """Put an operation into the session with `queue`, and wait for its result."""
        span_ns, slot = timeout_ns(timeout), Slot()
        with Shield():  # an operation is queued as a whole or not at all
            with self.channel.lock:
                now = _monotonic_ns()
                queue(slot, now + span_ns)
                self._flush(now)
            self.channel.kick()
        return self._wait(slot, timeout)

    def _wait(self, slot: Slot, timeout: float) -> Any:
        try:
            self.channel.wait(slot.is_done, min(timeout, 1e8) + GRACE_S)
        except Closed:
            if not slot.done:
                raise
        if not slot.done:
            raise Unknown("the client's own threads did not get to run in time: the outcome is not known")
        if isinstance(slot.value, Exception):
            raise slot.value
        return slot.value

    def _later(self, function: Callable[..., object], *arguments: Any) -> None:
        self.channel.after(function, *arguments)

    def close(self) -> None:
        with self.channel.lock:
            self.session.close()
            self._hand_out()
            self._tell()
        self.channel.kick(recheck=True)
        self.channel.close()

    # -- with the channel's lock held ---------------------------------------------------------------------------------
    def _on_message(self, replica: int, parts: list[bytes], now: Nanoseconds) -> None:
        self._received(replica, parts, now)
        self._flush(now)

    def _on_deadline(self, now: Nanoseconds) -> None:
        self.session.deadline(now)
        self._carry_out(now)

    def _on_writable(self, replica: int) -> None:
        now = _monotonic_ns()
        self.session.news.append(News(INFO, "%s is connected", replica))
        self.session.connected(replica, now)
        self._flush(now)

    def _hand_out(self) -> None:
        results, self.session.results = self.session.results, []
        for slot, value in results:
            slot.value = value
            slot.done = True
