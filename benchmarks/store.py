"""Durable puts and linearizable gets, beside etcd and Redis.

All systems sync every write, and get values of 256 B for 10,000 random keys. Redis is one server on a Unix socket.

In `web`, `few` and `processes`, every process has one blocking Python client: zcluster's, redis-py with hiredis, or
etcd-sdk-python. That one speaks gRPC, not etcd's slower JSON, and is connected to the leader, which saves etcd a hop.

In the other experiments, etcd's load comes from a compiled generator with eight connections to the leader, its fastest
setup here. Many callers of Redis are its own redis-benchmark, and one caller is redis-py. zcluster's one caller is its
blocking client, and many callers are coroutines in one process.

The gets follow the puts. zcluster's store is filled first. etcd has only the keys that its puts have written.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from benchmarks import loads
from benchmarks.callers import etcd_calls, own_calls, redis_calls
from benchmarks.loads import FIVE_NODES, SEVEN_NODES, own_cluster
from benchmarks.peers import etcd, redis
from benchmarks.scorecard import (
    ETCD,
    ONE_NODE,
    OWN,
    PAXOS,
    REDIS,
    Experiment,
    Figures,
    beside,
    measure_one,
)
from zcluster.bench.loops import Result
from zcluster.bench.processes import CLIENT_MODULES, Caller
from zcluster.bench.workload import KvWork

WORK = KvWork(value_size=256, key_space=10_000)
CALLERS = (1, 64, 256, 1_000)
PROCESSES = (1, 4, 16, 64)
LOAD_S = 0.5
LONG_QUEUE = 1_000
"""From so many callers on, a load lasts twice as long, because one of etcd's puts then takes a good part of LOAD_S."""
REDIS_PUTS_PER_S = 40_000
"""Its generator takes a number of operations, not a time."""
LARGE_BYTES, LARGE_KEYS = 64 << 10, 3_815  # 250 MB


def _titles(form: str) -> dict[int, str]:
    return {callers: form.format("one caller" if callers == 1 else f"{callers:,} callers") for callers in CALLERS}


PUTS, GETS = _titles("puts per second, {}"), _titles("gets per second, {}")
PUT_TIME, GET_TIME = _titles("time of a put, {}, µs"), _titles("time of a get, {}, µs")
PUT_P99, GET_P99 = _titles("p99 of puts, {}, µs"), _titles("p99 of gets, {}, µs")
_PROCESS_COUNTS = {count: "1 process" if count == 1 else f"{count} processes" for count in PROCESSES}
PROCESS_PUTS = {count: f"puts per second, {text}" for count, text in _PROCESS_COUNTS.items()}
PROCESS_PUT_TIME = {count: f"time of a put, {text}, µs" for count, text in _PROCESS_COUNTS.items()}
PROCESS_PUT_P99 = {count: f"p99 of puts, {text}, µs" for count, text in _PROCESS_COUNTS.items()}
PROCESS_GETS = "uncached gets per second, 1 process"
MANY_PROCESS_GETS = "uncached gets per second, 16 processes"
PROCESS_MIXED = "calls per second, 80 % uncached gets, 16 processes"
MEDIUM_PUTS = "puts of 4 KiB per second, 64 callers"
LARGE_PUTS = "puts of 64 KiB per second, 64 callers"
LARGE_MEMORY = "peak memory of a replica under those puts, with up to 250 MB of state, MB"


def keys() -> Iterator[str]:
    return itertools.cycle([key for key, _ in itertools.islice(WORK.plan(), WORK.key_space)])


def own_load(client: Any, is_get: bool, callers: int, seconds: float) -> Result:
    kv, following, value = client.kv if callers == 1 else client.aio.kv, keys().__next__, WORK.value()
    put, get = kv.put, kv.get
    call = (lambda: get(following())) if is_get else (lambda: put(following(), value))
    return loads.one_caller(call, seconds) if callers == 1 else loads.many_callers(call, callers, seconds)


