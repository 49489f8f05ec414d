"""Watches, leases and contended updates on one etcd node, with a relay where the network is to fail."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.promises import fresh
from tests.adapters.relay import Relay
from tests.polling import until

if reason := missing("etcd"):
    pytest.skip(reason, allow_module_level=True)

from zcluster.adapters.etcd import calls, connection, leases, progress
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.address import CHANNEL_OPTIONS


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdNodes]:
    with EtcdNodes(tmp_path_factory.mktemp("etcd"), 1, "--grpc-keepalive-min-time", "100ms") as nodes:
        yield nodes


@pytest.fixture
def client(node: EtcdNodes) -> Iterator[zcluster.Client]:
    with zcluster.connect(node.address) as connected:
        yield connected


@pytest.fixture
def relay(node: EtcdNodes) -> Iterator[Relay]:
    with Relay(node.ports[0]) as started:
        yield started


# -- watches ----------------------------------------------------------------------------------------------------------
def test_watch_leaves_a_node_that_hangs(
    node: EtcdNodes, client: zcluster.Client, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With gRPC's default ping timeout this would take a minute."""
    options = dict(CHANNEL_OPTIONS) | {"grpc.keepalive_time_ms": 1000}
    monkeypatch.setattr(connection, "CHANNEL_OPTIONS", options.items())
    prefix, address = fresh(), f"etcd://{relay.address},127.0.0.1:{node.ports[0]}"
    with zcluster.connect(address) as watcher, watcher.kv.watch(prefix) as changes:
        client.kv.put(prefix + "a", b"")
        assert changes.next(60).key == prefix + "a"
        relay.passing.clear()
        client.kv.put(prefix + "b", b"")
        assert changes.next(45).key == prefix + "b"


def test_watches_of_quiet_keys_survive_compaction_and_a_restart(node: EtcdNodes, client: zcluster.Client) -> None:
    prefix = fresh()

    async def main() -> None:
        with client.kv.watch(prefix) as blocking:
            async with client.aio.kv.watch(prefix) as awaited:
                last = [client.kv.put(fresh(), b"") for _ in range(3)][-1]
                await asyncio.to_thread(until, lambda: min(blocking.revision, awaited.revision) >= last)
                node.compact(last)
                node.kill(0)
                await asyncio.to_thread(node.restart, 0)
                with zcluster.connect(node.address) as writer:
                    revision = writer.kv.put(prefix + "k", b"v")
                assert blocking.next(60) == await awaited.next(60) == (prefix + "k", b"v", revision)

    asyncio.run(main())


def answer(revision: int, *changed: int, **fields: Any) -> Any:
    events = [{"kv": {"key": b"k", "mod_revision": at, "create_revision": 1}} for at in changed]
    return m.MESSAGES["WatchResponse"](header={"revision": revision}, events=events, **fields)


def test_progress_that_may_have_overtaken_changes_does_not_count() -> None:
    watch = progress.WatchProgress("", 10, previous=False)
    watch.take(answer(50, created=True), 0)
    watch.take(answer(50, watch_id=m.ALL_WATCHES), 1)
    watch.take(answer(50, watch_id=m.ALL_WATCHES), 1.01)
    assert watch.revision == 10
    assert watch.take(answer(50, 9, 20), 1.02) == [20, "k", b""]  # 9 is from before the watch's start
    watch.take(answer(60, watch_id=m.ALL_WATCHES), 2)
    assert watch.revision == 20
    watch.take(answer(70, watch_id=m.ALL_WATCHES), 3)
    assert watch.open_request().create_request.start_revision == 61
    watch.take(answer(80), 4)  # a periodic notification is exact
    watch.take(answer(5), 5)
    assert watch.revision == 80


def test_previous_value_that_was_compacted_is_not_taken_for_a_new_key() -> None:
    with pytest.raises(zcluster.Compacted):
        progress.WatchProgress("", 10, previous=True).take(answer(20, 20), 0)


def test_dropped_watch_ends_and_a_closed_client_ends_its_watches(client: zcluster.Client) -> None:
    feeds = client.kv.backend._connection.feeds
    dropped = client.kv.watch(fresh())
    until(lambda: feeds)
    del dropped
    until(lambda: not feeds)

    async def main() -> None:
        blocking, awaited = client.kv.watch(fresh()), await client.aio.kv.watch(fresh())
        unbegun = client.aio.kv.watch(fresh())
        client.close()
        with pytest.raises(zcluster.Closed):
            blocking.next(60)
        for watch in (awaited, unbegun):
            with pytest.raises(zcluster.Closed):
                await watch.next(60)

    asyncio.run(main())


# -- leases -----------------------------------------------------------------------------------------------------------
def test_revoke_whose_answer_was_lost_succeeds(client: zcluster.Client, relay: Relay) -> None:
    key = fresh()
    with zcluster.connect(f"etcd://{relay.address}") as holder, ThreadPoolExecutor(1) as thread:
        lease = holder.lease(ttl=600)
        holder.kv.put(key, b"", lease=lease)
        relay.passing.clear()
        revoked = thread.submit(lease.revoke, timeout=60)
        until(lambda: client.kv.get(key) is None)
        relay.break_connections()
        assert revoked.result() is True
        assert lease.revoke(timeout=60) is False


