"""The router's policies, under the load of `zcluster bench tasks --balance all`: sleeping tasks of mixed lengths."""

from __future__ import annotations

from benchmarks import loads
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, measure_one
from zcluster.bench.balancing import run_mix
from zcluster.bench.loops import Load
from zcluster.config import BALANCERS

WORKERS, CALLERS = 4, 16
POLICIES = {f"{OWN}-{policy}": policy for policy in BALANCERS}


def mixed_tasks(system: str, scale: float) -> Figures:
    """Return figures whose titles are "ROW: COLUMN"."""
    policy = POLICIES[system]
    with loads.own_cluster(ONE_NODE, WORKERS, balance=policy) as (_, client):
        result = loads.checked(run_mix(client, Load(callers=CALLERS, duration_s=max(2 * scale, 1), warmup_s=0.3)))
    return {
        f"`{policy}`: tasks per second": result.throughput_per_s,
        f"`{policy}`: median, ms": result.latency.p50 / 1000,
        f"`{policy}`: p99, ms": result.latency.p99 / 1000,
    }


EXPERIMENTS = {"mixed": Experiment(mixed_tasks, tuple(POLICIES))}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
