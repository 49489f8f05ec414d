"""Loads on the store for `streams.py`, which runs this file with the zcluster of any checkout. Prints JSON.

python benchmarks/store_load.py small|large SECONDS
"""

from __future__ import annotations

import itertools
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import zcluster
from zcluster.bench.loops import Load, run_load

CALLERS = {1: "1 caller", 256: "256 callers"}
LARGE_BYTES = 64 << 10
LARGE_KEYS = 3_815  # 250 MB
PUTS = {callers: f"puts per second, {words}" for callers, words in CALLERS.items()}
GETS = {callers: f"gets per second, {words}" for callers, words in CALLERS.items()}
LARGE_PUTS = "puts of 64 KiB per second, 64 callers"
MEMORY = "peak memory of a replica under those puts, with 250 MB of state, MB"
MEMORY_BOUND = "twice the state plus 150 MB"


def peak_memory_mb(cluster: zcluster.LocalCluster) -> float:
    """Return the highest resident size that any replica has had, as the kernel recorded it."""
    statuses = "".join(Path(f"/proc/{node['pid']}/status").read_text() for node in cluster.status()["nodes"])
    return max(map(int, re.findall(r"VmHWM:\s+(\d+) kB", statuses))) * 1024 / 1e6


def throughput(operation: Callable[[], Awaitable[object]], callers: int, seconds: float) -> float:
    result = run_load("store", Load(callers=callers, duration_s=seconds, warmup_s=seconds / 4), operation, {})
    assert not result.errors, result.errors_by_type
    return result.throughput_per_s


def small(cluster: zcluster.LocalCluster, client: zcluster.Client, seconds: float) -> dict[str, float]:
    kv, value, keys = client.aio.kv, os.urandom(256), itertools.cycle([f"key/{number}" for number in range(1_000)])
    figures = {}
    for callers in CALLERS:
        figures[PUTS[callers]] = throughput(lambda: kv.put(next(keys), value), callers, seconds)
        figures[GETS[callers]] = throughput(lambda: kv.get(next(keys)), callers, seconds)
    return figures


def large(cluster: zcluster.LocalCluster, client: zcluster.Client, seconds: float) -> dict[str, float]:
    value, keys = os.urandom(LARGE_BYTES), itertools.cycle([f"key/{number}" for number in range(LARGE_KEYS)])
    puts_per_s = throughput(lambda: client.aio.kv.put(next(keys), value, timeout=60), 64, seconds)
    state_mb = client.kv.count("key/") * LARGE_BYTES / 1e6
    return {LARGE_PUTS: puts_per_s, MEMORY: peak_memory_mb(cluster), MEMORY_BOUND: 2 * state_mb + 150}


def main() -> None:
    load = {"small": small, "large": large}[sys.argv[1]]
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        print(json.dumps(load(cluster, client, float(sys.argv[2]))))


if __name__ == "__main__":
    main()
