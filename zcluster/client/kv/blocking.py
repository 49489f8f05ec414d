"""`KV`, the blocking facade of the key-value store.

Each call builds an operation (`kv.operations`), passes it to a backend (`kv.backend`) and decodes the result. `put`,
`get` and `increment` call the backend directly, to save a function call on the most frequent paths.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, Self, overload

from zcluster.base import wire
from zcluster.base.internals import HidesInternals
from zcluster.base.operations import TABLE, Operation
from zcluster.client.kv.backend import Backend
from zcluster.client.kv.cluster import ClusterBackend, no_advice
from zcluster.client.kv.lease import HeldLease, Lease
from zcluster.client.kv.listing import Listing
from zcluster.client.kv.operations import OperationBuilder, Versioned, build_call, checked_watch, decode
from zcluster.client.kv.pipeline import Pipeline
from zcluster.client.kv.transaction import Transaction
from zcluster.client.lookup import random_number
from zcluster.client.requests import Bounded, Consistency, Op, ScanLost, bounded, timeout_ns
from zcluster.client.session import FRAMES_IN_FLIGHT
from zcluster.config import ClusterSpec
from zcluster.errors import NotSupported
from zcluster.host.platform.clock import monotonic_ns

if TYPE_CHECKING:
    from zcluster.client.kv.watch import Watch

__all__ = ["KV", "Bounded", "Consistency", "bounded"]


class KV(metaclass=HidesInternals):
    """The key-value store of one cluster. Keys are `str`, and values are `bytes`.

    A `KV` is thread-safe. It connects at its first call, and again in a forked child. Every call that asks the cluster
    takes a `timeout` in seconds and retries until then. After that, reads raise Timeout; writes raise Unknown, or
    NoQuorum if they were certainly not applied. Before anything is sent, a key or value of a wrong type raises
    WrongType, and one above the cluster's size limits raises TooLarge. A call that needs a newer cluster version than
    the nodes run raises NotSupported.

    Reads take a `consistency`:

    * `"linearizable"`, the default, sees every write that was acknowledged before the read began.
    * `"cached"` is linearizable too. `get` keeps a copy of the result, and usually sends no message while the key is
      unchanged.
    * `"lease"` is linearizable too, but the leader answers without a round of heartbeats for as long as its leader
      lease lasts. With `"linearizable"`, the leader does so only in the first 10 ms of that lease.
    * `bounded(ms=50)` lets any node answer with data that is at most that old.
    * `"eventual"` returns whatever the queried node has applied.

    Attributes:
        backend: The object that executes the operations; see `zcluster.client.kv.backend`.
        has_locks: Whether a lock has used this store. If so, closing the client must release the client's locks.
    """

    _INTERNAL = ("from_backend",)

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        frames_in_flight: int = FRAMES_IN_FLIGHT,
        outdated: Callable[[ClusterSpec, int], str] = no_advice,
    ) -> None:
        """Create the store client of a zcluster cluster. Programs use `client.kv` instead.

        Args:
            spec: The cluster's description.
            frames_in_flight: The number of write frames, and of read requests per consistency, that may await an
                answer. A lower number results in larger batches.
            outdated: Returns the advice for a NotSupported error, which names the nodes that do not support the given
                cluster version.
        """
        self._attach(ClusterBackend(spec, frames_in_flight, outdated))

    @classmethod
    def from_backend(cls, backend: Backend) -> Self:
        """Create a store client on another backend, such as PostgreSQL's."""
        kv = cls.__new__(cls)
        kv._attach(backend)
        return kv

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("from_backend", self.backend), (type(self),)  # cloudpickle would copy a bound classmethod

    def _attach(self, backend: Backend) -> None:
        self.backend = backend
        self._builder = OperationBuilder(backend.settings, backend.place, backend)
        self._find_copy = backend.copy_finder()
        self.has_locks = False

    def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        """Set a key, and return the new revision, which counts the changes of the whole store.

        Args:
            ttl: Delete the key after this many seconds (from 0.1 s to 30 days), unless it is put again.
            lease: Delete the key when this lease ends; see `lease`.

        Raises:
            LeaseExpired: The lease has ended.
        """
        if ttl is None and lease is None:
            op, size_bytes = self._builder.put(key, value)
        else:
            op, size_bytes = self._builder.put_expiring(key, value, ttl, lease)
        revision: int = self.backend.write(op, size_bytes, timeout)
        return revision

    @overload
    def get(
        self,
        key: str,
        *,
        meta: Literal[False] = ...,
        consistency: Consistency | None = ...,
        node: str | None = ...,
        timeout: float = ...,
    ) -> bytes | None: ...
    @overload
    def get(
        self,
        key: str,
        *,
        meta: Literal[True],
        consistency: Consistency | None = ...,
        node: str | None = ...,
        timeout: float = ...,
    ) -> Versioned: ...
    def get(
        self,
        key: str,
        *,
        meta: bool = False,
        consistency: Consistency | None = None,
        node: str | None = None,
        timeout: float = 10,
    ) -> bytes | Versioned | None:
        """Return a key's value, or None if the key does not exist. With `meta`, return a Versioned instead.

        With `consistency="cached"`, the client keeps a copy of the result, also for an absent key:

        * The copies take up to 32 MiB. Copies that were not used recently are evicted first, and a value over 4 MiB is
          not kept.
        * `client.aio` has its own copies, and a forked child starts without any. All copies are invalidated by
          `zcluster down`, and whenever a node starts.
        * After the key has changed, the next get asks the cluster, unless it finds the new value in shared memory.
          Shared memory holds 4,096 recent values of up to about 450 bytes each. A change of another key may cost a
          round trip too.
        * The metrics count only the reads that reach the cluster.

        Args:
            consistency: By default "linearizable", or "eventual" with `node`.
            node: Ask only this node, such as "n3", whose value may be stale. A selector such as "leader" must name
                exactly one node. Each such call opens a connection.

        Raises:
            InvalidInput: `node` does not name one node, or comes with another consistency than "eventual".
            NoQuorum: `node` is "leader" or "followers", and there is no leader.
            Conflict: The `node` is down or paused.
            Busy: The `node` cannot answer at the moment.
            NotRunning: With `node`: the cluster is stopped.
            NotSupported: With `node`: the data is on a server, such as PostgreSQL.
        """
        if node is not None:
            op = self._builder.get_at_node(key, meta, consistency)
            found: bytes | Versioned | None = decode(op, self.backend.read_node(op, node, timeout))
            return found
        if consistency is None:
            consistency = "linearizable"
        if meta:
            versioned: Versioned = self._run(*self._builder.get_meta(key), timeout, consistency)
            return versioned
        # A cached key needs no validation, because it was validated when it was first read.
        if consistency == "cached" and type(key) is str:
            copy = self._find_copy((wire.OP_GET, key))
            if copy is not None:
                kept: bytes | None = copy.result
                return kept
        op, _ = self._builder.get(key)
        value: bytes | None = self.backend.read(op, consistency, timeout)
        return value

    def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """Return the store's revision: the number of changes so far."""
        _, revision = self.backend.read((wire.OP_INDEX,), consistency, timeout)
        return int(revision)

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        """Delete a key, and return whether it existed."""
        return bool(self._run(*self._builder.delete(key), timeout))

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        """Atomically set a key to `new` if its value is `expected`, and return whether the key was set.

        None as `expected` requires that the key does not exist. None as `new` deletes the key.
        """
        return bool(self._run(*self._builder.cas(key, expected, new), timeout))

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        """Append bytes to a key's value, and return the new value. A missing key counts as empty."""
        return bytes(self._run(*self._builder.append(key, data), timeout))

    def increment(self, key: str, by: int = 1, *, ttl: float | None = None, timeout: float = 10) -> int:
        """Add `by` to the integer that a key holds as decimal text, and return the sum. A missing key counts as 0.

        Args:
            by: May be negative.
            ttl: Seconds until the key expires, if it is new or has no expiry yet. An existing expiry is not changed.

        Raises:
            InvalidInput: The value is not an integer.
        """
        return int(self.backend.write(*self._builder.increment(key, by, ttl), timeout))

    def ttl(self, key: str, *, timeout: float = 10) -> float | None:
        """Return the seconds until a key expires, or None if it does not exist or does not expire.

        For a key with a lease, this is the time until the lease expires unless it is kept alive.
        """
        seconds: float | None = self._run(*self._builder.ttl(key), timeout)
        return seconds

    def renew(self, key: str, ttl: float | None = None, *, timeout: float = 10) -> bool:
        """Restart a key's ttl, or set a new one of `ttl` seconds, and return whether the key exists.

        The key keeps its value and its revision.

        Raises:
            InvalidInput: The key belongs to a lease, or has no ttl and none is given.
        """
        return bool(self._run(*self._builder.renew(key, ttl), timeout))

    def list(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        timeout: float = 10,
    ) -> dict[str, bytes]:
        """Return a snapshot of the keys that start with `prefix` and their values, sorted by code point.

        The result is a dictionary, so `in`, `len` and iteration work as on a list of the keys. On a cluster older
        than version 4, a listing of several pages is not a snapshot: each page may be read at a different revision.

        Args:
            after: List only keys greater than this one.
            limit: The maximum number of keys.
            timeout: Covers the whole listing.
        """
        return self._read_pages(Listing(prefix, after, limit, consistency, random_number()), timeout).pairs

    def count(self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """Return the number of keys that start with `prefix`, all counted at one revision."""
        listing = Listing(prefix, None, None, consistency, random_number(), with_values=False)
        return self._read_pages(listing, timeout).count

    def delete_prefix(self, prefix: str, *, timeout: float = 10) -> int:
        """Atomically delete all keys that start with `prefix`, and return their number.

        The empty prefix matches every key. Watches report each deletion. Other calls wait for a large deletion, but
        leases stay alive meanwhile.
        """
        return int(self._run(*self._builder.delete_prefix(prefix), timeout))

    def pipeline(self, *, timeout: float = 10) -> Pipeline:
        """Return a Pipeline: several operations in one round trip, applied in order but not atomically."""
        return Pipeline(self._builder, self.backend.run_all, timeout, self.backend.new_lease)

    def transaction(self) -> Transaction:
        """Return a Transaction: comparisons and the changes that depend on them, applied atomically."""
        return Transaction(self._builder, self.backend.write)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> Lease:
        """Take a Lease, which is kept alive in the background until it is revoked or dropped.

        Keys that are put with the lease live as long as this program holds it, and about `ttl` seconds longer at most,
        unless the leader fails. The ttl may be from 0.1 s to 30 days. It counts only while the cluster has a leader.
        After a failover, the first new leader restarts the lease's full ttl. If that leader gets no prompt renewal, it
        marks the lease as idle, and later leaders continue the countdown instead of restarting it.

        Raises:
            LimitReached: The cluster already has `leases_max` leases.
        """
        return self.backend.new_lease(ttl).grant(timeout)

    def watch(
        self, prefix: str = "", *, since: int | None = None, previous: bool = False, timeout: float = 10
    ) -> Watch:
        """Watch the keys that start with `prefix`: `for key, value, revision in kv.watch(): ...`.

        Each change arrives once and in order, even if the leader changes. Any thread can end the iteration with the
        watch's `close`. A watch counts against `watchers_max` until it is closed or dropped. If that setting is
        lowered, the watches in excess of the new limit fail at the next change of leader.

        Args:
            since: Start after this revision of the store. By default, start with the changes after this call.
            previous: Include the value before each change, as `change.previous`.
            timeout: Covers this call only. Iteration waits without a time limit; use `watch.next(timeout)` to set one.

        Raises:
            Timeout: The cluster has not answered this call in time.
            Compacted: During the iteration: the requested changes have left the cluster's history, or a power cut
                has lost writes.
            LimitReached: During the iteration: the cluster already has `watchers_max` watches.
            NotSupported: During the iteration: the cluster's version has no such watches.
            Closed: The client has been closed.
        """
        prefix, since, previous = checked_watch(prefix, since, previous)
        if since is None:
            since = self.revision(timeout=timeout)
        return self.backend.watch(prefix, since, previous)

    def call(
        self, operation: Operation, *arguments: object, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> Any:
        """Run an operation of any replicated service, and return its decoded result.

        A read-only operation is sent as a read with the given `consistency`. Any other operation is applied at most
        once, and exactly once if the call returns.

        Args:
            operation: An operation that the service has declared with `zcluster.base.operations.declare`.
            arguments: Values that MessagePack can encode.

        Raises:
            Error: The service has returned an error, `[code, text]`, or the call has failed for one of the reasons for
                which a `put` or a `get` can fail.
        """
        return self._run(*build_call(operation, arguments), timeout, consistency)

    def close(self) -> None:
        """Disconnect. Pending calls raise Closed, or Unknown if they may have been applied. Idempotent."""
        self.backend.close()

    def _run(self, op: Op, size_bytes: int, timeout: float, consistency: Consistency = "linearizable") -> Any:
        """Send an operation as a read or a write, as the table of operations declares, and decode the result."""
        if TABLE[op[0]].read_only:
            return decode(op, self.backend.read(op, consistency, timeout))
        return decode(op, self.backend.write(op, size_bytes, timeout))

    def _read_pages(self, listing: Listing, timeout: float) -> Listing:
        deadline = monotonic_ns() + timeout_ns(timeout)
        while not listing.done:
            remaining_s = max(deadline - monotonic_ns(), 1) / 1e9
            try:
                listing.take(self.backend.read(listing.op, listing.consistency, remaining_s))
            except (ScanLost, NotSupported) as error:
                listing.failed(error)
        return listing
