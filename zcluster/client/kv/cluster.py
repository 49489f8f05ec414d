"""The blocking backend of a zcluster cluster, and the rules about cluster versions that both backends share.

A new cluster starts at version 1 and raises its version shortly after the start. Until then it refuses newer
operations, so the backends retry such operations briefly. If the cluster still refuses, the backends raise NotSupported
and name the nodes that run older code.
"""

import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.raising import copy_error
from zcluster.base.types import MS, Nanoseconds
from zcluster.client.connection import DAMAGED, Connection, ThreadConnection
from zcluster.client.kv.backend import Backend, BaseBackend
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import LeaseKeeper, OpenWatches, SessionFeed, keep_alive
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, first_version, only_reads, timeout_ns
from zcluster.client.session import CLOSED, ClientSession
from zcluster.client.shield import interruptible, reentered, shielded
from zcluster.config import ClusterSpec, Settings, command, load_spec
from zcluster.errors import Closed, Compacted, Error, NotSupported
from zcluster.host.platform.clock import monotonic_ns
from zcluster.system import fence
from zcluster.system.settings_watch import SettingsWatch
from zcluster.transport import liveness
from zcluster.transport.cached_reads.copies import REVISION_READ, Copy, ReadOp
from zcluster.transport.cached_reads.reader import TableReader

VERSION_WAIT_NS: Final = 1_000 * MS
"""Retry an operation this long while the cluster does not know it."""
VERSION_RETRY_S: Final = 0.02
VERSION_PROBE: Final = (wire.OP_GET_META, "")
"""A harmless read that succeeds once a new cluster has raised its version."""


def no_advice(spec: ClusterSpec, version: int) -> str:
    """Return the default for a backend's `outdated`: advice that does not name the outdated nodes."""
    return "restart them"


def version_deadline(op: Op, timeout: float) -> Nanoseconds:
    """Return the time until which to retry an operation that the cluster does not know, or 0 for no retry."""
    if op[0] == wire.OP_SCAN and op[-1]:  # a listing of values is not retried, but falls back to OP_LIST at once
        return 0
    return monotonic_ns() + min(timeout_ns(timeout), VERSION_WAIT_NS)


def version_needed(op: Op) -> int:
    """Return the cluster version that an operation needs, including the parts of a transaction."""
    if op[0] != wire.OP_TRANSACT:
        return first_version(op[0])
    _, then, otherwise = wire.decode(op[1])
    # Listings inside transactions were introduced together with scans.
    codes = [wire.OP_SCAN if code == wire.OP_LIST else code for code, *_ in then + otherwise]
    return max(map(first_version, (wire.OP_TRANSACT, *codes)))


def lists_and_writes(ops: Ops) -> bool:
    """Return whether a pipeline puts a listing into the log, which can crash nodes of cluster versions 1 and 2."""
    return any(op[0] == wire.OP_LIST for op in ops) and not only_reads(ops)


def only_result(results: list[Any]) -> Any:
    """Return the result of a pipeline of one operation, or raise its error."""
    if isinstance(results[0], Exception):
        raise copy_error(results[0])
    return results[0]


def _reopen(kind: type[BaseClusterBackend], directory: str, *arguments: Any) -> BaseClusterBackend:
    """Unpickle a backend. Stored pickles name this function."""
    return kind(load_spec(directory), *arguments)


