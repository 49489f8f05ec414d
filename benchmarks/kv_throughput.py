"""Durable puts and linearizable gets: zcluster against etcd, three nodes each, in the same run and taking turns; beside
the puts of many callers one Redis server, which has no other nodes to ask.

python benchmarks/kv_throughput.py [--rounds 5] [--operations put get] [--callers 1 64 256 1000] [--quick] [--json FILE]
"""

from __future__ import annotations

from functools import partial
from itertools import islice, product
from typing import Any

from common import alternate, facts, median, options, say, say_header, say_table, verdict, write
from peers import etcd, redis

import zcluster
from zcluster.bench import run_kv, to_json
from zcluster.bench.loops import Load, run_blocking
from zcluster.bench.workload import KvWork

VALUE_SIZE = 256
KEY_SPACE = 10_000
TARGET_RATIOS = {"put": 6.0, "get": 10.0}
TARGET_REDIS_RATIO = 1.2
TARGET_CALLERS = 256
TARGET_P50_RATIO = 0.95
REDIS_PUTS_PER_S = 30_000
"""Its generator wants a number of operations, not a time."""
FAIRNESS = (
    "both: 3 nodes on loopback, every write synced to disk before it is acknowledged, data on the same file system,",
    f"  {VALUE_SIZE} B values, {KEY_SPACE:,} random keys, closed loop, a fresh cluster every round, warm-up excluded",
    "zcluster: defaults (raft, fsync, ipc, 3 workers idle beside); the callers are asyncio tasks in one Python process",
    f"etcd: defaults; compiled load generator on its own Go client, {etcd.CONNECTIONS} connections to the leader"
    " (its fastest set-up here)",
    "Redis: one server, not replicated, appendfsync always, its own redis-benchmark over a Unix socket",
)


def measure_zcluster(operation: str, callers: int, seconds: float) -> dict[str, Any]:
    load = Load(callers=callers, duration_s=seconds, warmup_s=1.0)
    work = KvWork(value_size=VALUE_SIZE, key_space=KEY_SPACE, read_ratio=float(operation == "get"))
    with zcluster.LocalCluster(nodes=3, workers=1, durability="fsync") as cluster, cluster.connect() as client:
        fill(client, work)
        return to_json(run_kv(client, load, work))


def fill(client: zcluster.Client, work: KvWork) -> None:
    """Every key has a value, so that no get is spared one."""
    value = work.value()
    with client.kv.pipeline() as pipeline:
        for key in {key for key, _ in islice(work.plan(), KEY_SPACE)}:
            pipeline.put(key, value)


def measure_blocking(operation: str, seconds: float) -> dict[str, Any]:
    """One caller that is a plain thread: `client.kv.put`, no event loop."""
    work = KvWork(value_size=VALUE_SIZE, key_space=KEY_SPACE)
    following, value = work.plan().__next__, work.value()
    with zcluster.LocalCluster(nodes=3, workers=1, durability="fsync") as cluster, cluster.connect() as client:
        fill(client, work)
        put, get = client.kv.put, client.kv.get
        load = Load(callers=1, duration_s=seconds, warmup_s=1.0)
        call = (lambda: get(following()[0])) if operation == "get" else (lambda: put(following()[0], value))
        return to_json(run_blocking("kv", load, call, {}, None))


def measure_etcd(operation: str, callers: int, seconds: float) -> dict[str, Any]:
    flags = {"connections": etcd.CONNECTIONS, "value_size": VALUE_SIZE, "key_space": KEY_SPACE, "target_leader": "true"}
    with etcd.EtcdCluster() as cluster:
        if operation == "get":
            cluster.run_load(callers=TARGET_CALLERS, duration="3s", **flags)
            flags["read_ratio"] = 1
        return cluster.run_load(callers=callers, duration=f"{seconds}s", warmup="1s", **flags)


def measure_redis(callers: int, operations: int) -> dict[str, Any]:
    with redis.RedisServer() as server:
        return server.run_load(callers=callers, operations=operations, value_size=VALUE_SIZE, key_space=KEY_SPACE)


