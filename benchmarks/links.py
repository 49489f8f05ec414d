"""Both engines on delayed links, as in `zcluster bench kv --vary delay=…`: each message between nodes waits once.

The loads are those of `store` and `failover`. The messages of clients are not delayed.
"""

from __future__ import annotations

from benchmarks.failover import CALLERS
from benchmarks.loads import checked, own_cluster
from benchmarks.scorecard import OWN, PAXOS, Experiment, Figures, measure_one
from benchmarks.store import own_load
from zcluster.bench.failover import kill_leader
from zcluster.bench.loops import Load
from zcluster.bench.variants import delay_messages
from zcluster.bench.workload import KvWork

ENGINES = {OWN: "Raft", PAXOS: "Multi-Paxos"}
DELAYS_MS = (0, 5, 25)


def delayed(system: str, scale: float) -> Figures:
    """Return figures whose titles are "ROW: COLUMN"."""
    figures: Figures = {}
    seconds = max(scale, 0.5)
    with own_cluster(system) as (cluster, client):
        for delay_ms in DELAYS_MS:
            if delay_ms:
                delay_messages(cluster, delay_ms)
            alone = own_load(client, False, 1, seconds)
            together = own_load(client, False, CALLERS, seconds)
            outage = kill_leader(cluster, client, Load(callers=CALLERS), KvWork(), delay_ms)
            checked(outage.result)
            row = f"{ENGINES[system]}, {delay_ms} ms"
            figures[f"{row}: time of a put, one caller, ms"] = alone.latency.p50 / 1000
            figures[f"{row}: puts per second, {CALLERS} callers"] = together.throughput_per_s
            figures[f"{row}: outage when the leader is killed, ms"] = outage.ms if outage.has_ended else None
    return figures


EXPERIMENTS = {"delayed": Experiment(delayed, tuple(ENGINES))}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
