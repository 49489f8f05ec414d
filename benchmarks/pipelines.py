"""Dependent tasks beside Dask.

Both have two workers in other processes, and are warmed up. For the chain and the tree, Dask gets one graph of
`dask.delayed`, which costs it less than a `submit` for each task. For the memory, 30 tasks return bytes, 30 transform
them, 30 measure them, and one adds up the sizes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from benchmarks import loads
from benchmarks.peers import dask
from benchmarks.scorecard import OWN, Experiment, Figures, beside, measure_one

DASK = "Dask"
PARTS = 30

CHAIN = "a chain of 1,000 dependent empty tasks, ms"
TREE = "a binary tree of tasks over 2,000 numbers, ms"
PEAK = "the program's peak memory, with 300 MB of intermediate results, MB"

Submit = Callable[..., Any]
Shape = Callable[[Submit, int], Any]


def increment(number: int) -> int:
    return number + 1


def add(*numbers: int) -> int:
    return sum(numbers)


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


def memory_mb(submit: Submit, size_bytes: int) -> float:
    parts = [submit(os.urandom, size_bytes // PARTS) for _ in range(PARTS)]
    sizes = [submit(len, submit(bytes.upper, part)) for part in parts]
    assert submit(add, *sizes).result() == size_bytes
    return loads.memory_mb([os.getpid()])


def graphs(system: str, scale: float) -> Figures:
    shapes = {CHAIN: (chain, int(1_000 * scale)), TREE: (tree, int(2_000 * scale))}
    with loads.task_client() if system == OWN else dask.client() as client:
        submit = client.submit if system == OWN else partial(client.submit, pure=False)
        peak_mb = memory_mb(submit, int(300 * scale) * loads.MB)  # first, because the graphs take memory too
        compute = partial(compute_futures, client) if system == OWN else compute_delayed
        times = {title: milliseconds(partial(compute, shape), size) for title, (shape, size) in shapes.items()}
    return {**times, PEAK: peak_mb}


EXPERIMENTS = {"graphs": Experiment(graphs, (OWN, DASK), targets=[beside(CHAIN, DASK, 0.2), beside(TREE, DASK, 0.2)])}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
