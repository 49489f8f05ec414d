"""Counters, watches and locks, beside etcd's own client and recipes.

zcluster's watcher is another process. The lock is taken and released while no other caller waits. etcd's session is
made beforehand, and zcluster makes a lease each time.
"""

from __future__ import annotations

import subprocess
import sys
import time
from statistics import median

import zcluster
from benchmarks import loads
from benchmarks.peers import etcd
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, Experiment, Figures, beside, measure_one
from zcluster.coordination import Lock

CALLERS = 100
INCREMENTS = f"increments of one key per second, {CALLERS} callers"
SEEN = "from the start of a put until a watcher sees it, µs"
LOCK = "lock and unlock, µs"
WATCHER = """
import sys, time, zcluster
with zcluster.connect(sys.argv[1]) as client, client.kv.watch("watched/") as changes:
    print(flush=True)
    for _ in range(int(sys.argv[2])):
        next(changes)
        print(time.monotonic_ns(), flush=True)
"""


def seen_us(cluster: zcluster.LocalCluster, client: zcluster.Client, changes: int) -> float:
    command = [sys.executable, "-c", WATCHER, str(cluster.directory), str(changes)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout is not None
        reader.stdout.readline()
        delays = []
        for _ in range(changes):
            began = time.monotonic_ns()
            client.kv.put("watched/key", b"value")
            delays.append(int(reader.stdout.readline()) - began)
    return median(delays) / 1000


def recipes(system: str, scale: float) -> Figures:
    repeats = int(400 * scale)
    if system == ETCD:
        with etcd.EtcdCluster() as cluster:
            found = cluster.run_load(etcd.COORDINATION_SOURCE, rounds=repeats)
        return {SEEN: found["seen_us"], LOCK: found["lock_us"]}
    with loads.own_cluster(system) as (cluster, client):
        lock, kv = Lock(client, "bench"), client.aio.kv

        def lock_and_unlock() -> None:
            with lock:
                pass

        return {
            INCREMENTS: loads.many_callers(lambda: kv.increment("counter"), CALLERS, scale).throughput_per_s,
            SEEN: seen_us(cluster, client, repeats),
            LOCK: median(loads.seconds_of(lock_and_unlock) for _ in range(repeats)) * 1e6,
        }


EXPERIMENTS = {
    "recipes": Experiment(recipes, (OWN, ETCD, ONE_NODE), targets=[beside(SEEN, ETCD, 1), beside(LOCK, ETCD, 1.1)])
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
