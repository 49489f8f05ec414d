"""Where the time of one caller's put, get or task goes: CPU time, sleeps and system calls of each process.

A sleep is a wait of the process's main thread. `perf` counts the system calls in a run of its own. That takes root,
and the column is left out where it does not work.

The second follower receives puts in batches. Under the default policy, short tasks go directly to their runner, past
the router and the worker.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil

from benchmarks import loads, store
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, measure_one
from zcluster.bench.workload import noop


def usage(pid: int) -> dict[str, float]:
    process = psutil.Process(pid)
    times = process.cpu_times()
    return {
        "CPU time, µs": (times.user + times.system) * 1e6,
        "of which in the kernel": times.system * 1e6,
        "sleeps": process.num_ctx_switches().voluntary,
    }


def repeat(call: Callable[[], object], seconds: float) -> int:
    """Return the number of calls."""
    count, end = 0, time.monotonic() + seconds
    while not count or time.monotonic() < end:
        call()
        count += 1
    return count


def system_calls(call: Callable[[], object], pids: dict[str, int], seconds: float) -> dict[str, float]:
    """Return those of each process for one call, or nothing without `perf`."""
    if shutil.which("perf") is None:
        return {}
    command = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p"]
    counters = {
        name: subprocess.Popen([*command, str(pid)], stderr=subprocess.PIPE, text=True) for name, pid in pids.items()
    }
    time.sleep(0.5)
    calls = repeat(call, seconds)
    for counter in counters.values():
        counter.send_signal(signal.SIGINT)
    counts = {name: counter.communicate()[1].strip().partition(",")[0] for name, counter in counters.items()}
    return {name: int(count) / calls for name, count in counts.items() if count.isdigit()}


def costs(operation: str, call: Callable[[], object], pids: dict[str, int], scale: float) -> Figures:
    """Return figures whose titles are "ROW: COLUMN"."""
    repeat(call, 0.3 * scale)
    before = {name: usage(pid) for name, pid in pids.items()}
    calls = repeat(call, 2 * scale)
    figures: Figures = {
        f"{operation}, {name}: {column}": (value - before[name][column]) / calls
        for name, pid in pids.items()
        for column, value in usage(pid).items()
    }
    counted = system_calls(call, pids, 0.5 * scale)
    return figures | {f"{operation}, {name}: system calls": count for name, count in counted.items()}


def store_processes(cluster: Any) -> dict[str, int]:
    nodes = sorted(cluster.status()["nodes"], key=lambda node: (node["role"] != "leader", node["name"]))
    names = ("leader", "one follower", "the other follower")
    return {"client": os.getpid()} | {name: node["pid"] for name, node in zip(names, nodes, strict=False)}


def store_calls(system: str, scale: float) -> Figures:
    following, value = store.keys().__next__, store.WORK.value()
    with loads.own_cluster(system) as (cluster, client):
        kv, pids = client.kv, store_processes(cluster)
        if system == ONE_NODE:
            return costs("a put on 1 node", lambda: kv.put(following(), value), pids, scale)
        puts = costs("a put", lambda: kv.put(following(), value), pids, scale)
        return puts | costs("a get", lambda: kv.get(following()), pids, scale)


def task(system: str, scale: float) -> Figures:
    with loads.own_cluster(ONE_NODE, workers=1) as (cluster, client):
        submit, runner = partial(client.submit, noop), client.submit(os.getpid).result()
        (router,), (worker,) = cluster.status()["routers"], cluster.status()["workers"]
        pids = {"client": os.getpid(), "router": router["pid"], "worker": worker["pid"], "runner": runner}
        return costs("a task", lambda: submit().result(), pids, scale)


EXPERIMENTS = {"store": Experiment(store_calls, (OWN, ONE_NODE)), "task": Experiment(task, (OWN,))}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