class Step(NamedTuple):
    """One load among those that a system gets in a round."""

    callers: int
    is_get: bool = False

    def seconds(self, scale: float) -> float:
        return LOAD_S * scale * (2 if self.callers >= LONG_QUEUE else 1)

    def figures(self, per_s: float, p50_us: float, p99_us: float) -> Figures:
        rates, medians, tails = (GETS, GET_TIME, GET_P99) if self.is_get else (PUTS, PUT_TIME, PUT_P99)
        return {rates[self.callers]: per_s, medians[self.callers]: p50_us, tails[self.callers]: p99_us}


def own_figures(system: str, steps: Sequence[Step], scale: float) -> Iterator[Figures]:
    with own_cluster(system) as (_, client):
        loads.fill(client, set(itertools.islice(keys(), WORK.key_space)), WORK.value())
        for step in steps:
            result = own_load(client, step.is_get, step.callers, step.seconds(scale))
            yield step.figures(result.throughput_per_s, result.latency.p50, result.latency.p99)


def etcd_figures(steps: Sequence[Step], scale: float) -> Iterator[Figures]:
    flags = {"value_size": WORK.value_size, "key_space": WORK.key_space, "target_leader": "true"}
    with etcd.EtcdCluster() as cluster:
        for step in steps:
            times = {"duration": f"{step.seconds(scale)}s", "warmup": f"{step.seconds(scale) / 2}s"}
            found = cluster.run_load(callers=step.callers, read_ratio=int(step.is_get), **times, **flags)
            if found["errors"]:
                raise RuntimeError(f"{found['errors']} calls of etcd failed")
            yield step.figures(found["throughput_per_s"], found["latency_us"]["p50"], found["latency_us"]["p99"])


def redis_figures(steps: Sequence[Step], scale: float) -> Iterator[Figures]:
    """Measure only the puts."""
    following, value = keys().__next__, WORK.value()
    with redis.RedisServer() as server:
        put = server.client().set
        for step in steps:
            if step.is_get:
                continue
            if step.callers == 1:
                result = loads.one_caller(lambda: put(following(), value), step.seconds(scale))
                yield step.figures(result.throughput_per_s, result.latency.p50, result.latency.p99)
            else:
                count = int(REDIS_PUTS_PER_S * step.seconds(scale))
                yield step.figures(*server.run_puts(step.callers, count, WORK.value_size, WORK.key_space))


def one_process(steps: Sequence[Step], system: str, scale: float) -> Figures:
    if system == ETCD:
        found = etcd_figures(steps, scale)
    elif system == REDIS:
        found = redis_figures(steps, scale)
    else:
        found = own_figures(system, steps, scale)
    return {title: value for figures in found for title, value in figures.items()}


@contextmanager
def python_caller(system: str) -> Iterator[Callable[[float], Caller]]:
    """Start a system, and provide the caller of its Python client for a given share of gets."""
    if system == ETCD:
        with etcd.EtcdCluster() as members:
            yield lambda ratio: Caller(partial(etcd_calls, members.leader().client_url, ratio), ["pyetcd"])
    elif system == REDIS:
        with redis.RedisServer() as server:
            yield lambda ratio: Caller(partial(redis_calls, server.socket, ratio), ["redis"])
    else:
        with own_cluster(system) as (cluster, _):
            yield lambda ratio: Caller(partial(own_calls, cluster.directory, ratio), CLIENT_MODULES)


def process_puts(counts: Sequence[int], system: str, scale: float) -> Figures:
    figures: Figures = {}
    with python_caller(system) as caller:
        for count in counts:
            result = loads.many_processes(caller(0), count, (2 if count >= 16 else 1) * LOAD_S * scale)
            figures[PROCESS_PUTS[count]] = result.throughput_per_s
            figures[PROCESS_PUT_TIME[count]] = result.latency.p50
            figures[PROCESS_PUT_P99[count]] = result.latency.p99
    return figures


