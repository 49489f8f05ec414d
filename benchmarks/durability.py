"""Puts in the four durability modes, on this machine's disk and on an imitated slow one.

The load is that of `store`. The slow disk adds a delay to every sync of a file or a directory; its writes are not
slowed. The delay is 5 ms in `slow_modes`, and 50 ms in `slow_disk`.

`buffered` saves only the wait for the sync. Where a sync takes less time than the processes of a put compute, as on a
fast disk with few cores, the modes differ little. Concurrent callers share each sync, which shrinks the gap further.

`power_cut` counts the acknowledged writes that one cut loses, as `zcluster bench kv --power-cut` does.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.loads import own_cluster
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, Target, measure_one
from benchmarks.store import LOAD_S, WORK, own_load
from zcluster.bench.loops import Load
from zcluster.bench.power_cut import cut_under_load

MODES = {f"{OWN}-{mode.partition(':')[0]}": mode for mode in ("fsync", "interval:10ms", "buffered", "none")}
NODES = {OWN: "3 nodes", ONE_NODE: "1 node"}
CALLERS = {1: "one caller", 64: "64 callers"}
RATE, P99 = "puts per second, {}, {}", "p99 of puts, {}, {}, ms"
SHARING_CALLERS = 16
SHARED_RATE = RATE.format(NODES[OWN], f"{SHARING_CALLERS} callers")
ACKNOWLEDGED, LOST = "writes acknowledged before a power cut", "of those, the writes that it loses"
SLOW_SYNC_MS, STALLING_SYNC_MS = 5, 50
SLOW_SYNCS = """
import functools, os, time

def delayed(sync, descriptor):
    time.sleep({delay_ms} / 1000)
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


def shared_puts(system: str, scale: float) -> Figures:
    with own_cluster(OWN, durability=MODES[system]) as (_, client):
        return {SHARED_RATE: own_load(client, False, SHARING_CALLERS, max(scale, 0.5) * LOAD_S).throughput_per_s}


def power_cut(system: str, scale: float) -> Figures:
    load = Load(callers=SHARING_CALLERS, warmup_s=LOAD_S)
    with own_cluster(OWN, durability=MODES[system]) as (cluster, _):
        loss = cut_under_load(cluster, load, WORK, scale * LOAD_S, lambda _: None)
    return {ACKNOWLEDGED: loss.acknowledged, LOST: loss.lost}


def on_slow_disk(measure: Callable[[str, float], Figures], delay_ms: int, system: str, scale: float) -> Figures:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "sitecustomize.py").write_text(SLOW_SYNCS.format(delay_ms=delay_ms), encoding="utf-8")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [directory, os.environ.get("PYTHONPATH")]))
        return measure(system, scale)


_BOUNDED = [P99.format(nodes, CALLERS[1]) for nodes in NODES.values()]
EXPERIMENTS = {
    "modes": Experiment(shared_puts, list(MODES)),
    "slow_modes": Experiment(partial(on_slow_disk, shared_puts, SLOW_SYNC_MS), list(MODES)),
    "power_cut": Experiment(power_cut, list(MODES)),
    "disk": Experiment(puts, list(MODES)),
    "slow_disk": Experiment(
        partial(on_slow_disk, puts, STALLING_SYNC_MS),
        list(MODES),
        targets=[Target(title, (title, f"{OWN}-buffered"), None, 10) for title in _BOUNDED],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
