"""The time without service after SIGKILL of the leader, beside etcd.

64 callers write in a closed loop. The time runs from just before the signal to the first put that is acknowledged
after the longest gap, so replies that were already in flight do not count as service. A single node has no other to
take over, and waits until its supervisor has started it again.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from functools import partial

from benchmarks import loads
from benchmarks.peers import etcd
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, PAXOS, Experiment, Figures, beside, limits, measure_one
from zcluster.bench.failover import outage_ms, strike_under_load
from zcluster.bench.loops import Load
from zcluster.bench.workload import KvWork

CALLERS = 64
GAP_MS = 2.0
BEFORE_S = 0.6
AFTER_S, ETCD_AFTER_S = 0.5, 4.0
"""zcluster's load waits for its last calls, however long they take. etcd's gives up on them."""
ETCD_REQUEST_TIMEOUT = "250ms"
"""Its generator then sends the put again, so that no long timeout of the client counts against etcd."""

OUTAGE = "time without service when the leader is killed, ms"


def own_outage_ms(system: str) -> float:
    load = Load(callers=CALLERS, duration_s=BEFORE_S + AFTER_S, warmup_s=0.0, gap_ms=GAP_MS)
    with loads.own_cluster(system) as (cluster, client):
        (pid,) = (node["pid"] for node in cluster.status()["nodes"] if node["role"] == "leader")
        strike = partial(os.kill, pid, signal.SIGKILL) if system == ONE_NODE else cluster.wait_leader().kill
        outage = asyncio.run(strike_under_load(client, load, KvWork(), BEFORE_S, strike))
    loads.checked(outage.result)
    return outage.ms


def etcd_outage_ms() -> float | None:
    with etcd.EtcdCluster() as cluster:
        times = {"duration": f"{BEFORE_S + ETCD_AFTER_S}s", "warmup": "0s", "gap": f"{GAP_MS}ms"}
        load = cluster.start_load(callers=CALLERS, timeout=ETCD_REQUEST_TIMEOUT, **times)
        time.sleep(BEFORE_S)
        leader = cluster.leader()
        struck_ns = time.time_ns()
        leader.kill()
        gaps = [(gap["begin_ns"], gap["end_ns"]) for gap in etcd.finish_load(load)["gaps"] or []]
    # A gap is reported only when it has ended, and no election of etcd is over before a request has timed out.
    return found_ms if (found_ms := outage_ms(gaps, struck_ns)) > 250 else None


def kill(system: str, scale: float) -> Figures:
    return {OUTAGE: etcd_outage_ms() if system == ETCD else own_outage_ms(system)}


EXPERIMENTS = {
    "kill": Experiment(
        kill,
        (PAXOS, OWN, ETCD, ONE_NODE),
        targets=[*limits({OUTAGE: 150}), beside(OUTAGE, OWN, 1.5, PAXOS)],
    )
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
