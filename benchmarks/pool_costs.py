"""What many workers cost, beside a ProcessPoolExecutor that forks: their start, their memory, and each task.

zcluster is a private cluster with as few nodes as can hold the workers. The start lasts until every worker runs a call.
Its processor time and the memory are sums over all processes, this one included. A shared page counts once (PSS).

Queued tasks sleep a millisecond for each worker. So every size finishes about 1,000 in a second, and few cores suffice.

This script imports nothing of `benchmarks`, because every runner would import that too. `workers.py` runs it:

    python benchmarks/pool_costs.py WORKERS zcluster|ProcessPoolExecutor SCALE
"""

from __future__ import annotations

import fcntl
import json
import math
import multiprocessing
import os
import select
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path

import psutil

import zcluster.executor
from zcluster.config import WORKERS_MAX

PROGRAMS = 3
START_S_MAX = 100
SINGLE, QUEUED, SHARED = "a single task", "a queued task", f"a queued task of {PROGRAMS} programs"


def processor_seconds(pids: Iterable[int]) -> float:
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)  # as clock_getcpuclockid(3) makes the clocks


def hold(path: str) -> None:
    """Write a byte to a named pipe, and wait until it is unlocked."""
    with open(path, "wb", buffering=0) as gate:
        gate.write(b".")
        fcntl.flock(gate, fcntl.LOCK_SH)


@contextmanager
def occupied(pool: Executor, workers: int) -> Iterator[None]:
    """Enter once that many workers each run a call, which lasts until the block ends."""
    with ExitStack() as stack:
        path = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "gate")
        os.mkfifo(path)
        gate = stack.enter_context(open(path, "r+b", buffering=0))
        fcntl.flock(gate, fcntl.LOCK_EX)
        try:
            calls = [pool.submit(hold, path) for _ in range(workers)]
            for begun in range(workers):
                if not select.select([gate], [], [], START_S_MAX)[0]:
                    raise TimeoutError(f"only {begun} of {workers} workers have begun a call")
                gate.read(1)
            yield
        finally:
            fcntl.flock(gate, fcntl.LOCK_UN)
        for call in calls:
            call.result()


def run_singly(pool: Executor, count: int) -> None:
    for _ in range(count):
        pool.submit(time.sleep, 0.002).result()


def run_queued(pool: Executor, workers: int, count: int) -> None:
    for future in [pool.submit(time.sleep, workers / 1000) for _ in range(count)]:
        future.result()


@cache
def warm_executor(cluster: Path, workers: int) -> Executor:
    pool = zcluster.Executor(cluster)
    with occupied(pool, workers):
        return pool


def run_as_program(cluster: Path, workers: int, count: int) -> int:
    run_queued(warm_executor(cluster, workers), workers, count)
    return os.getpid()


def task_costs(load: str, run: Callable[[int], None], count: int, pids: dict[str, list[int]]) -> dict[str, float]:
    """Return the processor time for one of `count` tasks in each kind of process, after a warm-up."""
    run(count // 5)
    before_s = {kind: processor_seconds(pids[kind]) for kind in pids}
    run(count)
    return {f"{load}, {kind}, µs": (processor_seconds(pids[kind]) - before_s[kind]) / count * 1e6 for kind in pids}


def several_programs(cluster: zcluster.LocalCluster, workers: int, count: int) -> dict[str, float]:
    with ExitStack() as stack:
        spawn = multiprocessing.get_context("spawn")
        programs = [stack.enter_context(ProcessPoolExecutor(1, spawn)) for _ in range(PROGRAMS)]
        work = partial(run_as_program, cluster.directory, workers)
        clients = [program.submit(work, 0).result() for program in programs]

        def run(total: int) -> None:
            for future in [program.submit(work, total // PROGRAMS) for program in programs]:
                future.result()

        return task_costs(SHARED, run, count, {"router": [cluster.routers[0].pid], "client": clients})


def measure(workers: int, is_own: bool, scale: float) -> dict[str, float]:
    from zcluster.host.platform.linux import Descendants  # the pages can be written on any system

    Descendants().adopt()  # so that the detached supervisor is counted
    with ExitStack() as stack:
        began, before_s = time.perf_counter(), time.process_time()
        pids = {"client": [os.getpid()]}
        if is_own:
            nodes = math.ceil(workers / WORKERS_MAX)
            cluster = stack.enter_context(zcluster.LocalCluster(nodes=nodes, workers=workers // nodes))
            pool = stack.enter_context(zcluster.Executor(cluster.directory))
        else:
            pool = stack.enter_context(ProcessPoolExecutor(workers, multiprocessing.get_context("fork")))
        with occupied(pool, workers):
            figures = {"start, ms": (time.perf_counter() - began) * 1000}
            own_s = time.process_time() - before_s
            others = psutil.Process().children(recursive=True)
            figures["start, CPU time, ms"] = (own_s + processor_seconds(each.pid for each in others)) * 1000
            figures["memory, MB"] = sum(each.memory_full_info().pss for each in (psutil.Process(), *others)) / 1e6
        if is_own:
            pids = {"router": [cluster.routers[0].pid], **pids}
        with occupied(pool, workers - 2):
            figures |= task_costs(SINGLE, partial(run_singly, pool), int(200 * scale), pids)
        count = int(1_200 * scale)
        figures |= task_costs(QUEUED, partial(run_queued, pool, workers), count, pids)
        if is_own:
            pool.shutdown()
            figures |= several_programs(cluster, workers, count)
    return figures


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]), sys.argv[2] == "zcluster", float(sys.argv[3]))))
