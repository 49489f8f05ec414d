"""Streams beside Redis Streams and NATS JetStream, replicated objects, and the memory of a replica.

python benchmarks/streams.py [--only small delay] [--systems zcluster] [--baseline CHECKOUT] [--quick] [--json FILE]

The peers need `pip install redis hiredis nats-py`, and Debian's packages redis-server and nats-server.
"""

from __future__ import annotations

import asyncio
import importlib.util
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import aclosing
from functools import partial
from pathlib import Path

import scorecard
from common import facts, median, say_header, write
from peers import nats, redis
from scorecard import Experiment, Figures, Target, rate
from store_load import GETS, LARGE_PUTS, MEMORY, MEMORY_BOUND, PUTS, peak_memory_mb
from stream_systems import BATCH, STREAM, connected, started

import zcluster
import zcluster.objects

SMALL, LARGE = os.urandom(256), os.urandom(64 << 10)
LARGE_BATCH = 16
CALLERS = 4
ENTRIES = 50_000
SPAWN = multiprocessing.get_context("spawn")
FAIRNESS = (
    "zcluster: 3 nodes. Redis: one unreplicated server. JetStream: 3 replicas, and the client talks to their leader",
    "every write is synced, except by a NATS older than 2.10, which cannot; a fresh system for every measurement",
    f"one asyncio client appends {BATCH} small or {LARGE_BATCH} large records at a time, and waits for each batch",
    f"a group's only member reads {BATCH} records at a time, and waits for the acknowledgement of each batch",
    "delay: the median, with 20 ms between records; the reader is another process",
    f"objects: {CALLERS} processes, each with a copy of the object; the same processes then call kv.put",
)

SINGLY = "records of 256 B appended one by one, per second"
BATCHED = "records of 256 B appended in batches, per second"
CONSUMED = "records of 256 B consumed by a group, per second"
LARGE_RECORDS = "records of 64 KiB appended, MB per second"
DELAY = "from the start of an append until a reader has the record, ms"
STORED_MEMORY = "peak memory of a replica that stores 2 GiB of records, MB"
START_FULL = "from start to the first append, with 2 GiB of records, s"
START_EMPTY = "from start to the first append, without records, s"
OBJECT_CALLS = f"calls of a replicated object with {ENTRIES:,} entries, {CALLERS} callers, per second"
OBJECT_PUTS = f"`kv.put` by the same {CALLERS} callers, per second"


def beside(title: str, peer: str, bound: float, at_most: bool = False) -> Target:
    return Target(f"{title}, to {peer}", (title, "zcluster"), (title, peer), bound, at_most)


TARGETS = (
    beside(BATCHED, "Redis", 1.5),
    beside(CONSUMED, "Redis", 1),
    beside(LARGE_RECORDS, "Redis", 1),
    beside(LARGE_RECORDS, "JetStream", 1.3),
    beside(DELAY, "JetStream", 1.25, at_most=True),
    Target(STORED_MEMORY, (STORED_MEMORY, "zcluster"), None, 150, at_most=True),
    Target("start with 2 GiB, to an empty start", (START_FULL, "zcluster"), (START_EMPTY, "zcluster"), 1.5, True),
    Target("calls of an object, to puts", (OBJECT_CALLS, "zcluster"), (OBJECT_PUTS, "zcluster"), 0.8),
    Target("memory under 64 KiB puts, to its bound", (MEMORY, "zcluster"), (MEMORY_BOUND, "zcluster"), 1, True),
    *(beside(title, "baseline", 1) for title in (LARGE_PUTS, *PUTS.values(), *GETS.values())),
)


# -- beside the peers -------------------------------------------------------------------------------------------------
async def repeat(call: Callable[[], Awaitable[object]], seconds: float) -> tuple[int, float]:
    """Return the number of calls, and the calls per second."""
    count, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        await call()
        count += 1
    return count, count / elapsed


async def small_records(name: str, address: str, seconds: float) -> Figures:
    async with connected(name, address) as system:
        await system.append([SMALL])
        _, singly_per_s = await repeat(partial(system.append, [SMALL]), seconds / 2)
        batches, batches_per_s = await repeat(partial(system.append, [SMALL] * BATCH), seconds)
        async with aclosing(system.consume()) as sizes:
            await anext(sizes)  # joining the group is not measured
            consumed, began = 0, time.perf_counter()
            while consumed < (batches - 1) * BATCH and time.perf_counter() - began < seconds:
                consumed += await anext(sizes)
            consumed_per_s = consumed / (time.perf_counter() - began)
    return {SINGLY: singly_per_s, BATCHED: batches_per_s * BATCH, CONSUMED: consumed_per_s}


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