class BaseClusterBackend(BaseBackend):
    """The state that the blocking and the async backend have in common. See `KV` for the arguments."""

    def __init__(self, spec: ClusterSpec, frames_in_flight: int, outdated: Callable[[ClusterSpec, int], str]) -> None:
        self.spec = spec
        self.settings = spec.settings
        self._settings_watch = SettingsWatch(spec)
        self.place = spec.socket_directory
        self._frames_in_flight = frames_in_flight
        self._outdated = outdated
        self._copies = TableReader(spec.path)
        self._closed = False
        self._probe_succeeded: bool | None = None  # None until VERSION_PROBE was sent

    def __reduce__(self) -> tuple[Callable[..., BaseClusterBackend], tuple[Any, ...]]:
        return _reopen, (type(self), self.spec.directory, self._frames_in_flight, self._outdated)

    def current_settings(self) -> Settings:
        with suppress(Error, OSError):  # on failure, keep the known settings; the cluster enforces its limits anyway
            self._settings_watch.refresh()
        self.settings = self._settings_watch.spec.settings
        return self.settings

    def command(self) -> str:
        return command(self.spec.path)

    def how_to_raise(self, setting: str) -> str:
        return f". To raise the limit: {self.command()} config set {setting} N"

    def read_node(self, op: Op, node: str, timeout: float) -> Any:
        from zcluster.client.kv.node_read import read_node

        if self._closed:
            raise Closed(CLOSED)
        return read_node(self.spec, op, node, timeout)

    def _feed_on(self, connection: Connection) -> SessionFeed:
        return SessionFeed(connection.with_session, self._advise)

    def _needs_probe(self, ops: Ops) -> bool:
        """Return whether to wait for the cluster's version before sending a pipeline, which cannot be retried."""
        if self._probe_succeeded:
            return False
        return lists_and_writes(ops) or (self._probe_succeeded is None and any(first_version(op[0]) > 1 for op in ops))

    def _reads_for_copy(self, op: ReadOp, timeout: float) -> Iterator[tuple[ReadOp, float]]:
        """Yield the reads to send after a cache miss, each with its remaining timeout. The last read is `op`."""
        if self._copies.needs_revision:
            deadline = monotonic_ns() + timeout_ns(timeout)
            yield REVISION_READ, timeout
            timeout = max(deadline - monotonic_ns(), 1) / 1e9
        yield op, timeout

    def _advise(self, error: NotSupported, version: int) -> NotSupported:
        """Return the error with the names of the nodes that do not know this cluster version.

        This blocks, because it queries the nodes.
        """
        return NotSupported(f"{error}: {self._outdated(self.spec, version)}")


