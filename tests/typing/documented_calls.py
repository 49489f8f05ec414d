"""The calls of the manual, as a strictly typed program makes them. Type checkers read this file; nothing runs it.

Both checkers must reject exactly the lines that end in `# rejected`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import multiprocessing
import multiprocessing.context
import operator
from collections.abc import Iterator
from pathlib import Path
from typing import assert_type

import zcluster
import zcluster.futures
import zcluster.multiprocessing as mp
from zcluster.coordination import (
    AsyncElection,
    AsyncLock,
    AsyncReadWriteLock,
    AsyncSemaphore,
    Dict,
    Election,
    Lock,
    ReadWriteLock,
    Semaphore,
)
from zcluster.multiprocessing.pool import AsyncResult
from zcluster.multiprocessing.pool import Pool as PortedPool
from zcluster.multiprocessing.shared_memory import SharedMemory
from zcluster.multiprocessing.synchronize import Event
from zcluster.streams import Record
from zcluster.testing import ClusterUnderTest


def square(number: int) -> int:
    return number * number


def label(name: str, number: int, width: int = 0) -> str:
    return f"{name}{number:{width}}"


def clusters() -> None:
    zcluster.LocalCluster(1, 2, data_dir=Path("data"), restore="monday", worker_memory_bytes=1 << 30, quota_bytes=0)
    with zcluster.LocalCluster(nodes=5, engine="paxos", accept_quorum=2, durability="interval:10ms") as cluster:
        assert_type(cluster.connect(), zcluster.Client)
        cluster.kill("leader")
        cluster.start()
        cluster.pause("n1")
        cluster.resume("n1")
        cluster.partition(["n1"], ["n2", "n3"], seconds=1)
        cluster.isolate("n1", direction="both")
        cluster.slow("followers", ms=50)
        cluster.flaky("n1", loss=0.05, seconds=2)
        cluster.heal()
        cluster.scale(5)
        cluster.nodes["n2"].wipe()
        cluster.wait_leader().kill()
        cluster.transfer("n2")
        cluster.backup("monday")
        cluster.live().stop()
        print(cluster.verify()["equal"], cluster.status()["state"], len(cluster.nodes))
    zcluster.connect("dask://host:8786", kv="etcd://host").close()
    zcluster.LocalCluster(node=3)  # rejected
    zcluster.LocalCluster(queue_max="many")  # rejected
    zcluster.LocalCluster(engine="raf")  # rejected


def fixtures(cluster: ClusterUnderTest) -> None:
    with cluster.during(kill="leader", every="1s", lasts="200ms") as faults:
        assert_type(len(faults.done), int)
    cluster.assert_linearizable(stale_reads=True, timeout=60)
    cluster.save_history("history.jsonl")
    print(cluster.history())


def store(client: zcluster.Client) -> None:
    kv = client.kv
    assert_type(kv.put("k", b"v", ttl=60, timeout=1), int)
    assert_type(kv.get("k", consistency=zcluster.bounded(ms=200)), bytes | None)
    assert_type(kv.get("k", meta=True, consistency="lease").revision, int)
    assert_type(kv.get("k", meta=True, node="n3").revision, int)
    assert_type(kv.cas("k", None, b"v"), bool)
    assert_type(kv.delete("k"), bool)
    assert_type(kv.append("k", b"v"), bytes)
    assert_type(kv.increment("n", by=2), int)
    assert_type(kv.list("k"), dict[str, bytes])
    assert_type(kv.list("k", after="k1", limit=10), dict[str, bytes])
    assert_type(kv.count("k"), int)
    assert_type(kv.delete_prefix("k"), int)
    assert_type(kv.ttl("k"), float | None)
    assert_type(kv.renew("k", ttl=5), bool)
    assert_type(kv.increment("n", ttl=60), int)
    assert_type(kv.revision(), int)
    with client.lease(ttl=5) as lease:
        kv.put("k", b"v", lease=lease)
        lease.on_lost(lambda: print(lease.alive))
        assert_type(lease.revoke(), bool)
    with kv.pipeline() as pipeline:
        assert_type(pipeline.put("k", b"v", lease=pipeline.lease(ttl=5)).result(), int)
        assert_type(pipeline.list("k").result(), dict[str, bytes])
        assert_type(pipeline.count("k").result(), int)
        assert_type(pipeline.renew("k").result(), bool)
    order = kv.transaction()
    order.compare("k", None)
    order.compare_revision("k", 1)
    assert_type(order.increment("n", -1).result(), int)
    assert_type(order.otherwise.get("k").result(), bytes | None)
    assert_type(order.delete_prefix("k").result(), int)
    assert_type(order.list("k", limit=1).result(), dict[str, bytes])
    assert_type(order.commit().succeeded, bool)
    with kv.watch("jobs/", since=1, previous=True) as changes:
        assert_type(changes.next(timeout=1).previous, bytes | None)
        for key, value, revision in changes:
            assert_type((key, value, revision), tuple[str, bytes | None, int])
    kv.put("k", "text")  # rejected


async def async_store(client: zcluster.Client) -> None:
    kv = client.aio.kv
    assert_type(await asyncio.gather(*(kv.put(key, b"v") for key in "ab")), list[int])
    assert_type(await kv.get("k"), bytes | None)
    assert_type(await kv.get("k", node="n3"), bytes | None)
    assert_type(await kv.list("k", after="k1", limit=10), dict[str, bytes])
    assert_type(await kv.count("k") + await kv.delete_prefix("k") + await kv.increment("n", ttl=60), int)
    assert_type(await kv.ttl("k"), float | None)
    assert_type(await kv.renew("k"), bool)
    assert_type((await kv.watch("k", previous=True).next(timeout=1)).previous, bytes | None)
    assert_type((await kv.transaction().commit()).succeeded, bool)
    async with kv.watch("workers/") as changes, client.aio.lease(ttl=5) as lease:
        await kv.put("k", b"v", lease=lease)
        async for key, value, revision in changes:
            assert_type((key, value, revision), tuple[str, bytes | None, int])


def coordination(client: zcluster.Client) -> None:
    lock = Lock(client, "report", ttl=5)
    with lock as token:
        assert_type(token, int)
        lock.on_lost(lambda: print(lock.held))
        lock.transaction().commit()
        lock.transaction_for(token).commit()
    assert_type(lock.acquire(timeout=5), int)
    lock.release()
    assert_type(lock.acquire(blocking=False), int | None)
    shared = ReadWriteLock(client, "catalog", timeout=5)
    with shared.read, shared.write as token, Lock(client, "report", timeout=5):
        assert_type(token, int)
    with Semaphore(client, "downloads", 2):
        pass
    election = Election(client, "scheduler")
    election.campaign("127.0.0.1:8000")
    assert_type(election.leader(), str | None)
    assert_type(next(election.observe()), str | None)
    election.resign()
    prices: Dict[str, float] = Dict(client, "prices")
    prices.update(pear=0.9)
    assert_type(prices.pop("pear"), float)
    assert_type(prices.setdefault("apple", 5.0), float)
    assert_type(dict(prices.items()), dict[str, float])
    with client.register("web", "127.0.0.1:8000", name="first"):
        assert_type(next(client.services("web").watch()), dict[str, str])


async def async_coordination(client: zcluster.Client) -> None:
    async with AsyncLock(client.aio, "report") as token, AsyncSemaphore(client.aio, "downloads", 2):
        assert_type(token, int)
    assert_type(await asyncio.wait_for(AsyncLock(client.aio, "report").acquire(), 5), int)
    assert_type(await AsyncLock(client.aio, "report").acquire(blocking=False), int | None)
    async with AsyncReadWriteLock(client.aio, "catalog").write as token:
        assert_type(token, int)
    await AsyncElection(client.aio, "scheduler").campaign("me")


def tasks(client: zcluster.Client) -> None:
    future = client.submit(square, 3)
    assert_type(future, zcluster.TaskFuture[int])
    assert_type(future.cancel(running=True), bool)
    assert_type(client.submit(label, "a", 1, width=2, rerun=False).result(5), str)
    futures = [client.submit(square, number) for number in range(3)]
    assert_type(client.submit(square, future), zcluster.TaskFuture[int])
    assert_type(client.submit(label, "a", future).result(), str)
    assert_type(client.submit(len, futures).result(), int)
    assert_type(client.gather(futures), list[int])
    assert_type(zcluster.progress(futures)[0].result(), int)
    next(client.as_completed(futures)).cancel(running=True)
    client.wait(futures, 5)[1].pop().cancel(running=True)
    concurrent.futures.wait(futures)
    assert_type(client.map(lambda number: number + 1, range(5), chunksize=2, progress=True), Iterator[int])
    assert_type(client.map(label, "ab", [1, 2], timeout=5, buffersize=10), Iterator[str])
    assert_type(client.map(label, "ab", [1, 2], [3, 4]), Iterator[str])
    assert_type(client.scatter({"a": 1}), dict[str, int])
    client.options(timeout=10, retries=3, backoff=0.5, priority=1, name="pages", output="log").submit(square, 1)
    assert_type(zcluster.worker_number(), int | None)
    client.submit(square, "3")  # rejected
    client.map(square, ["3"])  # rejected
    client.map(label, "ab", "cd")  # rejected
    client.map(label, "ab", [1, 2], "cd")  # rejected
    client.map(square, [3], chunk_size=2)  # rejected
    client.options(retry=1)  # rejected


async def async_tasks(client: zcluster.Client) -> None:
    assert_type(await client.aio.options(retries=1).submit(square, 3, rerun=False), int)
    assert_type([length async for length in client.aio.map(len, ["a"])], list[int])
    assert_type(await client.aio.gather([client.aio.submit(square, 1)]), list[int])
    await client.aio.submit(square, "3")  # rejected
    client.aio.map(square, ["3"])  # rejected
    client.aio.options(retry=1)  # rejected


def ported_pools() -> None:
    with zcluster.Pool(2, context=multiprocessing.get_context("spawn"), cluster="default") as pool:
        assert_type(pool.map(square, range(5)), list[int])
        assert_type(pool.apply_async(square, (3,)).get(), int)
        assert_type(next(pool.imap_unordered(square, range(5), buffersize=2)), int)
        pool.map(square, ["3"])  # rejected


def ported_module() -> None:
    with mp.Pool(2, cluster="default") as pool, mp.get_context("spawn").Pool(2, import_script=False) as other:
        assert_type(pool.map(square, range(5)), list[int])
        assert_type(other.apply_async(square, (3,)), AsyncResult[int])
        assert_type(pool, PortedPool)
        pool.map(square, ["3"])  # rejected
    assert_type(mp.cpu_count(), int)
    assert_type(mp.get_context("spawn").Process(), multiprocessing.context.SpawnProcess)
    assert_type(mp.get_context().Process(), multiprocessing.context.Process)
    assert_type(mp.Event(), Event)
    assert_type(SharedMemory("name").size, int)
    mp.get_context("fork").Pool(2, clutser="default")  # rejected
    mp.Procses()  # rejected
    zcluster.Executor(2, import_script=True)


def ported_executor() -> concurrent.futures.ProcessPoolExecutor:
    with zcluster.futures.ProcessPoolExecutor(2, mp.get_context("spawn"), max_tasks_per_child=5) as pool:
        future = assert_type(pool.submit(square, 3), concurrent.futures.Future[int])
        assert_type(next(zcluster.futures.as_completed([future])).result(), int)
        assert_type(next(pool.map(square, range(5), chunksize=2)), int)
        pool.submit(square, "3")  # rejected
    zcluster.futures.ProcessPoolExecuter()  # rejected
    return pool


async def executors(client: zcluster.Client) -> None:
    zcluster.Executor(client).shutdown(wait=False, cancel_futures=True)
    zcluster.Executor("default", mp_context=multiprocessing.get_context("fork"))
    with zcluster.Executor(2, initializer=square, initargs=(1,), max_tasks_per_child=5) as pool:
        assert_type(sum(pool.map(lambda number: number + 1, range(5), chunksize=2, progress=True)), int)
        pool.options(timeout=5).submit(square, 3).cancel(running=True)
        assert_type(await asyncio.get_running_loop().run_in_executor(pool, square, 3), int)
        pool.submit(square, "3")  # rejected
        pool.map(square, ["3"])  # rejected
        pool.options(retry=1)  # rejected


async def groups(client: zcluster.Client) -> None:
    with client.stream("orders").group("billing", partitions=4, dead_letters="dead") as group:
        for batch in group:
            assert_type(batch[0], Record)
            with batch.transaction() as step:
                step.increment("billed", len(batch))
        group.seek("middle")  # rejected
    async with client.aio.stream("orders").group("billing") as member:
        async for records in member:
            await records.commit(through=records[-1])
        assert_type(await member.lag(), int)


class Tickets:
    def take(self, name: str) -> int:
        return len(name)

    @zcluster.objects.reads
    def names(self) -> list[str]:
        return []


def replicated_objects(client: zcluster.Client) -> None:
    tickets = zcluster.objects.Replicated(client, "tickets", Tickets)
    assert_type(tickets.take("ada"), int)
    assert_type(tickets.names(), list[str])
    tickets.take(1)  # rejected


class Model:
    def __init__(self, weight: float) -> None:
        self.weight = weight


async def actors(client: zcluster.Client) -> None:
    model = client.options(restarts=1).actor(Model, 2.0)
    assert_type(model, zcluster.ActorHandle[Model])
    assert_type(await client.aio.actor(Model, weight=2.0), zcluster.ActorHandle[Model])
    client.gather([model.predict(1), client.actors.get("model").predict(await model.predict(2))])
    assert_type([actor.name for actor in await client.aio.actors.list()], list[str])
    client.actor(Model, "heavy")  # rejected
    client.actors.end(1)  # rejected


def map_reduce(client: zcluster.Client) -> None:
    def words(line: str) -> Iterator[tuple[str, int]]:
        yield line, 1

    def shown(word: str, counts: list[int]) -> str:
        return str(sum(counts))

    lines = zcluster.lines("*.txt")
    assert_type(dict(client.map_reduce(words, shown, lines)), dict[str, str])
    assert_type(dict(client.map_reduce(words, lines, fold=operator.add)), dict[str, int])
    assert_type(dict(client.map_reduce(words, shown, lines, fold=operator.add)), dict[str, str])
    client.map_reduce(words, lines)  # rejected
