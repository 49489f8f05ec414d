"""Ordinary programs on `Executor` and on `ProcessPoolExecutor`, each with two workers.

Every load is a script of its own, so its functions and classes are in `__main__`, and it has no other load's globals.
The pools are warm, the standard one forks, and the results must equal those of a thread. Only `one_executor` times a
whole program, from the start of Python to its exit, beside a pool that spawns.
"""

from __future__ import annotations

from functools import partial
from statistics import median
from typing import NamedTuple

from benchmarks.loads import run_script
from benchmarks.scorecard import OWN, Experiment, Figures, beside, measure_one
from benchmarks.tasks import POOL

REPEATS = 7
WHOLE = "a whole program with one executor, ms"
THREAD = "concurrent.futures.ThreadPoolExecutor(1)"
UNTRACKED = "track_changes=False"

SUBMITS = """
def run(pool):
    futures = [pool.submit({}, number) for number in range({})]
    return [future.result() for future in futures]
"""
PARTIAL = """
import functools
def line(slope, x, intercept): return slope * x + intercept
steep = functools.partial(line, 3, intercept=1)
""" + SUBMITS.format("steep", 2_000)
METHOD = """
class Model:
    def __init__(self): self.weights = [0.5, 1.5, 2.5]
    def predict(self, x): return x * sum(self.weights)
model = Model()
""" + SUBMITS.format("model.predict", 2_000)
DICTIONARY = """
ranks = {f"word{number}": number for number in range(100_000)}
def rank_of(number): return ranks[f"word{number}"]
""" + SUBMITS.format("rank_of", 300)
ROWS = """
goods = [{"id": number, "name": f"good {number}", "price": number / 4} for number in range(20_000)]
def price_of(number): return goods[number]["price"]
""" + SUBMITS.format("price_of", 300)
LOOP = """
options = dict(weight=3)
def weigh(number): return options["weight"] * number
def run(pool):
    global weights
    {}
    for number in range(1_000):
        weights.append(pool.submit(weigh, number).result())
    return weights.copy()
"""
EARLIER_LIST = "weights = []" + LOOP.format("weights.clear()")
LATER_LIST = LOOP.format("weights = []")
POINTS = """
import collections, dataclasses
{}
def shift(point): return Point(point.x + 1, 2 * point.y)
def run(pool):
    shifted = pool.map(shift, [Point(number, number / 2) for number in range(20_000)], chunksize=500)
    return [(point.x, point.y) for point in shifted]
"""
NAMED_TUPLES = POINTS.format("Point = collections.namedtuple('Point', 'x y')")
OBJECTS = POINTS.format("class Point:\n    def __init__(self, x, y): self.x, self.y = x, y")
DATACLASSES = POINTS.format("@dataclasses.dataclass({})\nclass Point: x: int; y: float")

WARM_MAIN = """
def main():
    import concurrent.futures, statistics, time, {imports}
    seconds = []
    with {pool} as pool:
        first = run(pool)
        for _ in range({repeats}):
            began = time.perf_counter()
            results = run(pool)
            seconds.append(time.perf_counter() - began)
            assert results == first
            del results
    with {thread} as thread:
        assert run(thread) == first
    print(statistics.median(seconds))
if __name__ == "__main__":
    main()
"""
WHOLE_PROGRAM = """
import {imports}
def square(number): return number * number
if __name__ == "__main__":
    with {pool} as pool:
        assert sum(pool.map(square, range(10))) == 285
"""


class Load(NamedTuple):
    """A script that defines `run(pool)`. Its `target` is a multiple of the standard pool's time."""

    title: str
    source: str
    target: float
    options: str = ""  # of `Executor`


LOADS = {
    "partial": Load("submits of a partial, ms", PARTIAL, 1.0),
    "method": Load("submits of a bound method, ms", METHOD, 1.5),
    "named_tuples": Load("a map of named tuples, ms", NAMED_TUPLES, 1.2),
    "objects": Load("a map of plain objects, ms", OBJECTS, 1.5),
    "dataclasses": Load("a map of dataclasses, ms", DATACLASSES.format(""), 1.5),
    "slotted": Load("a map of slotted dataclasses, ms", DATACLASSES.format("slots=True"), 2.0),
    "frozen": Load("a map of frozen slotted dataclasses, ms", DATACLASSES.format("slots=True, frozen=True"), 2.0),
    "global_dict": Load("submits that read a global dict of 100,000 entries, ms", DICTIONARY, 1.0, UNTRACKED),
    "global_rows": Load("submits that read 20,000 global rows, ms", ROWS, 1.0, UNTRACKED),
    "earlier_list": Load("a loop that fills a global list, ms", EARLIER_LIST, 1.0, UNTRACKED),
    "later_list": Load("a loop that fills a global list made after the pool, ms", LATER_LIST, 1.0, UNTRACKED),
}


def pool_source(system: str, start_method: str, options: str = "") -> dict[str, str]:
    """Return the modules that a script imports, and the expression for its pool."""
    if system == OWN:
        return {"imports": "zcluster", "pool": f"zcluster.Executor(2, {options})"}
    pool = f"concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context({start_method!r}))"
    return {"imports": "concurrent.futures, multiprocessing", "pool": pool}


def warm(load: Load, system: str, scale: float) -> Figures:
    pool = pool_source(system, "fork", load.options)
    main = WARM_MAIN.format(repeats=max(1, round(REPEATS * scale)), thread=THREAD, **pool)
    return {load.title: 1000 * float(run_script(load.source + main)[1])}


def one_executor(system: str, scale: float) -> Figures:
    source = WHOLE_PROGRAM.format(**pool_source(system, "spawn"))
    run_script(source)  # fills the caches
    return {WHOLE: 1000 * median(run_script(source)[0] for _ in range(max(1, round(REPEATS * scale))))}


EXPERIMENTS = {
    name: Experiment(partial(warm, load), (OWN, POOL), targets=[beside(load.title, POOL, load.target)])
    for name, load in LOADS.items()
} | {"one_executor": Experiment(one_executor, (OWN, POOL), targets=[beside(WHOLE, POOL, 3.3)])}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
