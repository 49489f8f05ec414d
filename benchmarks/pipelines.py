"""Dependent tasks beside Dask, and calls of an actor beside Ray, taking turns.

python benchmarks/pipelines.py [--only graphs memory] [--systems zcluster] [--rounds 1] [--quick] [--json FILE]

It needs Dask and Ray: `bin/test --adapters` installs them, for `.venv.adapters/bin/python`.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import importlib.util
import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import scorecard
from common import facts, median, say_header, write
from scorecard import Experiment, Figures, Target

OWN, DASK, RAY = SYSTEMS = ("zcluster", "Dask", "Ray")
PACKAGES = {DASK: "distributed", RAY: "ray"}
WORKERS = 2
PARTS = 30
MB = 1_000_000
FAIRNESS = (
    f"all: {WORKERS} workers with one thread each, through the system's own client, after a warm-up",
    "every measurement is a fresh program with a fresh system; the system runs in other processes",
    "chain and tree: Dask gets one graph of `dask.delayed`, which costs it less than a `submit` for each task",
    f"memory: {PARTS} tasks return bytes, {PARTS} transform them, {PARTS} measure them, and one adds up the sizes",
)

CHAIN = "a chain of 1,000 dependent empty tasks, ms"
TREE = "a binary tree of tasks over 10,000 numbers, ms"
CALL = "one call of an actor, there and back, µs"
PEAK = "the program's peak memory, with 300 MB of intermediate results, MB"
GROWTH = "… of which the pipeline adds, MB"

TARGETS = (
    Target("chain, to Dask", (CHAIN, OWN), (CHAIN, DASK), 0.2, at_most=True),
    Target("tree, to Dask", (TREE, OWN), (TREE, DASK), 0.2, at_most=True),
    Target("call of an actor, to Ray", (CALL, OWN), (CALL, RAY), 0.5, at_most=True),
)

Submit = Callable[..., Any]
Shape = Callable[[Submit, int], Any]


def increment(number: int) -> int:
    return number + 1


def add(*numbers: int) -> int:
    return sum(numbers)


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def increment(self) -> int:
        self.count += 1
        return self.count


def chain(submit: Submit, length: int) -> Any:
    """Return the last task of a chain, whose result is `length`."""
    last = 0
    for _ in range(length):
        last = submit(increment, last)
    return last


def tree(submit: Submit, leaves: int) -> Any:
    """Return the root of a tree that adds up ones in pairs, whose result is `leaves`."""
    level: list[Any] = [1] * leaves
    while len(level) > 1:
        pairs = zip(level[::2], level[1::2], strict=False)
        level = [submit(add, *pair) for pair in pairs] + level[len(level) // 2 * 2 :]
    return level[0]


def compute_futures(client: Any, shape: Shape, size: int) -> int:
    return shape(client.submit, size).result()


def compute_delayed(shape: Shape, size: int) -> int:
    from dask import delayed

    return shape(lambda function, *args: delayed(function)(*args), size).compute()


def milliseconds(compute: Callable[[int], int], size: int) -> float:
    assert compute(20) == 20
    began = time.perf_counter()
    assert compute(size) == size
    return (time.perf_counter() - began) * 1000


def memory_mb(field: str) -> float:
    """Return a figure of this process from /proc, such as VmHWM, its peak resident memory."""
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) * 1024 / MB


@contextmanager
def own_client() -> Iterator[Any]:
    import zcluster

    with zcluster.LocalCluster(nodes=1, workers=WORKERS) as cluster, cluster.connect() as client:
        yield client


@contextmanager
def dask_client() -> Iterator[Any]:
    """Connect to a Dask whose scheduler has a process of its own, so that it does not count as the program."""
    from distributed import Client

    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    server = context.Process(target=serve_dask, args=(theirs,))
    server.start()
    theirs.close()
    try:
        with Client(ours.recv()) as client:
            yield client
    finally:
        ours.close()
        server.join()


def serve_dask(pipe: Any) -> None:
    from distributed import LocalCluster

    with LocalCluster(
        n_workers=WORKERS,
        threads_per_worker=1,
        host="127.0.0.1",
        dashboard_address="127.0.0.1:0",
        scheduler_kwargs={"dashboard": False},
    ) as cluster:
        pipe.send(cluster.scheduler_address)
        pipe.poll(None)  # until the other end is closed


@dataclass(frozen=True)
class Scenario:
    """The experiments, with all sizes divided by `divisor`."""

    divisor: int

    def graphs(self, name: str) -> Figures:
        shapes = {CHAIN: (chain, 1_000 // self.divisor), TREE: (tree, 10_000 // self.divisor)}
        with own_client() if name == OWN else dask_client() as client:
            compute = partial(compute_futures, client) if name == OWN else compute_delayed
            return {title: milliseconds(partial(compute, shape), size) for title, (shape, size) in shapes.items()}

    def memory(self, name: str) -> Figures:
        part_bytes = 300 * MB // PARTS // self.divisor
        with own_client() if name == OWN else dask_client() as client:
            submit = client.submit if name == OWN else partial(client.submit, pure=False)
            assert chain(submit, 20).result() == 20
            before_mb = memory_mb("VmHWM")
            parts = [submit(os.urandom, part_bytes) for _ in range(PARTS)]
            sizes = [submit(len, submit(bytes.upper, part)) for part in parts]
            assert submit(add, *sizes).result() == PARTS * part_bytes
            return {PEAK: memory_mb("VmHWM"), GROWTH: memory_mb("VmHWM") - before_mb}

    def actor(self, name: str) -> Figures:
        if name == OWN:
            with own_client() as client:
                counter = client.actor(Counter)
                return self._round_trips(lambda: counter.increment().result())
        import ray

        ray.init(
            "local", num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1", logging_level="error"
        )
        try:
            counter = ray.remote(Counter).remote()
            return self._round_trips(lambda: ray.get(counter.increment.remote()))
        finally:
            ray.shutdown()

    def _round_trips(self, call: Callable[[], int]) -> Figures:
        count, trips_ns = 3_000 // self.divisor, []
        for number in range(count):
            began_ns = time.perf_counter_ns()
            assert call() == number + 1
            trips_ns.append(time.perf_counter_ns() - began_ns)
        return {CALL: median(trips_ns[count // 3 :]) / 1000}


def in_fresh_program(experiment: str, quick: bool, name: str) -> Figures:
    """Run this script for one measurement, so that no earlier one has raised its memory or left threads in it."""
    command = [sys.executable, __file__, "--measure", experiment, name, *(["--quick"] if quick else [])]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(output.splitlines()[-1])


def main() -> None:
    names = ("graphs", "memory", "actor")
    parser = scorecard.parser_for("Dependent tasks beside Dask, and an actor beside Ray.", names, SYSTEMS, timed=False)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    parser.set_defaults(rounds=2)  # Dask takes long for the tree
    arguments = parser.parse_args()
    rounds, scenario = (1, Scenario(10)) if arguments.quick else (arguments.rounds, Scenario(1))
    if arguments.measure:
        experiment, name = arguments.measure
        print(json.dumps(getattr(scenario, experiment)(name)))
        return
    packages = {name: package for name, package in PACKAGES.items() if name in arguments.systems}
    for name, package in packages.items():
        if importlib.util.find_spec(package) is None:
            parser.error(f"{name} is not installed: pip install {package}, or leave it out with --systems")
    experiments = {
        "graphs": Experiment(partial(in_fresh_program, "graphs", arguments.quick), (OWN, DASK)),
        "memory": Experiment(partial(in_fresh_program, "memory", arguments.quick), (OWN, DASK), once=True),
        "actor": Experiment(partial(in_fresh_program, "actor", arguments.quick), (OWN, RAY)),
    }
    peers = ", ".join(f"{name} {importlib.metadata.version(package)}" for name, package in packages.items())
    known = facts(peers=peers, rounds=rounds, workers=WORKERS, divisor=scenario.divisor)
    say_header("Pipelines and actors", known, FAIRNESS)
    measured = scorecard.run(experiments, arguments.only, arguments.systems, rounds)
    scorecard.say_results(measured, TARGETS)
    write(arguments.json, "pipelines", known, measured)


if __name__ == "__main__":
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    main()
