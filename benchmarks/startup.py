"""The cost of having a cluster: the time until it serves, its memory, and its CPU use while nothing happens.

zcluster's start is the whole command `up`, and its CPU use is that of all its processes. etcd's start lasts from the
first spawn to the first acknowledged put.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import threading
import time
from contextlib import suppress

import zcluster
from benchmarks import loads
from benchmarks.peers import etcd
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, Experiment, Figures, limits, measure_one
from zcluster.admin.cluster import Cluster
from zcluster.system.process import find_processes

MEMBERS, ACTORS = 100, 30
SETTLE_S = 1.0
STARTS = 3
"""New clusters in one round. A single start varies by a fifth."""

UP = "from the start command until the cluster serves, s"
IDLE = "CPU use of an idle cluster, % of a core"
MEMORY = "memory of an empty replica, MB"
WAITING = f"CPU use with {MEMBERS} waiting group members and {ACTORS} idle actors, % of a core"


def idle_figures(up_s: float, pids: list[int], replicas: list[int], scale: float) -> Figures:
    time.sleep(SETTLE_S)
    return {UP: up_s, IDLE: loads.processor_percent(pids, 2 * scale), MEMORY: loads.memory_mb(replicas, "VmRSS")}


def empty(system: str, scale: float) -> Figures:
    if system == ETCD:
        with etcd.EtcdCluster() as cluster:
            return idle_figures(cluster.ready_seconds, cluster.pids, cluster.pids, scale)
    with tempfile.TemporaryDirectory() as directory:
        command = loads.Commands(directory)
        try:
            starts_s = []
            for number in range(max(1, round(STARTS * scale))):
                if number > 0:
                    command("down", "--purge", "--yes")
                starts_s.append(
                    loads.seconds_of(lambda: command("up", "--nodes", str(loads.SETTINGS[system]["nodes"])))
                )
            up_s = statistics.median(starts_s)
            time.sleep(SETTLE_S)  # for the workers, which `up` does not wait for
            processes = find_processes(command.cluster_directory)
            replicas = loads.replica_pids(Cluster(command.cluster_directory))
            return idle_figures(up_s, [pid for pid, _ in processes], replicas, scale)
        finally:
            command("down", "--purge", "--yes")


class Idle:
    def pid(self) -> int:
        return os.getpid()


def wait_as_member(client: zcluster.Client, number: int, received: threading.Semaphore) -> None:
    """Be the only member of a group, and wait for batches until the client is closed."""
    with suppress(zcluster.Error), client.stream("events").group(f"group-{number}") as group:
        for batch in group:
            batch.commit()
            received.release()


def waiting(system: str, scale: float) -> Figures:
    """Count every process: the cluster's, the actors', and this one, in which each member is a thread."""
    received = threading.Semaphore(0)

    def reach_all_members() -> None:
        client.stream("events").append(b"event")
        if not all(received.acquire(timeout=30) for _ in range(MEMBERS)):
            raise RuntimeError("a member did not receive the record")

    with loads.own_cluster(system, workers=1) as (cluster, client):
        actors = [client.actor(Idle) for _ in range(ACTORS)]
        pids = {os.getpid(), *(actor.pid().result() for actor in actors)}
        for number in range(MEMBERS):
            threading.Thread(target=wait_as_member, args=(client, number, received), daemon=True).start()
        reach_all_members()
        time.sleep(2 * SETTLE_S)
        pids.update(pid for pid, _ in find_processes(cluster.directory))
        percent = loads.processor_percent(pids, 10 * scale)  # a whole ttl, so that it includes the leases' renewals
        reach_all_members()
    return {WAITING: percent}


EXPERIMENTS = {
    "empty": Experiment(
        empty,
        (OWN, ETCD, ONE_NODE),
        targets=limits({UP: 1, IDLE: 2, MEMORY: 50}),
    ),
    "waiting": Experiment(waiting, (OWN,), targets=limits({WAITING: 4}, main=True)),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
