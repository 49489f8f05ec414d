"""A large state: the memory of a replica, and how soon the cluster serves again after all its nodes were killed.

In `restart`, the nodes get SIGKILL right after the last write, so each has to read its last checkpoint and the log
behind it. In `checkpoints`, one node and Redis first write a checkpoint of everything, so they read nothing else.
"""

from __future__ import annotations

import os
import socket
import time

from benchmarks import loads
from benchmarks.peers.redis import RedisServer
from benchmarks.scorecard import ONE_NODE, OWN, REDIS, Experiment, Figures, limits, measure_one

MEMORY = "memory of a replica with a million keys of 100 B, MB"
SERVING = "with those keys, from restart to the first write after all nodes were killed, s"
RESTARTS = {keys: f"a restart from a checkpoint of {keys // 10_000} MB, ms" for keys in (10_000, 100_000, 500_000)}
"""By the number of keys. The size counts their values, of 100 B each."""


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


def own_restart_s(keys: list[str], value: bytes) -> float:
    with loads.own_cluster(ONE_NODE) as (cluster, client):
        loads.fill(client, keys, value)
        cluster.checkpoint()
        cluster.kill("all")
        began = time.perf_counter()
        cluster.start()
        client.kv.put("again", b"", timeout=60)
        seconds = time.perf_counter() - began
        assert client.kv.get(keys[-1]) == value
        return seconds


def redis_restart_s(keys: list[str], value: bytes) -> float:
    with RedisServer() as server:
        client = server.client()
        client.config_set("auto-aof-rewrite-percentage", 0)
        for first in range(0, len(keys), 10_000):
            client.mset(dict.fromkeys(keys[first : first + 10_000], value))
        client.bgrewriteaof()
        while client.info("persistence")["aof_rewrite_in_progress"]:
            time.sleep(0.01)
        server.kill()
        began = time.perf_counter()
        server.start()
        with socket.socket(socket.AF_UNIX) as plain:  # redis-py would pause between its attempts
            while plain.connect_ex(str(server.socket)):
                time.sleep(0.001)
            while True:
                plain.sendall(b"SET again 1\r\n")
                if plain.recv(1024).startswith(b"+OK"):  # otherwise it is still loading
                    break
                time.sleep(0.001)
        seconds = time.perf_counter() - began
        assert server.client().get(keys[-1]) == value
        return seconds


def checkpoints(system: str, scale: float) -> Figures:
    restart_s = redis_restart_s if system == REDIS else own_restart_s
    return {
        title: 1000 * restart_s([f"key-{number:08d}" for number in range(int(count * scale))], os.urandom(100))
        for count, title in RESTARTS.items()
    }


EXPERIMENTS = {
    "checkpoints": Experiment(checkpoints, (ONE_NODE, REDIS)),
    "restart": Experiment(
        restart,
        (OWN,),
        targets=limits({MEMORY: 400, SERVING: 2.5}),
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
