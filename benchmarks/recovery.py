"""A large state: the memory of a replica, and how soon the cluster serves again after all its nodes were killed.

The nodes get SIGKILL right after the last write, so each has to read its last checkpoint and the log behind it.
"""

from __future__ import annotations

import os
import time

from benchmarks import loads
from benchmarks.scorecard import OWN, Experiment, Figures, limits, measure_one

MEMORY = "memory of a replica with a million keys of 100 B, MB"
SERVING = "with those keys, from restart to the first write after all nodes were killed, s"


def restart(system: str, scale: float) -> Figures:
    keys, value = int(1_000_000 * scale), os.urandom(100)
    with loads.own_cluster(system) as (cluster, client):
        loads.fill(client, (f"key-{number:08d}" for number in range(keys)), value)
        before_mb = loads.memory_mb(loads.replica_pids(cluster), "VmRSS")
        cluster.kill("all")
        began = time.perf_counter()
        cluster.start()
        revision = client.kv.put("again", b"", timeout=60)
        seconds = time.perf_counter() - began
        assert revision == keys + 1 and client.kv.get(f"key-{keys - 1:08d}") == value
        return {MEMORY: max(before_mb, loads.memory_mb(loads.replica_pids(cluster), "VmRSS")), SERVING: seconds}


EXPERIMENTS = {
    "restart": Experiment(
        restart,
        (OWN,),
        targets=limits({MEMORY: 400, SERVING: 2.5}),
    )
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
