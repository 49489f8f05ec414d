"""The async store client works with one or several event loops, and with cancelled callers."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from typing import Any

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from zcluster.base import wire
from zcluster.client import loop_connection, socket_set
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.blocking import bounded
from zcluster.config import save_spec
from zcluster.errors import Closed, InvalidInput, NoQuorum, Timeout, TooLarge, Unknown, WrongType


def test_every_call_does_what_it_promises(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        assert await kv.get("k") is None
        assert await kv.put("k", b"v") == 1
        for consistency in ("linearizable", "lease", "eventual", bounded(ms=20)):
            assert await kv.get("k", consistency=consistency) == b"v"
        assert await kv.cas("k", b"x", b"y") is False
        assert await kv.cas("k", b"v", b"w") is True
        assert await kv.append("k", b"+") == b"w+"
        assert await kv.delete("k") is True
        assert await kv.delete("k") is False
        assert await kv.revision() == await kv.put("k", b"again") - 1
        async with kv.pipeline() as pipeline:
            pipeline.put("a", b"1")
            value = pipeline.get("a")
        assert value.result() == b"1"
        pipeline = kv.pipeline()
        pipeline.get("a")
        assert await pipeline.execute() == [b"1"]
        assert await kv.list("a") == {"a": b"1"}

    asyncio.run(main())
    kv.close()


def test_a_cluster_made_anew_serves_old_clients() -> None:
    async def main() -> None:
        with FakeCluster(3) as first:
            save_spec(first.spec)
            kv = AsyncKV(first.spec)
            await kv.put("k", b"1")
            first.lead(2)
            first.lead(1)
            await kv.put("k", b"1")
        with FakeCluster(3, in_place_of=first) as second:
            save_spec(second.spec)
            second.lead(3)
            assert await kv.get("k") is None
            assert await kv.put("k", b"2") == 1
            kv.close()

    asyncio.run(main())


def test_refusals(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)
    wrong: Any = 5

    async def main() -> None:
        with pytest.raises(WrongType):
            await kv.put(wrong, b"")
        with pytest.raises(TooLarge):
            await kv.put("k", b"x" * (1 << 20 | 1))
        with pytest.raises(InvalidInput):
            await kv.get("k", consistency="strong")
        await kv.put("k", b"x" * (1 << 20))
        with pytest.raises(TooLarge):
            await kv.append("k", b"y")

    asyncio.run(main())


@pytest.mark.usefixtures("patient")
def test_callers_of_one_turn_share_frames(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        await kv.put("first", b"")
        assert await asyncio.gather(*(kv.put(f"k{i}", b"v") for i in range(256))) == list(range(2, 258))
        values = await asyncio.gather(*(kv.get(f"k{i}") for i in range(256)))
        assert values == [b"v"] * 256

    asyncio.run(main())
    assert cluster.frame_sizes == [1, 1, 128, 128], "the first half does not wait for the second"
    assert cluster.counts[wire.READ] == 2


@pytest.mark.shows(mistake="the descriptor is edge-triggered")
@pytest.mark.usefixtures("patient")
def test_lone_call_is_sent_before_the_turn_ends_and_later_ones_share_a_frame(cluster: FakeCluster) -> None:
    async def main() -> None:
        kv = AsyncKV(cluster.spec)
        await kv.put("first", b"")
        while asyncio.get_running_loop()._ready:
            await asyncio.sleep(0)
        cluster.frame_sizes.clear()
        calls = [kv.backend.write((wire.OP_PUT, "k", b""), 20, 20)]
        cluster.wait_for(lambda: bool(cluster.frame_sizes))  # blocks the loop
        calls += [kv.backend.write((wire.OP_PUT, "k", b""), 20, 20) for _ in range(3)]
        assert await asyncio.gather(*calls) == [2, 3, 4, 5]
        assert cluster.frame_sizes == [1, 3]

    asyncio.run(main())


@pytest.mark.medium
def test_burst_of_answers_is_read_to_its_end(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The descriptor of a ZeroMQ socket is edge-triggered, and a turn of the loop takes only so much."""
    monkeypatch.setattr(socket_set, "MESSAGES_PER_TURN", 4)
    kv = AsyncKV(cluster.spec, frames_in_flight=300)

    async def main() -> None:
        await kv.put("first", b"")
        cluster.lock.acquire()  # its thread answers nothing meanwhile
        try:
            writes = []
            for i in range(200):
                writes.append(asyncio.ensure_future(kv.append("k", b"%d." % i)))
                await asyncio.sleep(0)
                await asyncio.sleep(0)  # a frame for each
        finally:
            cluster.lock.release()
        await asyncio.gather(*writes)

    asyncio.run(main())
    assert len(cluster.frame_sizes) > 150


