"""Python tasks: zcluster's workers against the standard library's ProcessPoolExecutor, taking turns.

python benchmarks/tasks.py [--rounds 5] [--workers 2] [--quick] [--json FILE]

Needs NumPy, Dask and joblib, which `bin/setup-venv --dev` installs.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import dask
import joblib
import numpy
from common import alternate, facts, median, options, say, say_header, say_table, verdict, write

import zcluster
import zcluster.joblib
from zcluster.bench.workload import noop

TARGET_SUBMIT_RATIO = 8.0
TARGET_TRIP_RATIO = 0.6
TARGET_MAP_RATIO = 1.2
TARGET_ARRAY_RATIO = 0.4
TARGET_DASK_RATIO = 1.1
PEER_CHUNKS = (512, 2048, 8192)
"""ProcessPoolExecutor takes 1 if nobody says anything; these are its best ones."""
FAIRNESS = (
    "both: the same number of worker processes on this machine, a no-op function that the workers import,",
    "  the client is one thread of this process; the pool is started and warmed up before the clock starts",
    "submit: N times submit, then every result; round trip: submit and wait, one at a time; map: the results in a list",
    "zcluster: an Executor with its private cluster of one node; its router is a process of its own",
    "joblib: `parallel_config` blocks of four tiny calls each; the peer is joblib's own backend, loky",
)


table = {number: str(number) for number in range(200_000)}
"""A global that tasks read: it travels once, and is looked at for changes at every submit."""


def look_up(number: int) -> str:
    return table[number]


def look_up_rates(pool: Any, count: int) -> dict[str, float]:
    """Look-ups a second in the global table: by `map`, and submitted one by one."""
    assert pool.submit(look_up, 0).result() == "0"
    began = time.perf_counter()
    assert list(pool.map(look_up, range(count))) == [str(number) for number in range(count)]
    mapped = time.perf_counter()
    futures = [pool.submit(look_up, number) for number in range(count)]
    assert [future.result() for future in futures] == [str(number) for number in range(count)]
    return {
        "look_up_map_per_s": count / (mapped - began),
        "look_up_submit_per_s": count / (time.perf_counter() - mapped),
    }


def submit_all(submit: Callable[..., Any], count: int) -> float:
    """Tasks a second: submit `count` no-ops, then collect every result."""
    began = time.perf_counter()
    futures = [submit(noop) for _ in range(count)]
    for future in futures:
        assert future.result() is None
    return count / (time.perf_counter() - began)


def round_trips_us(submit: Callable[..., Any], count: int) -> list[float]:
    clock = time.perf_counter_ns
    trips = []
    for _ in range(count):
        began = clock()
        submit(noop).result()
        trips.append((clock() - began) / 1000)
    return trips


def map_rate(mapper: Callable[..., Any], count: int, chunksize: int | None) -> float:
    more = {} if chunksize is None else {"chunksize": chunksize}
    began = time.perf_counter()
    results = list(mapper(abs, range(count), **more))
    seconds = time.perf_counter() - began
    assert results == list(range(count))
    return count / seconds


def array_ms(submit: Callable[..., Any], size: int) -> float:
    """An array of `size` bytes to a task, and one as large back. benchmarks/big_data.py has more sizes."""
    array, times = numpy.arange(size // 8), []
    for number in range(6):
        array[0] = number
        began = time.perf_counter()
        assert submit(numpy.negative, array).result()[0] == -number
        times.append((time.perf_counter() - began) * 1000)
    return statistics.median(times[1:])


def dask_ms(pool: Any, count: int) -> float:
    """`count` small `dask.delayed` calls, after a few that make the workers import Dask."""
    for calls in (20, count):
        graph = [dask.delayed(abs)(-number) for number in range(calls)]
        began = time.perf_counter()
        assert dask.compute(*graph, scheduler=pool) == tuple(range(calls))
    return (time.perf_counter() - began) * 1000


def second_joblib_block_ms(backend: str, workers: int) -> float:
    """The time of a block that follows an equal one, and so can reuse its workers."""
    for _ in range(2):
        began = time.perf_counter()
        with joblib.parallel_config(backend=backend):
            assert joblib.Parallel(n_jobs=workers)(joblib.delayed(abs)(-number) for number in range(4)) == [0, 1, 2, 3]
    return (time.perf_counter() - began) * 1000


def measure(pool: Any, sizes: dict[str, int]) -> dict[str, Any]:
    """Everything for one pool: anything with `submit` and `map`."""
    for future in [pool.submit(noop) for _ in range(200)]:
        future.result()
    trips = round_trips_us(pool.submit, sizes["trips"])
    return {
        "submit_per_s": submit_all(pool.submit, sizes["submit"]),
        "trip_p50_us": statistics.median(trips),
        "trip_p99_us": statistics.quantiles(trips, n=100)[98],
        "map_1_per_s": map_rate(pool.map, sizes["map_1"], 1),
        "map_64_per_s": map_rate(pool.map, sizes["map"], 64),
        "map_512_per_s": map_rate(pool.map, sizes["map"], 512),
        **look_up_rates(pool, sizes["look_ups"]),
        "array_ms": array_ms(pool.submit, sizes["array_bytes"]),
        "dask_ms": dask_ms(pool, sizes["delayed"]),
    }


def main() -> None:
    parser = options("Python tasks, zcluster beside ProcessPoolExecutor.", rounds=5)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--submit", type=int, default=20_000, help="no-ops submitted in a round")
    arguments = parser.parse_args()
    rounds = 1 if arguments.quick else arguments.rounds
    sizes = {"submit": arguments.submit, "trips": 2000, "map_1": 10_000, "map": 200_000, "look_ups": 1000}
    sizes |= {"array_bytes": 40_000_000, "delayed": 2000}
    if arguments.quick:
        sizes = {name: count // 10 for name, count in sizes.items()}

    def own() -> dict[str, Any]:
        with zcluster.Executor(arguments.workers) as pool:
            return measure(pool, sizes) | {"auto_map_per_s": map_rate(pool.map, sizes["map"], None)}

    def peer() -> dict[str, Any]:
        with ProcessPoolExecutor(arguments.workers) as pool:
            figures = measure(pool, sizes)
            return figures | {"auto_map_per_s": max(map_rate(pool.map, sizes["map"], size) for size in PEER_CHUNKS)}

    known = facts(workers=arguments.workers, rounds=rounds, **sizes)
    say_header("Python tasks", known, FAIRNESS)
    outcomes = alternate(rounds, {"zcluster": own, "ProcessPoolExecutor": peer})
    # Last, because both backends keep their workers, and the threads that go with them.
    backends = {"zcluster": "zcluster", "ProcessPoolExecutor": "loky"}
    blocks = alternate(
        rounds, {who: partial(second_joblib_block_ms, backends[who], arguments.workers) for who in backends}
    )
    for who, times in blocks.items():
        for figures, milliseconds in zip(outcomes[who], times, strict=True):
            figures["joblib_block_ms"] = milliseconds
    report(outcomes)
    write(arguments.json, "tasks", known, outcomes)


def report(outcomes: dict[str, list[dict[str, Any]]]) -> None:
    names = {
        "submit_per_s": "submit, all results back, /s",
        "trip_p50_us": "one round trip p50, us",
        "trip_p99_us": "one round trip p99, us",
        "map_1_per_s": "map chunksize 1, /s",
        "map_64_per_s": "map chunksize 64, /s",
        "map_512_per_s": "map chunksize 512, /s",
        "auto_map_per_s": "map, chunks chosen by zcluster, and the peer's best size, /s",
        "look_up_map_per_s": "map over a global table of 200,000 entries, /s",
        "look_up_submit_per_s": "single submits of the same, /s",
        "array_ms": "an array of 40 MB there and back, ms",
        "dask_ms": "2,000 small dask.delayed calls, ms",
        "joblib_block_ms": "a second joblib block (peer: loky), ms",
    }
    targets = {
        "submit_per_s": (TARGET_SUBMIT_RATIO, False),
        "trip_p50_us": (TARGET_TRIP_RATIO, True),
        "auto_map_per_s": (TARGET_MAP_RATIO, False),
        "array_ms": (TARGET_ARRAY_RATIO, True),
        "dask_ms": (TARGET_DASK_RATIO, True),
    }
    rows = [["", "zcluster", "ProcessPoolExecutor", "ratio", "target"]]
    for name, title in names.items():
        ours, theirs = (median([each[name] for each in outcomes[who]]) for who in outcomes)
        judged = verdict(ours / theirs, *targets[name]) if name in targets else ""
        rows.append([title, f"{ours:,.0f}", f"{theirs:,.0f}", f"{ours / theirs:.2f} x", judged])
    say_table(rows)
    say("")


if __name__ == "__main__":
    main()