def processes(system: str, scale: float) -> Figures:
    """Measure the loads of processes that `web` and `few` leave out."""
    figures: Figures = {}
    with python_caller(system) as caller:
        figures[PROCESS_PUTS[64]] = loads.many_processes(caller(0), 64, 2 * scale).throughput_per_s
        figures[PROCESS_GETS] = loads.many_processes(caller(1), 1, scale).throughput_per_s
        figures[MANY_PROCESS_GETS] = loads.many_processes(caller(1), 16, scale).throughput_per_s
        figures[PROCESS_MIXED] = loads.many_processes(caller(0.8), 16, scale).throughput_per_s
    return figures


def large_values(system: str, scale: float) -> Figures:
    names = itertools.cycle([f"key/{number}" for number in range(LARGE_KEYS)])
    medium, large = os.urandom(4 << 10), os.urandom(LARGE_BYTES)
    with own_cluster(system) as (cluster, client):
        kv = client.aio.kv
        medium_puts = loads.many_callers(lambda: kv.put(next(names), medium, timeout=60), 64, 2 * scale)
        large_puts = loads.many_callers(lambda: kv.put(next(names), large, timeout=60), 64, 6 * scale)
        return {
            MEDIUM_PUTS: medium_puts.throughput_per_s,
            LARGE_PUTS: large_puts.throughput_per_s,
            LARGE_MEMORY: loads.memory_mb(loads.replica_pids(cluster)),
        }


SYSTEMS = (OWN, ETCD, ONE_NODE, REDIS)
EXPERIMENTS = {
    "callers": Experiment(
        partial(one_process, [Step(1), Step(64), Step(1_000), Step(1, is_get=True), Step(64, is_get=True)]),
        (*SYSTEMS, PAXOS),
        targets=[beside(PUT_TIME[1], ETCD, 0.75, main=True), beside(PUT_TIME[1], REDIS, 1.1, ONE_NODE, main=True)],
    ),
    "many": Experiment(
        partial(one_process, [Step(256), Step(256, is_get=True)]),
        (ONE_NODE, OWN, FIVE_NODES, SEVEN_NODES, ETCD, REDIS, PAXOS),
        targets=[
            beside(PUTS[256], ETCD, 8, main=True),
            beside(PUTS[256], REDIS, 1.1, main=True),
            beside(PUTS[256], REDIS, 2, ONE_NODE, main=True),
            beside(PUTS[256], OWN, 0.85, PAXOS),
            beside(PUTS[256], OWN, 0.8, FIVE_NODES),
            beside(PUTS[256], OWN, 0.72, SEVEN_NODES),
            beside(GETS[256], ETCD, 10),
        ],
    ),
    "few": Experiment(
        partial(process_puts, (1, 4)),
        SYSTEMS,
        targets=[
            beside(PROCESS_PUTS[4], ETCD, 1, main=True),
            beside(PROCESS_PUTS[1], REDIS, 0.75, ONE_NODE, main=True),
        ],
    ),
    "web": Experiment(
        partial(process_puts, (16,)),
        (ETCD, OWN, ONE_NODE, REDIS),
        targets=[
            beside(PROCESS_PUTS[16], ETCD, 1, main=True),
            beside(PROCESS_PUTS[16], REDIS, 1.1, ONE_NODE, main=True),
            beside(PROCESS_PUTS[16], REDIS, 0.48, main=True),
        ],
    ),
    "processes": Experiment(
        processes,
        SYSTEMS,
        targets=[
            beside(PROCESS_PUTS[64], ETCD, 1, main=True),
            beside(PROCESS_PUTS[64], REDIS, 1.7, ONE_NODE, main=True),
            beside(PROCESS_GETS, REDIS, 1.5, ONE_NODE, main=True),
            beside(PROCESS_PUTS[64], REDIS, 0.9, main=True),
        ],
    ),
    "values": Experiment(large_values, (OWN, ONE_NODE)),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
