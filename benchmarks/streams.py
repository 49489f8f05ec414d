"""Streams beside Redis Streams and NATS JetStream, and replicated objects.

Redis is one server. JetStream has three replicas, and its client talks to their leader. Every write is synced, except
by a NATS older than 2.10, which cannot. One caller uses the blocking clients of zcluster and Redis. Everything else
uses the asyncio clients, and waits for each batch: of appends, and of a group's only member for its acknowledgement.

Large records are bound by the disk. The nodes share it, and each writes a record twice: to its log and to a segment.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import aclosing
from functools import partial
from pathlib import Path
from statistics import median

import zcluster
import zcluster.objects
from benchmarks import loads
from benchmarks.loads import own_cluster, rate
from benchmarks.peers.redis import RedisServer
from benchmarks.scorecard import ONE_NODE, OWN, REDIS, Experiment, Figures, Target, beside, limits, measure_one
from benchmarks.stream_systems import BATCH, STREAM, connected, started
from zcluster.bench.loops import Load, drive

JETSTREAM = "JetStream"
SMALL, LARGE = os.urandom(256), os.urandom(64 << 10)
LARGE_BATCH = 16
STORED_MIB = 512
CALLERS = 4
ENTRIES = 50_000
SPAWN = multiprocessing.get_context("spawn")

SINGLY = "time of an append of 256 B, one caller, µs"
BATCHED = "records of 256 B appended in batches, per second"
CONSUMED = "records of 256 B consumed by a group, per second"
LARGE_RECORDS = "records of 64 KiB appended, MB per second"
DELAY = "from the start of an append until a reader has the record, ms"
STORED_MEMORY = f"peak memory of a replica that stores {STORED_MIB} MiB of records, MB"
STORED_START = "time to start with those records, as a multiple of an empty start"
OBJECT_CALLS = f"calls of a replicated object with {ENTRIES:,} entries, {CALLERS} processes, per second"
OBJECT_PUTS = f"puts by the same {CALLERS} processes, per second"


# -- beside the peers -------------------------------------------------------------------------------------------------
def one_caller(name: str, scale: float) -> Figures:
    seconds = 1.2 * scale
    if name == JETSTREAM:  # it has no blocking client
        return on_fresh_system(one_coroutine, seconds, name, 1)
    if name == REDIS:
        with RedisServer() as server:
            append = partial(server.client().xadd, STREAM, {"v": SMALL})
            return {SINGLY: loads.one_caller(append, seconds).latency.p50}
    with own_cluster(name) as (_, client):
        return {SINGLY: loads.one_caller(partial(client.stream(STREAM).append, SMALL), seconds).latency.p50}


async def one_coroutine(name: str, address: str, seconds: float) -> Figures:
    async with connected(name, address) as system:
        load = Load(callers=1, duration_s=seconds, warmup_s=seconds / 4)
        return {SINGLY: loads.checked(await drive("append", load, partial(system.append, [SMALL]), {})).latency.p50}


async def repeat(call: Callable[[], Awaitable[object]], seconds: float) -> tuple[int, float]:
    """Return the number of calls, and the calls per second."""
    count, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        await call()
        count += 1
    return count, count / elapsed


async def small_records(name: str, address: str, seconds: float) -> Figures:
    async with connected(name, address) as system:
        await repeat(partial(system.append, [SMALL]), seconds / 4)  # a warm-up
        batches, batches_per_s = await repeat(partial(system.append, [SMALL] * BATCH), seconds)
        async with aclosing(system.consume()) as sizes:
            await anext(sizes)  # joining the group is not measured
            consumed, began = 0, time.perf_counter()
            while not consumed or (consumed < (batches - 1) * BATCH and time.perf_counter() - began < seconds):
                consumed += await anext(sizes)
            consumed_per_s = consumed / (time.perf_counter() - began)
    return {BATCHED: batches_per_s * BATCH, CONSUMED: consumed_per_s}


async def large_records(name: str, address: str, seconds: float) -> Figures:
    async with connected(name, address) as system:
        await system.append([LARGE])
        _, batches_per_s = await repeat(partial(system.append, [LARGE] * LARGE_BATCH), seconds)
    return {LARGE_RECORDS: batches_per_s * LARGE_BATCH * len(LARGE) / 1e6}


def arrivals(name: str, address: str, count: int) -> list[int]:
    """Follow the stream, and return when each record arrived."""

    async def follow() -> list[int]:
        times = []
        async with connected(name, address) as system, aclosing(system.follow()) as records:
            while len(times) < count:
                await anext(records)
                times.append(time.monotonic_ns())
        return times

    return asyncio.run(follow())


async def delay(name: str, address: str, seconds: float) -> Figures:
    count, warm_up = round(seconds / 0.02), 25
    sent = []
    with ProcessPoolExecutor(1, SPAWN) as reader:
        reader.submit(int).result()
        arrived = reader.submit(arrivals, name, address, warm_up + count)
        async with connected(name, address) as system:
            for _ in range(warm_up + count):
                await asyncio.sleep(0.02)
                sent.append(time.monotonic_ns())
                await system.append([SMALL])
        delays = [end - start for start, end in zip(sent, arrived.result(), strict=True)]
    return {DELAY: median(delays[warm_up:]) / 1e6}


def on_fresh_system(
    measure: Callable[[str, str, float], Awaitable[Figures]], seconds: float, name: str, scale: float
) -> Figures:
    with started(name) as address:
        return asyncio.run(measure(name, address, seconds * scale))


# -- zcluster alone ---------------------------------------------------------------------------------------------------
def start_seconds(directory: Path) -> float:
    times = []
    for _ in range(3):
        began = time.perf_counter()
        with zcluster.LocalCluster(workers=0, data_dir=directory) as cluster, cluster.connect() as client:
            client.stream(STREAM).append(SMALL, timeout=60)
            times.append(time.perf_counter() - began)
    return median(times)


def stored(_: str, scale: float) -> Figures:
    size_bytes = int(STORED_MIB * scale) << 20
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch, "cluster")
        zcluster.LocalCluster(workers=0, data_dir=directory).close()
        empty_s = start_seconds(directory)
        with zcluster.LocalCluster(workers=0, data_dir=directory) as cluster, cluster.connect() as client:
            for _ in range(size_bytes // (LARGE_BATCH * len(LARGE))):
                client.stream(STREAM).append_all([LARGE] * LARGE_BATCH, timeout=60)
            assert sum(len(record.value) for record in client.stream(STREAM).read()) >= size_bytes
            memory_mb = loads.memory_mb(loads.replica_pids(cluster))
        return {STORED_MEMORY: memory_mb, STORED_START: start_seconds(directory) / empty_s}


class Seats:
    def __init__(self) -> None:
        self.holders: dict[str, str] = {}

    def fill(self, count: int) -> None:
        self.holders = {f"seat-{number}": "free" for number in range(count)}

    def take(self, seat: str, holder: str) -> None:
        self.holders[seat] = holder


def call_object(directory: Path, start_at: float, seconds: float) -> tuple[float, float]:
    """Return this process's calls and puts per second. All callers begin each at the same monotonic time."""
    seat = f"seat-{os.getpid() % ENTRIES}"
    with zcluster.connect(directory) as client:
        seats = zcluster.objects.Replicated(client, "seats", Seats)
        seats.take(seat, "ada")
        time.sleep(max(0, start_at - time.monotonic()))
        calls_per_s = rate(lambda: seats.take(seat, "ada"), seconds)
        return calls_per_s, rate(lambda: client.kv.put(seat, b"ada"), seconds)


