"""Programs on the ports of `multiprocessing` and `concurrent.futures` and on the standard modules, with two workers.

The pools are warm. Only `ten_pools` times a whole program, beside standard pools that spawn. `forkserver` and `futures`
have the loads of the page, which are short, pass no `chunksize`, and use Python's default start method on Linux. The
others fork, and `ordinary` is the same as `forkserver` otherwise.
"""

from __future__ import annotations

from functools import partial
from statistics import median

from benchmarks.loads import run_script
from benchmarks.programs import REPEATS, WARM_MAIN, Load
from benchmarks.scorecard import OWN, Experiment, Figures, beside, measure_one
from benchmarks.tasks import POOL

STANDARD = "multiprocessing.Pool"
THREAD = "multiprocessing.pool.ThreadPool(1)"
TEN = "a whole program with ten pools in a row, ms"

RETURNING = """
def double(number): return 2 * number
def difference(left, right): return left - right
def run(pool): return {}
"""
UNORDERED = RETURNING.format("sorted(pool.imap_unordered(double, range(20_000)))")
GENERATOR = RETURNING.format("list(pool.imap(double, (number for number in range(20_000))))")
CHUNKS = RETURNING.format("sorted(pool.imap_unordered(double, range(300_000), 500))")
STARMAP = RETURNING.format("pool.starmap(difference, [(3 * number, number) for number in range(200_000)])")
CALLS = """
def work(number): return {}
def run(pool):
    seen = []
    pending = [pool.apply_async(work, [number], callback={}) for number in range(4_000)]
    return [result.get() for result in pending], len(seen)
"""
RANKS = "ranks = {f'word{number}': number for number in range(100_000)}" + CALLS.format("ranks[f'word{number}']", None)
TEN_POOLS = """
import {imports}
def double(number): return 2 * number
if __name__ == "__main__":
    for length in range(10, 20):
        with {pool} as pool:
            assert pool.map(double, range(length)) == list(range(0, 2 * length, 2))
"""

LOADS = {
    "unordered": Load("imap_unordered of tiny calls, ms", UNORDERED, 0.1),
    "generator": Load("imap of tiny calls from a generator, ms", GENERATOR, 0.1),
    "chunks": Load("imap_unordered with equal chunks, ms", CHUNKS, 1.5),
    "starmap": Load("starmap, ms", STARMAP, 1.5),
    "apply": Load("apply_async, ms", CALLS.format("2 * number", None), 1.0),
    "callback": Load("apply_async with a callback, ms", CALLS.format("2 * number", "seen.append"), 1.0),
    "global_dict": Load("apply_async that reads a global dict of 100,000 entries, ms", RANKS, 1.0),
}

COMPUTING = """
def compute(steps): return sum(range(steps))
def run(pool): return list(pool.map(compute, [200_000] * 64))
"""
RECORDS = """
def rate(user): return {**user, "score": user["id"] / 7}
def run(pool): return pool.map(rate, [{"id": number, "name": f"user {number}"} for number in range(30_000)])
"""
ARRAYS = """
import numpy
images = [numpy.full((1000, 1000), float(number)) for number in range(16)]
def invert(image): return 255 - image
def run(pool): return [float(image.sum()) for image in pool.map(invert, images)]
"""
OPTIMIZING = """
from benchmarks import pool_loops
def run(pool): return pool_loops.{}(20, pool, 40, lambda: None).tolist()
"""
ORDINARY = {
    "map of 30,000 dicts, ms": RECORDS,
    "map of 16 arrays of 8 MB, ms": ARRAYS,
    "imap of 2,000 tiny calls, ms": RETURNING.format("list(pool.imap(double, range(2_000)))"),
    "200 calls of apply in a row, ms": RETURNING.format("[pool.apply(double, [number]) for number in range(200)]"),
    "a burst of 4,000 calls of apply_async, ms": CALLS.format("2 * number", None),
    "40 steps of emcee, ms": OPTIMIZING.format("sample"),
}
SUBMITTING = "[future.result() for future in [pool.submit(double, number) for number in range(2_000)]]"
FUTURES = {
    "2,000 calls of submit, ms": RETURNING.format(SUBMITTING),
    "a map of 64 calls that compute, ms": COMPUTING,
}
ORDINARY_REPEATS = 3


def pool_source(system: str, start_method: str) -> dict[str, str]:
    """Return the modules that a script imports, and the expression for its pool."""
    module = "zcluster.multiprocessing" if system == OWN else "multiprocessing"
    return {"imports": f"multiprocessing.pool, {module}", "pool": f"{module}.get_context({start_method!r}).Pool(2)"}


def warm_ms(source: str, system: str, repeats: float, start_method: str = "fork") -> float:
    main = WARM_MAIN.format(repeats=max(1, round(repeats)), thread=THREAD, **pool_source(system, start_method))
    return 1000 * float(run_script(source + main)[1])


def warm(load: Load, system: str, scale: float) -> Figures:
    return {load.title: warm_ms(load.source, system, REPEATS * scale)}


def under(start_method: str, title: str) -> str:
    return title if start_method == "fork" else f"under {start_method}, {title}"


def ordinary(start_method: str, system: str, scale: float) -> Figures:
    repeats = ORDINARY_REPEATS * scale
    return {
        under(start_method, title): warm_ms(source, system, repeats, start_method) for title, source in ORDINARY.items()
    }


def futures(system: str, scale: float) -> Figures:
    module = "zcluster.futures" if system == OWN else "concurrent.futures"
    main = WARM_MAIN.format(
        repeats=max(1, round(ORDINARY_REPEATS * scale)),
        imports=module,
        pool=f"{module}.ProcessPoolExecutor(2)",
        thread="concurrent.futures.ThreadPoolExecutor(1)",
    )
    return {title: 1000 * float(run_script(source + main)[1]) for title, source in FUTURES.items()}


def ten_pools(system: str, scale: float) -> Figures:
    source = TEN_POOLS.format(**pool_source(system, "fork" if system == OWN else "spawn"))
    run_script(source)  # fills the caches
    return {TEN: 1000 * median(run_script(source)[0] for _ in range(max(1, round(3 * scale))))}


EXPERIMENTS = {
    **{
        name: Experiment(partial(warm, load), (OWN, STANDARD), targets=[beside(load.title, STANDARD, load.target)])
        for name, load in LOADS.items()
    },
    "ordinary": Experiment(partial(ordinary, "fork"), (OWN, STANDARD)),
    "forkserver": Experiment(partial(ordinary, "forkserver"), (OWN, STANDARD)),
    "futures": Experiment(futures, (OWN, POOL)),
    "ten_pools": Experiment(ten_pools, (OWN, STANDARD), targets=[beside(TEN, STANDARD, 1.8)]),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