def on_fresh_system(measure: Callable[[str, str, float], Awaitable[Figures]], seconds: float, name: str) -> Figures:
    with started(name) as address:
        return asyncio.run(measure(name, address, seconds))


# -- zcluster alone ---------------------------------------------------------------------------------------------------
def start_seconds(directory: Path) -> float:
    times = []
    for _ in range(3):
        began = time.perf_counter()
        with zcluster.LocalCluster(workers=0, data_dir=directory) as cluster, cluster.connect() as client:
            client.stream(STREAM).append(SMALL, timeout=60)
            times.append(time.perf_counter() - began)
    return median(times)


def stored(size_bytes: int, _: str) -> Figures:
    with tempfile.TemporaryDirectory(prefix="zcb-") as scratch:
        directory = Path(scratch, "cluster")
        zcluster.LocalCluster(workers=0, data_dir=directory).close()
        empty_s = start_seconds(directory)
        with zcluster.LocalCluster(workers=0, data_dir=directory) as cluster, cluster.connect() as client:
            for _ in range(size_bytes // (LARGE_BATCH * len(LARGE))):
                client.stream(STREAM).append_all([LARGE] * LARGE_BATCH, timeout=60)
            assert sum(len(record.value) for record in client.stream(STREAM).read()) >= size_bytes
            memory_mb = peak_memory_mb(cluster)
        return {STORED_MEMORY: memory_mb, START_FULL: start_seconds(directory), START_EMPTY: empty_s}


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


def objects(seconds: float, _: str) -> Figures:
    with zcluster.LocalCluster(workers=0) as cluster, ProcessPoolExecutor(CALLERS, SPAWN) as pool:
        with cluster.connect() as client:
            zcluster.objects.Replicated(client, "seats", Seats).fill(ENTRIES)
        start_at = time.monotonic() + 2.5
        callers = [pool.submit(call_object, cluster.directory, start_at, seconds) for _ in range(CALLERS)]
        calls, puts = zip(*(caller.result() for caller in callers), strict=True)
    return {OBJECT_CALLS: sum(calls), OBJECT_PUTS: sum(puts)}


def store(load: str, seconds: float, baseline: Path | None, name: str) -> Figures:
    """Run a load of `store_load.py` with this zcluster, or with that of another checkout."""
    checkout = baseline if name == "baseline" else Path(zcluster.__file__).parents[1]
    command = [sys.executable, Path(__file__).with_name("store_load.py"), load, str(seconds)]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(checkout)}, cwd="/"))


def main() -> None:
    compared = ("zcluster", "Redis", "JetStream")
    names = ("small", "large", "delay", "stored", "objects", "memory", "store")
    parser = scorecard.parser_for("Streams, replicated objects and memory.", names, compared)
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="compare puts and gets to another zcluster")
    arguments = parser.parse_args()
    rounds, seconds, stored_mib = (1, 0.5, 32) if arguments.quick else (arguments.rounds, arguments.seconds, 2048)
    baseline = arguments.baseline and arguments.baseline.resolve()
    if baseline and not (baseline / "zcluster").is_dir():
        parser.error(f"{baseline} is not a checkout of zcluster")
    if "Redis" in arguments.systems and not all(map(importlib.util.find_spec, ("redis", "hiredis"))):
        parser.error("Redis needs its client: pip install redis hiredis")
    experiments = {
        "small": Experiment(partial(on_fresh_system, small_records, seconds), compared),
        "large": Experiment(partial(on_fresh_system, large_records, seconds), compared),
        "delay": Experiment(partial(on_fresh_system, delay, seconds / 2), compared),
        "stored": Experiment(partial(stored, stored_mib << 20), ["zcluster"], once=True),
        "objects": Experiment(partial(objects, seconds), ["zcluster"]),
        "memory": Experiment(partial(store, "large", 5 * seconds, baseline), ["zcluster", "baseline"], once=True),
        "store": Experiment(partial(store, "small", seconds / 2, baseline), ["zcluster", "baseline"]),
    }
    peers = [peer.version() for name, peer in (("Redis", redis), ("JetStream", nats)) if name in arguments.systems]
    known = facts(peers=", ".join(peers), rounds=rounds, seconds=seconds, stored_mib=stored_mib)
    say_header("Streams and replicated objects", known, FAIRNESS)
    systems = [*arguments.systems, *(["baseline"] if baseline else [])]
    measured = scorecard.run(experiments, arguments.only, systems, rounds)
    scorecard.say_results(measured, TARGETS)
    write(arguments.json, "streams", known, measured)


if __name__ == "__main__":
    main()
