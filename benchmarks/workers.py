"""The figures of `pool_costs.py` for each number of workers. It runs as a script, like a user's program.

A worker of zcluster is one process, plus one for each program that uses it. Each worker also imports the program's own
modules; this program has none. Workers that `up` starts share memory. Those that `scale` adds are new interpreters, and
take more until the next `down` and `up`.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from functools import partial

from benchmarks import pool_costs
from benchmarks.pool_costs import QUEUED, SHARED, SINGLE
from benchmarks.scorecard import OWN, Experiment, Figures, Target, measure_one
from benchmarks.tasks import POOL

WORKER_COUNTS = (4, 16, 64, 128)
ROUTER_GROWTH = 1.3
"""The target for the router's time with the most workers, in that with the fewest."""


def measure(workers: int, system: str, scale: float) -> Figures:
    """Return figures whose titles are "ROW: COLUMN"."""
    command = [sys.executable, "-P", pool_costs.__file__, str(workers), system, str(scale)]
    figures = json.loads(subprocess.check_output(command))
    prefix = "" if system == OWN else "standard pool, "
    return {f"{prefix}{title}: {workers} workers": value for title, value in figures.items()}


def router_targets(workers: int) -> Iterator[Target]:
    fewest = WORKER_COUNTS[0]
    for load in (SINGLE, QUEUED, SHARED) if workers == WORKER_COUNTS[-1] else ():
        title, reference = (f"{load}, router, µs: {count} workers" for count in (workers, fewest))
        yield Target(f"{title} beside {fewest}", (title, OWN), (reference, OWN), ROUTER_GROWTH)


EXPERIMENTS = {
    f"on_{workers}": Experiment(partial(measure, workers), (OWN, POOL), targets=list(router_targets(workers)))
    for workers in WORKER_COUNTS
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
