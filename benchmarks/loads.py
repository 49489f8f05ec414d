"""What the scenarios share: clusters, loads on them, and readings of their processes."""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import zcluster
from benchmarks.scorecard import ONE_NODE, OWN, PAXOS
from zcluster.bench.loops import Load, Result, run_blocking, run_load
from zcluster.bench.processes import Caller, run_processes

FIVE_NODES, SEVEN_NODES = "zcluster-5", "zcluster-7"
SETTINGS: dict[str, dict[str, Any]] = {
    OWN: {"nodes": 3},
    ONE_NODE: {"nodes": 1},
    FIVE_NODES: {"nodes": 5},
    SEVEN_NODES: {"nodes": 7},
    PAXOS: {"nodes": 3, "engine": "paxos"},
}
WORKERS = 2
"""Of every system that runs tasks or jobs."""
MB = 1_000_000
INPUTS_VARIABLE = "BENCHMARK_INPUTS"


def inputs_directory() -> Path:
    """Return a directory for generated input that lasts for the whole run."""
    return Path(os.environ.get(INPUTS_VARIABLE) or tempfile.gettempdir())


@contextmanager
def own_cluster(system: str, workers: int = 0, **settings: Any) -> Iterator[tuple[Any, zcluster.Client]]:
    """Provide a new cluster and its client. By default, every write is synced."""
    with zcluster.LocalCluster(workers=workers, **SETTINGS[system], **settings) as cluster, cluster.connect() as client:
        yield cluster, client


@contextmanager
def task_client() -> Iterator[zcluster.Client]:
    with own_cluster(ONE_NODE, WORKERS) as (_, client):
        yield client


class Commands:
    """Runs `zcluster` commands in a directory, which also holds their cluster."""

    def __init__(self, directory: Path | str) -> None:
        self._working_directory = directory
        self._home = Path(directory, "home")

    def __call__(self, *words: str) -> None:
        subprocess.run(
            [sys.executable, "-P", "-m", "zcluster", "--quiet", *words],
            cwd=self._working_directory,
            env=os.environ | {"ZCLUSTER_HOME": str(self._home)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            check=True,
        )

    @property
    def cluster_directory(self) -> Path:
        return next(self._home.rglob("cluster.json")).parent


def fill(client: zcluster.Client, keys: Iterable[str], value: bytes) -> None:
    keys = list(keys)
    for first in range(0, len(keys), 1_000):
        with client.kv.pipeline(timeout=60) as pipeline:
            for key in keys[first : first + 1_000]:
                pipeline.put(key, value)


def checked(result: Result) -> Result:
    if result.errors or not result.operations:
        raise RuntimeError(f"{result.operations} calls succeeded, and these failed: {result.errors_by_type}")
    return result


def one_caller(call: Callable[[], object], seconds: float) -> Result:
    """Repeat a blocking call, after a warm-up."""
    return checked(run_blocking("call", Load(callers=1, duration_s=seconds, warmup_s=seconds / 4), call, {}, None))


def many_callers(call: Callable[[], Awaitable[object]], callers: int, seconds: float) -> Result:
    """Repeat a call in each of `callers` coroutines, after a warm-up."""
    return checked(run_load("call", Load(callers=callers, duration_s=seconds, warmup_s=min(1, seconds / 5)), call, {}))


def many_processes(caller: Caller, processes: int, seconds: float) -> Result:
    """Repeat a blocking call in each of `processes` processes, after a warm-up."""
    load = Load(callers=processes, duration_s=seconds, warmup_s=seconds / 4, in_processes=True)
    return checked(run_processes("call", load, caller, {}))


def rate(call: Callable[[], object], seconds: float) -> float:
    """Repeat a call for `seconds`, and return the calls per second."""
    count, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        call()
        count += 1
    return count / elapsed


def seconds_of(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def run_script(source: str) -> tuple[float, bytes]:
    """Return the script's duration in seconds, and its output."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "program.py")
        path.write_text(source)
        began = time.perf_counter()
        output = subprocess.check_output([sys.executable, path])
        return time.perf_counter() - began, output


def round_trip_us(call: Callable[[int], object], count: int) -> float:
    """Return the median time of a call that returns its argument. The first third of the calls is a warm-up."""
    trips_ns = []
    for number in range(count):
        began_ns = time.perf_counter_ns()
        assert call(number) == number
        trips_ns.append(time.perf_counter_ns() - began_ns)
    return statistics.median(trips_ns[count // 3 :]) / 1000


def p99(values: list[float]) -> float:
    return statistics.quantiles(values, n=100, method="inclusive")[-1]


def replica_pids(cluster: Any) -> list[int]:
    return [node["pid"] for node in cluster.status()["nodes"]]


def memory_mb(pids: Iterable[int], field: str = "VmHWM") -> float:
    """Return the highest resident size that any of these processes has had, or with VmRSS has now."""
    statuses = ""
    for pid in pids:
        with suppress(OSError):  # it has ended
            statuses += Path(f"/proc/{pid}/status").read_text()
    return max(map(int, re.findall(rf"{field}:\s+(\d+) kB", statuses))) * 1024 / MB


def processor_percent(pids: Iterable[int], seconds: float) -> float:
    """Return the share of one core that these processes use in the next `seconds`.

    The clock of a process counts nanoseconds, where /proc would round each process to a hundredth of a second.
    """
    clocks = [(~pid << 3) | 2 for pid in pids]  # as clock_getcpuclockid(3) makes them
    before_s, began = sum(map(time.clock_gettime, clocks)), time.monotonic()
    time.sleep(seconds)
    return 100 * (sum(map(time.clock_gettime, clocks)) - before_s) / (time.monotonic() - began)
