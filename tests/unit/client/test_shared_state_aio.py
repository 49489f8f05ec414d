"""Leases, watches and transactions work through the async client. The cluster is a fake."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from zcluster.base import wire
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.operations import Versioned
from zcluster.errors import Closed, InvalidInput, LeaseExpired, NotSupported


def run(cluster: FakeCluster, main: Callable[[AsyncKV], Awaitable[None]]) -> None:
    async def run() -> None:
        kv = AsyncKV(cluster.spec)
        async with asyncio.timeout(60):
            await main(kv)
        kv.close()

    asyncio.run(run())


def test_revisions_and_transactions(cluster: FakeCluster) -> None:
    async def main(kv: AsyncKV) -> None:
        assert await kv.put("k", b"v", ttl=10) == 1
        assert await kv.get("k", meta=True) == Versioned(b"v", 1)
        transaction = kv.transaction()
        transaction.compare_revision("k", 1)
        transaction.append("k", b"w")
        assert await transaction.commit() == (True, [b"vw"])

    run(cluster, main)


def test_leases(cluster: FakeCluster) -> None:
    async def main(kv: AsyncKV) -> None:
        async with kv.lease(ttl=60) as lease:
            await kv.put("k", b"v", lease=lease)
            assert lease.alive
        assert await kv.get("k") is None
        with pytest.raises(LeaseExpired):
            await kv.put("k", b"v", lease=lease)
        with pytest.raises(InvalidInput, match="await"):
            await kv.put("k", b"v", lease=kv.lease())

        lease = await kv.lease(ttl=0.3)
        lost = asyncio.Event()
        lease.on_lost(lost.set)
        await kv.backend.write((wire.OP_REVOKE, lease.id), 0, 10)
        await lost.wait()
        assert not lease.alive

    run(cluster, main)


def test_a_watch_that_was_awaited_has_begun(cluster: FakeCluster) -> None:
    async def main(kv: AsyncKV) -> None:
        await kv.put("a", b"before")
        changes = await kv.watch()
        await kv.put("a", b"1")
        async with kv.watch("a") as later:
            await asyncio.gather(*(kv.put("a", b"%d" % i) for i in (2, 3)))
            assert {(await anext(later)).revision for _ in range(2)} == {3, 4}
        assert [change async for change in later] == []
        assert [(await anext(changes)).revision for _ in range(3)] == [2, 3, 4]

    run(cluster, main)


def test_a_reader_may_give_up_and_come_again(cluster: FakeCluster) -> None:
    async def main(kv: AsyncKV) -> None:
        changes = kv.watch(since=0)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.05)
        await kv.put("k", b"v")
        assert (await anext(changes)).value == b"v"

    run(cluster, main)


def test_the_end_of_a_client_ends_its_watches(cluster: FakeCluster) -> None:
    async def main(kv: AsyncKV) -> None:
        changes = await kv.watch()
        waiting = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0)
        kv.close()
        with pytest.raises(Closed):
            await waiting

    run(cluster, main)


def test_a_cluster_that_knows_no_watches(cluster: FakeCluster) -> None:
    refusal = wire.FAILED, wire.encode([wire.E_BAD_REQUEST, "unknown"])
    cluster.filter = lambda kind, _: refusal if kind == wire.WATCH else True

    async def main(kv: AsyncKV) -> None:
        with pytest.raises(NotSupported, match="restart"):
            await anext(kv.watch())

    run(cluster, main)
