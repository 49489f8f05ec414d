"""Ordinary work on `zcluster.Executor`, in the time of ProcessPoolExecutor. Below 1, zcluster is faster.

Each cell is a way to call, a kind of data, its direction, and a task's time. Both pools have two warm workers, get the
same calls and `chunksize`, and take turns in every cell. A figure is the median ratio of the rounds.
"""

from __future__ import annotations

import multiprocessing
import re
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy
from scipy.integrate import quad_vec

sys.path.append(str(Path(__file__).resolve().parent.parent))  # behind the package of a baseline

import zcluster
from benchmarks import common

TARGET = 1.2
Work = Callable[[Executor], Any]


@dataclass
class Point:
    number: int
    label: str


CALLS = {
    "one at a time": (1, {}),
    "map of 2": (2, {}),
    "map of 16": (16, {}),
    "map of 200": (200, {}),
    "map of 30,000 by 1,000": (30_000, {"chunksize": 1_000}),
}


def take(item: Any) -> int:
    return 1


def echo(item: Any) -> Any:
    return item


def compute(steps: int) -> int:
    return sum(range(steps))


def waves(place: float) -> Any:
    return numpy.sin(numpy.arange(1, 20) * place) / (1 + place)


def pole(place: float) -> float:
    """`quad_vec` halves one interval at a time, so its maps are as short as can be."""
    return place**-0.5


def integrate(function: Callable[[float], Any], pool: Executor) -> Any:
    return quad_vec(function, 0, 10, workers=pool.map)[0]


def call(function: Callable[[Any], Any], items: list[Any], options: dict[str, int], pool: Executor) -> Any:
    if len(items) == 1:
        return pool.submit(function, items[0]).result()
    return list(pool.map(function, items, **options))


def cells() -> Iterator[tuple[str, Work]]:
    # As globals, these lambdas would be checked for changes at each submit, in some cells and not in others.
    small = {
        "number": lambda number: number,
        "dict": lambda number: {"id": number, "name": f"user {number}", "score": number / 7},
        "nested dict": lambda number: {"id": number, "tags": ["a", str(number)], "place": {"x": 1.5, "y": number}},
        "object": lambda number: Point(number, "point"),
        "80 B array": lambda number: numpy.full(10, number),
    }
    large = {
        "10 kB text": lambda number: f"{number:10}" * 1_000,
        "100 kB text": lambda number: f"{number:10}" * 10_000,
        "100 kB array": lambda number: numpy.full(12_500, number),
        "1 MB text": lambda number: f"{number:10}" * 100_000,
    }
    began = time.process_time()
    compute(2_000_000)
    steps_per_ms = 2_000 / (time.process_time() - began)
    for way, (length, options) in CALLS.items():
        kinds = small if options else small | large
        for (kind, make), (direction, function) in product(kinds.items(), {"in": take, "in and out": echo}.items()):
            yield f"{way}, {kind} {direction}", partial(call, function, list(map(make, range(length))), options)
        for task_ms in () if options else (0.1, 0.5, 2):
            yield f"{way}, tasks of {task_ms} ms", partial(call, compute, [int(task_ms * steps_per_ms)] * length, {})
    for function in (waves, pole):
        yield f"quad_vec({function.__name__}, workers=pool.map)", partial(integrate, function)


def mean_ms(work: Work, pool: Executor, seconds: float) -> float:
    """Repeat the work for `seconds`, and return its mean time."""
    began, count = time.perf_counter(), 0
    while not count or time.perf_counter() - began < seconds:
        work(pool)
        count += 1
    return (time.perf_counter() - began) / count * 1000


def measure(work: Work, ours: Executor, theirs: Executor, rounds: int, seconds: float) -> dict[str, list[float]]:
    numpy.testing.assert_equal(work(ours), work(theirs))
    times: dict[Executor, list[float]] = {ours: [], theirs: []}
    for number in range(1 + rounds):  # the first is a warm-up
        for pool in (ours, theirs) if number % 2 else (theirs, ours):
            times[pool].append(mean_ms(work, pool, seconds))
    own_ms, peer_ms = times[ours][1:], times[theirs][1:]
    return {"own_ms": own_ms, "peer_ms": peer_ms, "ratios": list(numpy.divide(own_ms, peer_ms))}


def main() -> None:
    parser = common.options(__doc__, rounds=5)
    parser.add_argument("--only", default="", metavar="PATTERN", help="measure the cells that match this expression")
    parser.add_argument("--seconds", type=float, default=0.1, help="the time of one pool in a round of a cell")
    arguments = parser.parse_args()
    rounds, seconds = (1, 0.0) if arguments.quick else (arguments.rounds, arguments.seconds)
    facts = common.facts(rounds=rounds)
    common.say_header("ms for zcluster, ms for ProcessPoolExecutor, and their ratio", facts, [])
    measured = {}
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as theirs:
        theirs.submit(take, 0).result()  # it forks now, before zcluster starts threads
        with zcluster.Executor(2) as ours:
            for name, work in cells():
                if re.search(arguments.only, name):
                    cell = measured[name] = measure(work, ours, theirs, rounds, seconds)
                    own_ms, peer_ms = common.median(cell["own_ms"]), common.median(cell["peer_ms"])
                    common.say(f"{name:50} {own_ms:8.2f} {peer_ms:8.2f}   {common.spread(cell['ratios'], 2)}")
    ratios = {name: common.median(cell["ratios"]) for name, cell in measured.items()}
    ranked = sorted(ratios, key=ratios.__getitem__)
    common.say("", f"{sum(ratio <= TARGET for ratio in ratios.values())} of {len(ratios)} cells are within {TARGET}")
    if ranked:
        common.say(f"best:  {ratios[ranked[0]]:.2f}  {ranked[0]}", f"worst: {ratios[ranked[-1]]:.2f}  {ranked[-1]}")
    common.write(arguments.json, "pool_grid", facts, measured)


if __name__ == "__main__":
    main()
