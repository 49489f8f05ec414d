"""The async backend of a zcluster cluster. `kv.cluster` explains how both backends wait for the cluster's version.

Each event loop gets its own connection. The connection is closed when its loop ends (with `asyncio.run`, or anything
else that shuts down asynchronous generators), when the backend is closed or dropped, or when another loop uses the
backend after the first loop was closed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

from zcluster.base import wire
from zcluster.base.types import Nanoseconds
from zcluster.client.kv.backend import AsyncBackend
from zcluster.client.kv.cluster import (
    VERSION_PROBE,
    VERSION_RETRY_S,
    BaseClusterBackend,
    lists_and_writes,
    only_result,
    version_deadline,
    version_needed,
)
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import SessionFeed, keep_alive
from zcluster.client.loop_connection import LoopConnection
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, first_version
from zcluster.client.session import CLOSED, ClientSession
from zcluster.config import ClusterSpec
from zcluster.errors import Closed, NotSupported
from zcluster.host.platform.clock import monotonic_ns
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.system import fence
from zcluster.transport import liveness
from zcluster.transport.cached_reads.copies import ReadOp

T = TypeVar("T")

_ALWAYS_KNOWN: Final = frozenset([wire.OP_INDEX, *(row.code for row in OPERATIONS.rows.values() if row.version == 1)])
"""Operations that every cluster knows. Their callers await the connection's future, with no coroutine in between."""
CACHED_READS_PER_TURN: Final = 100
"""Yield to the event loop after this many cached reads, so that a loop of such reads does not starve other tasks."""

_running_loop = asyncio.get_running_loop


class AsyncClusterBackend(BaseClusterBackend, AsyncBackend):
    """The async backend of a cluster. Several event loops may use it, and each gets its own connection."""

    def __init__(self, spec: ClusterSpec, frames_in_flight: int, outdated: Callable[[ClusterSpec, int], str]) -> None:
        super().__init__(spec, frames_in_flight, outdated)
        self._connections: dict[int, LoopConnection] = {}  # by the id of the loop
        self._latest: LoopConnection | None = None
        self._cached_reads = 0

    def write(self, op: Op, size_bytes: int, timeout: float) -> Awaitable[Any]:
        if op[0] in _ALWAYS_KNOWN:
            return self._connected().write(op, size_bytes, timeout)
        send = self._write_alone if op[0] == wire.OP_DELETE_PREFIX else self._connected().write
        return self._send_newer(send, op, size_bytes, timeout)

    async def _write_alone(self, op: Op, size_bytes: int, timeout: float) -> Any:
        """See ClusterBackend._write_alone."""
        return only_result(await self._connected().run_all([op], size_bytes, timeout))

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Awaitable[Any]:
        # Never cache `AsyncKV.call`, whose operations are lists and whose results are mutable.
        if consistency == "cached" and type(op) is tuple:
            return self._read_cached(op, timeout)
        if op[0] in _ALWAYS_KNOWN:
            return self._connected().read(op, consistency, timeout)
        return self._send_newer(self._connected().read, op, consistency, timeout)

    async def _read_cached(self, op: ReadOp, timeout: float) -> Any:
        """Return the cached result if it is still valid.

        Otherwise make a linearizable read, and keep a copy if that is possible.
        """
        self._cached_reads += 1
        if not self._cached_reads % CACHED_READS_PER_TURN:
            await asyncio.sleep(0)
        copy = self._copies.find(op)
        if copy is not None:
            return copy.result
        result = None
        for read_op, remaining_s in self._reads_for_copy(op, timeout):
            keep = self._copies.prepare(read_op, self.cluster_id())
            result = await self.read(read_op, "linearizable", remaining_s)
            if keep is not None:
                keep(result)
        return result

    async def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        if self._needs_probe(ops):
            try:
                await self.read(VERSION_PROBE, "linearizable", timeout)
                self._probe_succeeded = True
            except NotSupported:
                self._probe_succeeded = False
                if lists_and_writes(ops):
                    raise
        results: list[Any] = await self._connected().run_all(ops, size_bytes, timeout)
        for i, result in enumerate(results):
            if type(result) is NotSupported:
                results[i] = await asyncio.to_thread(self._advise, result, first_version(ops[i][0]))
        return results

    def cluster_id(self) -> str:
        return self._connected().cluster_id

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Awaitable[Any]:
        return self._connected().ask(kind, body, wait, timeout)

    async def _send_newer(self, send: Callable[[Op, T, float], Awaitable[Any]], op: Op, how: T, timeout: float) -> Any:
        """Send an operation, and repeat it while a new cluster may still be raising its version."""
        try:
            return await send(op, how, timeout)
        except NotSupported as error:
            deadline = version_deadline(op, timeout)
            if not deadline:
                raise
            while monotonic_ns() < deadline:
                await asyncio.sleep(VERSION_RETRY_S)
                with suppress(NotSupported):
                    return await send(op, how, timeout)
            raise await asyncio.to_thread(self._advise, error, version_needed(op)) from None

    def keep_alive(self, lease: HeldLease) -> None:
        connection = self._connected()
        lease.call_soon = connection.call_soon
        connection.with_session(lambda session, _: keep_alive(session, lease))

    def with_session(self, action: Callable[[ClientSession, Nanoseconds], None]) -> None:
        self._connected().with_session(action)

    def new_feed(self) -> SessionFeed:
        return self._feed_on(self._connected())

    def _connected(self) -> LoopConnection:
        """Return the running loop's connection, opening it if needed.

        This also drops the connections of closed loops.
        """
        fence.recheck(self.spec.directory)
        latest, loop = self._latest, _running_loop()
        if latest is not None and not latest.closed and latest.forks == liveness.forks and latest.loop is loop:
            return latest
        if self._closed:
            raise Closed(CLOSED)
        for key, other in tuple(self._connections.items()):
            if other.closed or other.loop.is_closed() or other.forks != liveness.forks:
                self._connections.pop(key, None)
                other.close()
        connection = self._connections.get(id(loop))
        if connection is None:
            connection = self._connections[id(loop)] = LoopConnection(self.spec, loop, self._frames_in_flight)
        self._latest = connection
        return connection

    def close(self) -> None:
        """Close the connections of all loops. Any thread may call this."""
        self._closed = True
        self._copies.close()
        self._latest = None
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close_from_anywhere()

    def __del__(self) -> None:
        for connection in getattr(self, "_connections", {}).values():
            connection.close_from_anywhere()