class Clock:
    """Stands for CLOCK_BOOTTIME, which a suspend moves ahead of the monotonic clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.suspended_s = 0
        monkeypatch.setattr(leases, "boot_ns", lambda: time.monotonic_ns() + self.suspended_s * 10**9)


def test_suspend_counts_against_a_lease(client: zcluster.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, lost = Clock(monkeypatch), threading.Event()

    async def main() -> None:
        blocking, awaited, async_lost = client.lease(ttl=600), await client.aio.lease(ttl=600), asyncio.Event()
        blocking.on_lost(lost.set)
        awaited.on_lost(async_lost.set)
        clock.suspended_s = 601
        assert not blocking.alive and not awaited.alive
        await asyncio.wait_for(async_lost.wait(), 60)
        assert lost.wait(60)
        assert client.lease(ttl=600).alive

    asyncio.run(main())


def test_lease_is_renewed_while_the_renewal_of_another_is_unanswered(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, renewals, sent = Clock(monkeypatch), leases.Renewals(), []
    long = leases.RemoteLease(6000).granted(time.monotonic_ns())
    renewals.add(long)
    clock.suspended_s = 2001
    renewals.turn(sent.append)
    short = leases.RemoteLease(600).granted(time.monotonic_ns())
    renewals.add(short)
    clock.suspended_s += 201
    renewals.turn(sent.append)
    assert sent == [long, short]
    asked_at = leases.boot_ns()
    clock.suspended_s += 101
    renewals.turn(sent.append)
    assert sent == [long, short, short]
    clock.suspended_s += 300
    short.renewed(asked_at, 600)  # too late: `alive` has been False
    assert not short.alive and long.alive


def test_renewal_is_not_repeated_while_its_node_answers_others(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, renewals, sent = Clock(monkeypatch), leases.Renewals(), []
    slow, other = (leases.RemoteLease(600).granted(time.monotonic_ns()) for _ in range(2))
    renewals.add(slow)
    slow.silent_node = 0
    clock.suspended_s = 201
    renewals.answered(other, 0, leases.boot_ns(), 600)
    renewals.turn(sent.append)
    assert sent == []
    clock.suspended_s += 101
    renewals.answered(other, 1, leases.boot_ns(), 600)
    renewals.turn(sent.append)
    assert sent == [slow]


# -- contention and listings ------------------------------------------------------------------------------------------
def test_contended_increments_of_several_clients_all_succeed(node: EtcdNodes) -> None:
    key = fresh()

    def count_in_threads() -> list[int]:
        with zcluster.connect(node.address) as own, ThreadPoolExecutor(8) as pool:
            return list(pool.map(lambda _: own.kv.increment(key, timeout=60), range(50)))

    async def count_in_tasks() -> list[int]:
        with zcluster.connect(node.address) as own:
            return await asyncio.gather(*(own.aio.kv.increment(key, timeout=60) for _ in range(1000)))

    with ThreadPoolExecutor(3) as clients:
        others = [clients.submit(count_in_threads) for _ in range(3)]
        results = asyncio.run(count_in_tasks()) + [number for other in others for number in other.result()]
    assert sorted(results) == list(range(1, 1151))


def test_updates_that_share_a_write_fail_one_by_one(client: zcluster.Client) -> None:
    async def main() -> list[Any]:
        kv, key = client.aio.kv, fresh()
        updates = [kv.increment(key), kv.append(key, b"x"), kv.increment(key), kv.append(key, bytes(2 << 20))]
        return await asyncio.gather(*updates, kv.append(key, b"y"), return_exceptions=True)

    results = [type(result) if isinstance(result, Exception) else result for result in asyncio.run(main())]
    assert results == [1, b"1x", zcluster.InvalidInput, zcluster.TooLarge, b"1xy"]


@pytest.mark.parametrize("compacts", [False, True])
def test_listing_shows_one_moment(node: EtcdNodes, client: zcluster.Client, compacts: bool) -> None:
    prefix = fresh()
    keys = [f"{prefix}{number:03}" for number in range(calls.PAGE_KEYS + 20)]

    def put_all(value: bytes) -> None:
        change = client.kv.transaction()
        for key in keys:
            change.put(key, value)
        change.commit()

    def disturbed() -> calls.Calls[dict[str, bytes]]:
        listing = calls.list_keys(prefix, None, None, False)
        second_page = listing.send((yield next(listing)))
        put_all(b"new")
        if compacts:
            node.compact(client.kv.revision())
        request = second_page
        try:
            while True:
                try:
                    request = listing.send((yield request))
                except zcluster.Compacted as error:
                    request = listing.throw(error)
        except StopIteration as done:
            return done.value

    put_all(b"old")
    assert client.kv.backend._connection.run(disturbed(), 60) == dict.fromkeys(keys, b"new" if compacts else b"old")


# -- the choice of a node ---------------------------------------------------------------------------------------------
def test_async_write_avoids_a_node_that_hangs_behind_an_open_connection(node: EtcdNodes, relay: Relay) -> None:
    """Sent there, the write would end as Unknown."""
    key = fresh()

    async def main() -> None:
        await writer.aio.kv.get(key, timeout=60)
        nodes = writer.aio.kv.backend._connected()
        nodes.leave(nodes.current)
        nodes.current = 0  # as after a failure of each node in turn
        relay.passing.clear()
        await writer.aio.kv.put(key, b"1", timeout=30)

    with zcluster.connect(f"etcd://{relay.address},127.0.0.1:{node.ports[0]}") as writer:
        asyncio.run(main())
    with zcluster.connect(node.address) as reader:
        assert reader.kv.get(key) == b"1"
