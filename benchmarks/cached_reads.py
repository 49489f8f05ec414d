"""Gets with consistency="cached", beside Redis through redis-py with hiredis.

Both systems sync every write, hold values of 256 B, and are called through a blocking client. Redis is one server on a
Unix socket. Its client keeps no copies: redis-py's own cache learns of a change only later, and so can return a stale
value.

`repeated` reads 100 unchanged keys in turn. A hit takes little longer than reading the clock, so each reading covers
all 100 gets.

`skewed` has the shape of YCSB's workload B: 95 % gets and 5 % puts, both on 10,000 keys whose popularity follows Zipf's
law with the exponent 0.99. Each of 4 processes has its own sequence of calls, which is the same for both systems. The
figure is that of long-running programs: each process first reads every key once, and then warms up with the same mix.
"""

from __future__ import annotations

import itertools
import multiprocessing
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Barrier
from typing import NamedTuple

import zcluster
from benchmarks import loads
from benchmarks.peers import redis
from benchmarks.scorecard import ONE_NODE, OWN, REDIS, Experiment, Figures, beside, measure_one

VALUE = bytes(range(256))
KEYS = [f"key/{number}" for number in range(10_000)]
"""From the most popular key to the least popular one."""
REPEATED_KEYS = KEYS[:100]
ZIPF_EXPONENT = 0.99
PUT_SHARE = 0.05
PROCESSES = 4
PLANNED_CALLS = 200_000
"""For each process. A process that reaches the end of its sequence starts it again."""
START_WAIT_S = 30

REPEATED_GET = "time of a repeated get, µs"
SKEWED_CALLS = "calls per second by 4 processes, 95% gets and 5% puts on skewed keys"


class Calls(NamedTuple):
    get: Callable[[str], bytes | None]
    put: Callable[[str, bytes], object]


class PlannedCall(NamedTuple):
    key: str
    is_put: bool


@contextmanager
def filled_system(system: str, keys: list[str]) -> Iterator[Path]:
    """Start a system that holds `keys`, and provide its address: a socket, or a cluster's directory."""
    if system == REDIS:
        with redis.RedisServer() as server:
            server.client().mset(dict.fromkeys(keys, VALUE))
            yield server.socket
    else:
        with loads.own_cluster(system) as (cluster, client):
            loads.fill(client, keys, VALUE)
            yield cluster.directory


@contextmanager
def connected(system: str, address: Path) -> Iterator[Calls]:
    if system == REDIS:
        with redis.connect(address) as peer:
            yield Calls(peer.get, peer.set)
    else:
        with zcluster.connect(address) as client:
            kv = client.kv
            yield Calls(lambda key: kv.get(key, consistency="cached"), kv.put)


def repeated(system: str, scale: float) -> Figures:
    with filled_system(system, REPEATED_KEYS) as address, connected(system, address) as calls:

        def read_all() -> None:
            for key in REPEATED_KEYS:
                if calls.get(key) != VALUE:
                    raise RuntimeError(f"a get of {key} returned a wrong value")

        loads.rate(read_all, 0.3 * scale)  # a warm-up
        passes_s = [loads.seconds_of(read_all)]
        end = time.monotonic() + scale
        while time.monotonic() < end:
            passes_s.append(loads.seconds_of(read_all))
    return {REPEATED_GET: statistics.median(passes_s) / len(REPEATED_KEYS) * 1e6}


def plan(seed: int, count: int) -> list[PlannedCall]:
    """Return one process's sequence of calls, which depends only on the arguments."""
    generator = random.Random(seed)
    weights = [1 / rank**ZIPF_EXPONENT for rank in range(1, len(KEYS) + 1)]
    return [PlannedCall(key, generator.random() < PUT_SHARE) for key in generator.choices(KEYS, weights, k=count)]


def run_plan(system: str, address: Path, seed: int, start: Barrier, scale: float) -> float:
    """Wait for the other processes, warm up, and return this process's calls per second."""
    planned = itertools.cycle(plan(seed, int(PLANNED_CALLS * scale)))
    with connected(system, address) as calls:

        def call_next() -> None:
            key, is_put = next(planned)
            if is_put:
                calls.put(key, VALUE)
            elif calls.get(key) != VALUE:
                raise RuntimeError(f"a get of {key} returned a wrong value")

        for key in KEYS[: int(len(KEYS) * scale)]:
            calls.get(key)
        start.wait(START_WAIT_S)
        loads.rate(call_next, scale)  # a warm-up
        return loads.rate(call_next, 2.5 * scale)


def skewed(system: str, scale: float) -> Figures:
    spawn = multiprocessing.get_context("spawn")
    with (
        filled_system(system, KEYS) as address,
        spawn.Manager() as manager,
        ProcessPoolExecutor(PROCESSES, spawn) as pool,
    ):
        start = manager.Barrier(PROCESSES)
        callers = [pool.submit(run_plan, system, address, seed, start, scale) for seed in range(PROCESSES)]
        return {SKEWED_CALLS: sum(caller.result() for caller in callers)}


EXPERIMENTS = {
    "repeated": Experiment(
        repeated,
        (OWN, REDIS, ONE_NODE),
        targets=[beside(REPEATED_GET, REDIS, 0.05, main=True)],
    ),
    "skewed": Experiment(
        skewed,
        (ONE_NODE, REDIS, OWN),
        targets=[beside(SKEWED_CALLS, REDIS, 2, ONE_NODE, main=True)],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
