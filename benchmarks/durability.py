"""Puts in the four durability modes, on this machine's disk and on an imitated slow one.

The load is that of `store`. The slow disk adds 50 ms to every sync of a file or a directory; its writes are not slowed.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from benchmarks.loads import own_cluster
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, Target, measure_one
from benchmarks.store import own_load

MODES = {f"{OWN}-{mode.partition(':')[0]}": mode for mode in ("fsync", "interval:10ms", "buffered", "none")}
NODES = {OWN: "3 nodes", ONE_NODE: "1 node"}
CALLERS = {1: "one caller", 64: "64 callers"}
RATE, P99 = "puts per second, {}, {}", "p99 of puts, {}, {}, ms"
SLOW_SYNCS = """
import functools, os, time

def delayed(sync, descriptor):
    time.sleep(0.05)
    sync(descriptor)

os.fsync = functools.partial(delayed, os.fsync)
os.fdatasync = functools.partial(delayed, os.fdatasync)
"""


def puts(system: str, scale: float) -> Figures:
    rates: Figures = {}
    times: Figures = {}
    for size, nodes in NODES.items():
        with own_cluster(size, durability=MODES[system]) as (_, client):
            for count, callers in CALLERS.items():
                result = own_load(client, False, count, max(scale, 0.5))  # time for several slow syncs
                rates[RATE.format(nodes, callers)] = result.throughput_per_s
                times[P99.format(nodes, callers)] = result.latency.p99 / 1000
    return rates | times


def puts_on_slow_disk(system: str, scale: float) -> Figures:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "sitecustomize.py").write_text(SLOW_SYNCS, encoding="utf-8")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [directory, os.environ.get("PYTHONPATH")]))
        return puts(system, scale)


_BOUNDED = [P99.format(nodes, CALLERS[1]) for nodes in NODES.values()]
EXPERIMENTS = {
    "disk": Experiment(puts, list(MODES)),
    "slow_disk": Experiment(
        puts_on_slow_disk,
        list(MODES),
        targets=[Target(title, (title, f"{OWN}-buffered"), None, 10) for title in _BOUNDED],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