class ClusterBackend(BaseClusterBackend, Backend):
    """The blocking backend of a cluster. It connects at the first call, and again in a forked child."""

    def __init__(self, spec: ClusterSpec, frames_in_flight: int, outdated: Callable[[ClusterSpec, int], str]) -> None:
        super().__init__(spec, frames_in_flight, outdated)
        # Keyed by `liveness.forks`, so that a forked child never uses its parent's connection.
        self._connections: dict[int, ThreadConnection] = {}
        self._spares: dict[int, ThreadConnection] = {}

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        connection = self._connected()
        send = self._write_alone if op[0] == wire.OP_DELETE_PREFIX else connection.write
        try:
            return send(op, size_bytes, timeout)
        except NotSupported as error:
            return self._retry_unknown(op, error, partial(send, op, size_bytes, timeout), timeout)
        except Closed:
            if not connection.is_abandoned:
                raise
        return self.write(op, size_bytes, timeout)

    def _write_alone(self, op: Op, size_bytes: int, timeout: float) -> Any:
        """Send an operation in a frame of its own, so that replicas may apply it over several loop iterations."""
        return only_result(self._connected().run_all([op], size_bytes, timeout))

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        # Never cache `KV.call`, whose operations are lists and whose results are mutable.
        if consistency == "cached" and type(op) is tuple:
            copy = self._copies.find(op)
            if copy is not None:
                return copy.result
            return self._read_and_keep(op, timeout)
        connection = self._connected()
        try:
            return connection.read(op, consistency, timeout)
        except NotSupported as error:
            return self._retry_unknown(op, error, partial(connection.read, op, consistency, timeout), timeout)
        except Closed:
            if not connection.is_abandoned:
                raise
        return self.read(op, consistency, timeout)

    def copy_finder(self) -> Callable[[ReadOp], Copy | None]:
        return self._copies.find

    def _read_and_keep(self, op: ReadOp, timeout: float) -> Any:
        """Make a linearizable read, and cache its result if the change table can detect when it becomes stale."""
        result = None
        for read_op, remaining_s in self._reads_for_copy(op, timeout):
            keep = self._copies.prepare(read_op, self.cluster_id())
            result = self.read(read_op, "linearizable", remaining_s)
            if keep is not None:
                keep(result)
        return result

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        if self._needs_probe(ops):
            try:
                self.read(VERSION_PROBE, "linearizable", timeout)
                self._probe_succeeded = True
            except NotSupported:
                self._probe_succeeded = False
                if lists_and_writes(ops):
                    raise
        results: list[Any] = self._on_connection(lambda connection: connection.run_all(ops, size_bytes, timeout))
        for i, result in enumerate(results):
            if type(result) is NotSupported:
                results[i] = self._advise(result, first_version(ops[i][0]))
        return results

    def cluster_id(self) -> str:
        return self._connected().cluster_id

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Any:
        return self._on_connection(lambda connection: connection.ask(kind, body, wait, timeout))

    def _on_connection(self, call: Callable[[ThreadConnection], Any]) -> Any:
        """Return `call(connection)`.

        If the connection is abandoned before the call has had any effect, repeat the call on a new connection.
        """
        while True:
            connection = self._connected()
            try:
                return call(connection)
            except Closed:
                if not connection.is_abandoned:
                    raise

    def _retry_unknown(self, op: Op, error: NotSupported, send: Callable[[], Any], timeout: float) -> Any:
        """Repeat `send` while a new cluster may still be raising its version.

        Raises:
            NotSupported: The cluster still does not know the operation, or the operation is a scan whose listing should
                fall back to OP_LIST without waiting.
        """
        deadline = version_deadline(op, timeout)
        if not deadline:
            raise error
        while monotonic_ns() < deadline:
            interruptible(time.sleep, VERSION_RETRY_S)
            with suppress(NotSupported):
                return send()
        raise self._advise(error, version_needed(op)) from None

    def keep_alive(self, lease: HeldLease) -> None:
        connection = self._connected()
        lease.call_soon = connection.call_soon
        connection.with_session(lambda session, _: keep_alive(session, lease))

    def with_session(self, action: Callable[[ClientSession, Nanoseconds], None]) -> None:
        self._connected().with_session(action)

    def new_feed(self) -> SessionFeed:
        return self._feed_on(self._connected())

    def _connected(self) -> ThreadConnection:
        """Return the connection for a call.

        A finalizer that has interrupted another call gets a second, spare connection.
        """
        fence.recheck(self.spec.directory)
        connection = self._connections.get(liveness.forks) or self._connect(self._connections)
        if not connection.channel.is_entered():
            return connection
        spare = self._spares.get(liveness.forks) or self._connect(self._spares)
        if spare.channel.is_entered():
            raise reentered("a call of the store")
        return spare

    @shielded
    def _connect(self, connections: dict[int, ThreadConnection]) -> ThreadConnection:
        if self._closed:
            raise Closed(CLOSED)
        # If two threads race here, only one connection is kept. A lock would be unsafe: it could be held across a fork.
        created = ThreadConnection(self.spec, self._frames_in_flight)
        created.channel.on_damage = partial(_replace, weakref.ref(self), weakref.ref(created))
        kept = connections.setdefault(liveness.forks, created)
        if kept is not created:
            created.close()
        return kept

    def replace(self, damaged: ThreadConnection) -> None:
        """Abandon a connection whose state may be half changed, and keep its leases alive through a new one."""
        for connections in (self._connections, self._spares):
            if connections.get(liveness.forks) is damaged:
                del connections[liveness.forks]
        leases = damaged.session.standing.source(LeaseKeeper).all_leases()
        for reader in damaged.session.standing.source(OpenWatches).readers():
            text = f"this watch may have missed changes, because {DAMAGED}. Read the keys, and watch again"
            reader.receive(Compacted(reader.revision, text))
        damaged.abandon()
        for lease in leases:
            self.keep_alive(lease)

    @shielded
    def close(self) -> None:
        self._closed = True
        self._copies.close()
        for connections in (self._connections, self._spares):
            connection = connections.pop(liveness.forks, None)
            if connection is not None:
                connection.close()

    def __del__(self) -> None:
        """Close a dropped client.

        The work is left to the background thread, since a finalizer can run at any point of any thread.
        """
        if not liveness:  # the interpreter is shutting down and has cleared this module
            return
        for name in ("_connections", "_spares"):
            connection = getattr(self, name, {}).get(liveness.forks)
            if connection is not None:
                connection.close_in_background()


def _replace(backend_ref: weakref.ref[ClusterBackend], connection_ref: weakref.ref[ThreadConnection]) -> None:
    """Call `ClusterBackend.replace`.

    The references are weak, so that a dropped backend is still finalized and closed.
    """
    backend = backend_ref()
    connection = connection_ref()
    if backend is not None and connection is not None:
        backend.replace(connection)
