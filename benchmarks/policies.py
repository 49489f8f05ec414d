"""The router's policies on four workers: with empty tasks, and with one slow worker and capacity to spare.

The tasks of the second load sleep, so its figures show how they were placed, whatever the number of processors.
"""

from __future__ import annotations

import time

from benchmarks import loads
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, measure_one
from zcluster.bench.loops import Load
from zcluster.bench.placement import report_placement
from zcluster.bench.workload import run_tasks
from zcluster.config import BALANCERS
from zcluster.tasks.balancing import TaskInfo, WorkerInfo

WORKERS = 4
SLOW_WORKER = "n1.w1"
POLICIES = {f"{OWN}-{policy}": policy for policy in BALANCERS} | {f"{OWN}-own": "benchmarks.policies:fast_first"}

ROUND_TRIP = "round trip of an empty task, µs"
UNEVEN_RATE = "tasks per second with a slow worker"
UNEVEN_P99 = "their p99, ms"


def fast_first(task: TaskInfo, workers: list[WorkerInfo]) -> WorkerInfo:
    """Choose the least loaded worker, and the slow one last among equals."""
    return min(workers, key=lambda worker: (worker.load, worker.name == SLOW_WORKER))


def uneven_task() -> str:
    """Sleep, and return the name of the worker."""
    worker, _ = report_placement()
    time.sleep(0.05 if worker == SLOW_WORKER else 0.005)
    return worker


def mixed_tasks(system: str, scale: float) -> Figures:
    with loads.own_cluster(ONE_NODE, WORKERS, balance=POLICIES[system]) as (_, client):
        warm: set[str] = set()
        while len(warm) < WORKERS:  # starts every runner
            warm.update(future.result() for future in [client.submit(uneven_task) for _ in range(4 * WORKERS)])
        uneven = loads.many_callers(lambda: client.aio.submit(uneven_task), 2, 0.8)
        empty = loads.checked(run_tasks(client, Load(callers=1, duration_s=0.3, warmup_s=0.2)))
    return {ROUND_TRIP: empty.latency.p50, UNEVEN_RATE: uneven.throughput_per_s, UNEVEN_P99: uneven.latency.p99 / 1000}


EXPERIMENTS = {"mixed": Experiment(mixed_tasks, tuple(POLICIES))}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