def objects(name: str, scale: float) -> Figures:
    with own_cluster(name) as (cluster, client), ProcessPoolExecutor(CALLERS, SPAWN) as pool:
        zcluster.objects.Replicated(client, "seats", Seats).fill(ENTRIES)
        start_at = time.monotonic() + 2.5
        callers = [pool.submit(call_object, cluster.directory, start_at, 2 * scale) for _ in range(CALLERS)]
        calls, puts = zip(*(caller.result() for caller in callers), strict=True)
    return {OBJECT_CALLS: sum(calls), OBJECT_PUTS: sum(puts)}


SYSTEMS = (OWN, REDIS, ONE_NODE, JETSTREAM)
EXPERIMENTS = {
    "one": Experiment(one_caller, SYSTEMS, targets=[beside(SINGLY, REDIS, 1.1, ONE_NODE, main=True)]),
    "small": Experiment(
        partial(on_fresh_system, small_records, 0.6),
        SYSTEMS,
        targets=[beside(BATCHED, REDIS, 1.5, main=True), beside(CONSUMED, REDIS, 1)],
    ),
    "large": Experiment(
        partial(on_fresh_system, large_records, 2),
        SYSTEMS,
        targets=[beside(LARGE_RECORDS, REDIS, 1), beside(LARGE_RECORDS, JETSTREAM, 1.3)],
    ),
    "delay": Experiment(partial(on_fresh_system, delay, 1), SYSTEMS, targets=[beside(DELAY, JETSTREAM, 1.25)]),
    "stored": Experiment(
        stored,
        (OWN,),
        targets=limits({STORED_MEMORY: 150, STORED_START: 1.5}),
    ),
    "objects": Experiment(
        objects,
        (OWN, ONE_NODE),
        targets=[Target(OBJECT_CALLS, (OBJECT_CALLS, OWN), (OBJECT_PUTS, OWN), 0.8, main=True)],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
