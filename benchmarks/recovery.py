"""A large state: the memory of a replica, and how soon the cluster serves again after all its nodes were killed.

python benchmarks/recovery.py [--rounds 5] [--keys 1000000] [--quick] [--json FILE]
"""

from __future__ import annotations

import os
import time

import psutil
from common import facts, median, options, say_header, say_table, spread, verdict, write

import zcluster

VALUE_SIZE = 100
PIPELINE = 1_000
FIGURES = {"memory_mb": ("memory of the largest replica, MB", 400.0), "serving_s": ("serving again, s", 2.5)}
FAIRNESS = (
    f"3 nodes, defaults (raft, fsync, ipc), a fresh cluster every round; values of {VALUE_SIZE} B",
    "all nodes get SIGKILL right after the last write: each has its last checkpoint to read, and the log behind that",
    "serving again: from the order to start them until a write is acknowledged",
)


def fill(client: zcluster.Client, keys: int, value: bytes) -> None:
    for first in range(0, keys, PIPELINE):
        with client.kv.pipeline(timeout=60) as pipeline:
            for number in range(first, min(first + PIPELINE, keys)):
                pipeline.put(f"key-{number:08d}", value)


def measure(keys: int) -> dict[str, float]:
    value = os.urandom(VALUE_SIZE)
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        fill(client, keys, value)
        before = memory_mb(cluster)
        cluster.kill("all")
        began = time.perf_counter()
        cluster.start()
        revision = client.kv.put("again", b"", timeout=60)
        seconds = time.perf_counter() - began
        assert revision == keys + 1 and client.kv.get(f"key-{keys - 1:08d}") == value
        return {"memory_mb": max(before, memory_mb(cluster)), "serving_s": seconds}


def memory_mb(cluster: zcluster.LocalCluster) -> float:
    return max(psutil.Process(node["pid"]).memory_info().rss for node in cluster.status()["nodes"]) / 1e6


def main() -> None:
    parser = options("Memory of a large state, and its recovery.", rounds=5)
    parser.add_argument("--keys", type=int, default=1_000_000)
    arguments = parser.parse_args()
    rounds, keys = (1, 10_000) if arguments.quick else (arguments.rounds, arguments.keys)
    known = facts(rounds=rounds, keys=keys)
    say_header("All nodes killed", known, FAIRNESS)
    found = [measure(keys) for _ in range(rounds)]
    measured = {name: [each[name] for each in found] for name in FIGURES}
    rows = [["", "", "target"]]
    for name, (title, target) in FIGURES.items():
        rows.append([title, spread(measured[name], 2), verdict(median(measured[name]), target, at_most=True)])
    say_table(rows)
    write(arguments.json, "recovery", known, measured)


if __name__ == "__main__":
    main()
