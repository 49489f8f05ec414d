"""`AsyncKV`, the asyncio facade of the key-value store. It mirrors `kv.blocking` call for call."""

import asyncio
from collections.abc import Callable
from operator import methodcaller
from typing import Any, Literal, Self, overload

from zcluster.base import wire
from zcluster.base.internals import HidesInternals
from zcluster.base.operations import TABLE, Operation
from zcluster.client.kv.backend import AsyncBackend
from zcluster.client.kv.cluster import no_advice
from zcluster.client.kv.cluster_aio import AsyncClusterBackend
from zcluster.client.kv.lease import AsyncLease, HeldLease
from zcluster.client.kv.listing import Listing
from zcluster.client.kv.operations import OperationBuilder, Versioned, build_call, checked_watch, decode
from zcluster.client.kv.pipeline import AsyncPipeline
from zcluster.client.kv.transaction import AsyncTransaction
from zcluster.client.kv.watch import AsyncWatch
from zcluster.client.lookup import random_number
from zcluster.client.requests import Consistency, Op, ScanLost, timeout_ns
from zcluster.client.session import FRAMES_IN_FLIGHT
from zcluster.config import ClusterSpec
from zcluster.errors import NotSupported
from zcluster.host.platform.clock import monotonic_ns


class AsyncKV(metaclass=HidesInternals):
    """The key-value store of one cluster, for any number of event loops. Its calls and guarantees are those of `KV`.

    Cancelling a task that awaits a write does not withdraw the write. Its outcome is then unknown, as after a timeout.
    """

    _INTERNAL = ("from_backend",)

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        frames_in_flight: int = FRAMES_IN_FLIGHT,
        outdated: Callable[[ClusterSpec, int], str] = no_advice,
    ) -> None:
        """See KV."""
        self._attach(AsyncClusterBackend(spec, frames_in_flight, outdated))

    @classmethod
    def from_backend(cls, backend: AsyncBackend) -> Self:
        """See KV.from_backend."""
        kv = cls.__new__(cls)
        kv._attach(backend)
        return kv

    def __reduce__(self) -> tuple[Any, ...]:
        return methodcaller("from_backend", self.backend), (type(self),)  # cloudpickle would copy a bound classmethod

    def _attach(self, backend: AsyncBackend) -> None:
        self.backend = backend
        self._builder = OperationBuilder(backend.settings, backend.place, backend)
        self.has_locks = False

    async def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None, timeout: float = 10
    ) -> int:
        """See KV.put."""
        if ttl is None and lease is None:
            op, size_bytes = self._builder.put(key, value)
        else:
            op, size_bytes = self._builder.put_expiring(key, value, ttl, lease)
        revision: int = await self.backend.write(op, size_bytes, timeout)
        return revision

    @overload
    async def get(
        self,
        key: str,
        *,
        meta: Literal[False] = ...,
        consistency: Consistency | None = ...,
        node: str | None = ...,
        timeout: float = ...,
    ) -> bytes | None: ...
    @overload
    async def get(
        self,
        key: str,
        *,
        meta: Literal[True],
        consistency: Consistency | None = ...,
        node: str | None = ...,
        timeout: float = ...,
    ) -> Versioned: ...
    async def get(
        self,
        key: str,
        *,
        meta: bool = False,
        consistency: Consistency | None = None,
        node: str | None = None,
        timeout: float = 10,
    ) -> bytes | Versioned | None:
        """See KV.get."""
        if node is not None:
            op = self._builder.get_at_node(key, meta, consistency)
            answer = await asyncio.to_thread(self.backend.read_node, op, node, timeout)
            found: bytes | Versioned | None = decode(op, answer)
            return found
        if consistency is None:
            consistency = "linearizable"
        if meta:
            versioned: Versioned = await self._run(*self._builder.get_meta(key), timeout, consistency)
            return versioned
        op, _ = self._builder.get(key)
        value: bytes | None = await self.backend.read(op, consistency, timeout)
        return value

    async def revision(self, *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """See KV.revision."""
        _, revision = await self.backend.read((wire.OP_INDEX,), consistency, timeout)
        return int(revision)

    async def delete(self, key: str, *, timeout: float = 10) -> bool:
        """See KV.delete."""
        return bool(await self._run(*self._builder.delete(key), timeout))

    async def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        """See KV.cas."""
        return bool(await self._run(*self._builder.cas(key, expected, new), timeout))

    async def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        """See KV.append."""
        return bytes(await self._run(*self._builder.append(key, data), timeout))

    async def increment(self, key: str, by: int = 1, *, ttl: float | None = None, timeout: float = 10) -> int:
        """See KV.increment."""
        return int(await self.backend.write(*self._builder.increment(key, by, ttl), timeout))

    async def ttl(self, key: str, *, timeout: float = 10) -> float | None:
        """See KV.ttl."""
        seconds: float | None = await self._run(*self._builder.ttl(key), timeout)
        return seconds

    async def renew(self, key: str, ttl: float | None = None, *, timeout: float = 10) -> bool:
        """See KV.renew."""
        return bool(await self._run(*self._builder.renew(key, ttl), timeout))

    async def list(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        timeout: float = 10,
    ) -> dict[str, bytes]:
        """See KV.list."""
        return (await self._read_pages(Listing(prefix, after, limit, consistency, random_number()), timeout)).pairs

    async def count(self, prefix: str = "", *, consistency: Consistency = "linearizable", timeout: float = 10) -> int:
        """See KV.count."""
        listing = Listing(prefix, None, None, consistency, random_number(), with_values=False)
        return (await self._read_pages(listing, timeout)).count

    async def delete_prefix(self, prefix: str, *, timeout: float = 10) -> int:
        """See KV.delete_prefix."""
        return int(await self._run(*self._builder.delete_prefix(prefix), timeout))

    def pipeline(self, *, timeout: float = 10) -> AsyncPipeline:
        """See KV.pipeline. Use `async with`, or `await pipeline.execute()`."""
        return AsyncPipeline(self._builder, self.backend.run_all, timeout, self.backend.new_lease)

    def transaction(self) -> AsyncTransaction:
        """See KV.transaction. Finish with `await transaction.commit()`."""
        return AsyncTransaction(self._builder, self.backend.write)

    def lease(self, ttl: float = 30, *, timeout: float = 10) -> AsyncLease:
        """See KV.lease. Use `lease = await kv.lease()`, or `async with kv.lease() as lease`."""
        return self.backend.new_lease(ttl, timeout)

    def watch(
        self, prefix: str = "", *, since: int | None = None, previous: bool = False, timeout: float = 10
    ) -> AsyncWatch:
        """See KV.watch: `async for key, value, revision in kv.watch(): ...`.

        Without `since`, the watch starts shortly after this call. To be sure that it has started, use
        `changes = await kv.watch()` or `async with kv.watch() as changes`.
        """
        prefix, since, previous = checked_watch(prefix, since, previous)
        if since is not None:
            return self.backend.watch(prefix, since, previous)
        index = asyncio.ensure_future(self.backend.read((wire.OP_INDEX,), "linearizable", timeout))
        return self.backend.watch(prefix, index, previous)

    async def call(
        self, operation: Operation, *arguments: object, consistency: Consistency = "linearizable", timeout: float = 10
    ) -> Any:
        """See KV.call."""
        return await self._run(*build_call(operation, arguments), timeout, consistency)

    def close(self) -> None:
        """Close the connections of all loops. Any thread may call this. Idempotent."""
        self.backend.close()

    async def _run(self, op: Op, size_bytes: int, timeout: float, consistency: Consistency = "linearizable") -> Any:
        """See KV._run."""
        if TABLE[op[0]].read_only:
            return decode(op, await self.backend.read(op, consistency, timeout))
        return decode(op, await self.backend.write(op, size_bytes, timeout))

    async def _read_pages(self, listing: Listing, timeout: float) -> Listing:
        deadline = monotonic_ns() + timeout_ns(timeout)
        while not listing.done:
            remaining_s = max(deadline - monotonic_ns(), 1) / 1e9
            try:
                listing.take(await self.backend.read(listing.op, listing.consistency, remaining_s))
            except (ScanLost, NotSupported) as error:
                listing.failed(error)
        return listing