@pytest.mark.medium
def test_several_loops_in_turn_and_at_once(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main(name: str) -> None:
        for i in range(20):
            await kv.append("all", f"{name}.{i};".encode())

    for name in "ab":
        asyncio.run(main(name))
    threads = [threading.Thread(target=lambda n=name: asyncio.run(main(n))) for name in "cdef"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (value,) = wire.decode(cluster.machine.query([[wire.OP_GET, "all"]]))
    assert len(set(value.split(b";"))) == 121


def test_a_loop_that_ends_closes_its_sockets(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> loop_connection.LoopConnection:
        await kv.put("k", b"")
        return kv.backend._connected()

    connection = asyncio.run(main())
    assert connection.closed
    assert connection.sockets.get(1) is None


@pytest.mark.medium
def test_abandoned_loop_leaks_nothing(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(kv.put("k", b""))
    assert kv.backend._latest is not None
    connection = weakref.ref(kv.backend._latest)
    loop.close()
    asyncio.run(kv.put("k", b""))  # another loop sweeps up
    del loop
    gc.collect()
    assert connection() is None


@pytest.mark.medium
def test_a_dropped_client_closes_its_sockets(cluster: FakeCluster) -> None:
    async def main() -> loop_connection.LoopConnection:
        kv = AsyncKV(cluster.spec)
        await kv.put("k", b"")
        connection = kv.backend._connected()
        del kv
        gc.collect()
        return connection

    assert asyncio.run(main()).closed
    loop = asyncio.new_event_loop()
    kv = AsyncKV(cluster.spec)
    loop.run_until_complete(kv.put("k", b""))
    loop.close()
    del kv, loop
    gc.collect()


def test_close_from_another_thread(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        await kv.put("k", b"")
        cluster.filter = lambda kind, replica: False
        write, read = asyncio.ensure_future(kv.put("k", b"2")), asyncio.ensure_future(kv.get("k"))
        await asyncio.to_thread(cluster.wait_for, lambda: cluster.counts[wire.READ] >= 1)
        await asyncio.to_thread(kv.close)
        with pytest.raises(Unknown):
            await write
        with pytest.raises(Closed):
            await read
        with pytest.raises(Closed):
            await kv.get("k")

    asyncio.run(main())


def test_a_cancelled_caller_leaves_the_operation(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        await kv.put("k", b"")
        task = asyncio.ensure_future(kv.append("k", b"+"))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await kv.append("other", b"x") == b"x"
        assert await kv.get("k") == b"+"

    asyncio.run(main())


@pytest.mark.usefixtures("patient")
def test_time_is_kept_and_the_outcome_told(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        await kv.put("k", b"1")
        cluster.filter = lambda kind, replica: False
        writes = cluster.counts[wire.WRITE]
        outcomes = await asyncio.gather(
            kv.put("k", b"2", timeout=0.1), kv.get("k", timeout=0.05), return_exceptions=True
        )
        assert [type(outcome) for outcome in outcomes] == [Unknown, Timeout]
        cluster.wait_for(lambda: cluster.counts[wire.WRITE] > writes)
        cluster.filter = lambda kind, replica: True
        assert await kv.put("k", b"3") == 2

    asyncio.run(main())


def test_write_without_a_cluster_is_not_applied() -> None:
    with FakeCluster() as cluster:
        spec = cluster.spec

    async def main() -> None:
        with pytest.raises(NoQuorum):
            await AsyncKV(spec).put("k", b"", timeout=0.05)

    asyncio.run(main())


def test_calls_follow_the_leader(three: FakeCluster) -> None:
    kv = AsyncKV(three.spec)

    async def main() -> None:
        await kv.put("k", b"1")
        for leader in (2, 3, 1, 3):
            three.lead(leader)
            await kv.append("k", b"+")
        three.filter = lambda kind, replica: replica != 3
        writes = three.counts[wire.WRITE]
        task = asyncio.ensure_future(kv.append("k", b"!"))
        await asyncio.to_thread(three.wait_for, lambda: three.counts[wire.WRITE] > writes)
        three.lead(2)
        assert await task == b"1++++!"

    asyncio.run(main())


def test_an_idle_loop_has_no_timer(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)

    async def main() -> None:
        await asyncio.gather(*(kv.put(f"k{i}", b"") for i in range(10)))
        connection = kv.backend._connected()
        assert connection.session.next_deadline() >= loop_connection.NEVER
        if connection._timer is not None:
            connection._on_timer()
        assert connection._timer is None

    asyncio.run(main())