def row(name: str, operation: str, callers: int, outcomes: list[dict[str, Any]]) -> list[str]:
    percentiles = [f"{median([each['latency_us'][p] for each in outcomes]) / 1000:,.2f}" for p in ("p50", "p99", "max")]
    throughput = [each["throughput_per_s"] for each in outcomes]
    return [
        name,
        operation,
        str(callers),
        f"{median(throughput):,.0f}",
        f"{min(throughput):,.0f} to {max(throughput):,.0f}",
        *percentiles,
        f"{median([each['generator_cpu'] for each in outcomes]):.0%}",
        str(sum(each["errors"] for each in outcomes)),
    ]


def main() -> None:
    parser = options("Durable puts and linearizable gets, zcluster beside etcd and Redis.", rounds=5)
    parser.add_argument("--operations", nargs="+", choices=["put", "get"], default=["put", "get"])
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 64, 256, 1000])
    parser.add_argument("--seconds", type=float, default=5.0, help="measured time of a round")
    arguments = parser.parse_args()
    rounds, seconds, all_callers = arguments.rounds, arguments.seconds, arguments.callers
    if arguments.quick:
        rounds, seconds, all_callers = 1, 2.0, [1, TARGET_CALLERS]
    etcd.ensure_installed()
    etcd.build_load_generator()
    redis.ensure_installed()
    known = facts(peers=f"{etcd.version()}, {redis.version()}", rounds=rounds, seconds=seconds)
    say_header("The store, 3 nodes", known, FAIRNESS)
    rows = [["", "", "callers", "a second", "range", "p50 ms", "p99 ms", "max ms", "generator CPU", "errors"]]
    measured: dict[str, Any] = {}
    conclusions = []
    for operation, callers in product(arguments.operations, all_callers):
        contestants = {
            "zcluster": partial(measure_zcluster, operation, callers, seconds),
            "etcd": partial(measure_etcd, operation, callers, seconds),
        }
        if callers == 1:
            contestants["zcluster, thread"] = partial(measure_blocking, operation, seconds)
        elif operation == "put":
            contestants["Redis"] = partial(measure_redis, callers, int(REDIS_PUTS_PER_S * seconds))
        outcomes = alternate(rounds, contestants)
        measured[f"{operation} {callers}"] = outcomes
        rows += [row(name, operation, callers, each) for name, each in outcomes.items()]
        conclusions += conclude(operation, callers, outcomes)
    say_table(rows)
    say("", *conclusions)
    write(arguments.json, "kv_throughput", known, measured)


def conclude(operation: str, callers: int, outcomes: dict[str, list[dict[str, Any]]]) -> list[str]:
    """Ratios of the medians, with the target where there is one."""
    peer = median([each["throughput_per_s"] for each in outcomes["etcd"]])
    own = median([each["throughput_per_s"] for each in outcomes["zcluster"]])
    line = f"  {operation}, {callers} callers: {own / peer:.2f} x etcd's throughput"
    if callers == TARGET_CALLERS:
        line += f" -> {verdict(own / peer, TARGET_RATIOS[operation], at_most=False)}"
    lines = [line]
    if callers == TARGET_CALLERS and "Redis" in outcomes:
        ratio = own / median([each["throughput_per_s"] for each in outcomes["Redis"]])
        lines.append(f"    {ratio:.2f} x that of Redis -> {verdict(ratio, TARGET_REDIS_RATIO, at_most=False)}")
    if callers == 1:
        peer = median([each["latency_us"]["p50"] for each in outcomes["etcd"]])
        for name in ("zcluster", "zcluster, thread"):
            own = median([each["latency_us"]["p50"] for each in outcomes[name]])
            ratio = own / peer
            judged = f" -> {verdict(ratio, TARGET_P50_RATIO, True)}" if operation == "put" else ""
            lines.append(f"  {operation}, 1 caller, {name}: p50 {ratio:.2f} x etcd's{judged}")
    return lines


if __name__ == "__main__":
    main()
