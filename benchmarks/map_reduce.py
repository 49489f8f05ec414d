"""`map_reduce` beside Dask's bags.

Both have two worker processes that read the same file, and the time ends when the program has seen every result. The
words are eight a line, drawn from 50,000 by Zipf's law. Dask is tuned: its pool is already running, and each worker
gets one partition.

Each pair that a mapper yields costs time, so a mapper should sum within an item. Dask's `frequencies` makes no pairs.
"""

from __future__ import annotations

import multiprocessing
import operator
import random
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import accumulate
from pathlib import Path

import psutil

import zcluster
from benchmarks import loads
from benchmarks.loads import WORKERS
from benchmarks.scorecard import OWN, Experiment, Figures, beside, measure_one

REDUCER, DASK = "zcluster-reducer", "Dask"
"""`OWN` uses `fold`."""
LINES = 1_200_000
WORDS_PER_LINE = 8
VOCABULARY = 50_000
KEYS = 500_000

WORDS = "word count, 1.2 million lines, s"
SUMS = "sum by 500,000 keys, 1.2 million lines, s"
PEAK = "peak memory of the largest process in that sum, MB"

Pairs = Iterable[tuple[str, int]]


def words_of(line: str) -> Pairs:
    for word in line.split():
        yield word, 1


def parse(line: str) -> tuple[str, int]:
    key, number = line.split(",")
    return key, int(number)


def amount_of(line: str) -> Pairs:
    key, number = line.split(",")
    yield key, int(number)


def total(key: str, numbers: list[int]) -> int:
    return sum(numbers)


def add_amount(subtotal: int, pair: tuple[str, int]) -> int:
    return subtotal + pair[1]


def with_fold(client: zcluster.Client, job: str, path: Path) -> Pairs:
    return client.map_reduce(words_of if job == WORDS else amount_of, zcluster.lines(path), fold=operator.add)


def with_reducer(client: zcluster.Client, job: str, path: Path) -> Pairs:
    return client.map_reduce(words_of if job == WORDS else amount_of, total, zcluster.lines(path), combine=total)


def on_dask(pool: ProcessPoolExecutor, job: str, path: Path) -> Pairs:
    import dask.bag

    lines = dask.bag.read_text(path, blocksize=-(-path.stat().st_size // WORKERS))
    if job == WORDS:
        pairs = lines.map(str.split).flatten().frequencies()
    else:
        pairs = lines.map(parse).foldby(operator.itemgetter(0), add_amount, 0, operator.add, 0)
    # By default the scheduler sends six tasks at a time to one process, which would leave the other idle.
    return pairs.compute(scheduler="processes", pool=pool, chunksize=1)


def word_lines(count: int) -> Iterator[str]:
    choose = random.Random(1)
    words = ["".join(choose.choices("abcdefghijklmnopqrstuvwxyz", k=choose.randint(3, 9))) for _ in range(VOCABULARY)]
    weights = list(accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))
    quarter = [" ".join(choose.choices(words, cum_weights=weights, k=WORDS_PER_LINE)) + "\n" for _ in range(count // 4)]
    yield from quarter * 4  # drawing takes longer than counting


def amount_lines(count: int) -> Iterator[str]:
    """Every key occurs, and the numbers add up to 100 for each pair of lines."""
    keys = count * KEYS // LINES
    for number in range(count):
        key = number if number < keys else hash((number, 1))
        yield f"user{key * 7919 % keys},{30 + number % 2 * 40}\n"


def input_file(name: str, lines: Iterable[str]) -> Path:
    """Write the file, unless an earlier measurement of this run has done so."""
    path = loads.inputs_directory() / f"zcluster-bench-{name}.txt"
    if not path.exists():
        with path.with_suffix(".part").open("w") as file:
            file.writelines(lines)
        path.with_suffix(".part").rename(path)
    return path


def measure(job: str, system: str, scale: float) -> Figures:
    count = int(LINES * scale)
    lines = word_lines if job == WORDS else amount_lines
    path, warm_up = input_file(f"{lines.__name__}-{count}", lines(count)), input_file("warm-up", ["a,1\n"] * 10_000)
    run = {OWN: with_fold, REDUCER: with_reducer, DASK: on_dask}[system]
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(WORKERS, spawn) if system == DASK else loads.task_client() as client:
        list(run(client, job, warm_up))
        began = time.perf_counter()
        reached = sum(value for _, value in run(client, job, path))
        figures: Figures = {job: time.perf_counter() - began}
        assert reached == count * (WORDS_PER_LINE if job == WORDS else 50)
        if job == SUMS:
            program = psutil.Process()
            figures[PEAK] = loads.memory_mb(process.pid for process in (program, *program.children(recursive=True)))
    return figures


SYSTEMS = (OWN, DASK, REDUCER)
EXPERIMENTS = {
    "words": Experiment(
        partial(measure, WORDS),
        SYSTEMS,
        targets=[beside(WORDS, DASK, 0.8, system, main=True) for system in (OWN, REDUCER)],
    ),
    "sums": Experiment(partial(measure, SUMS), SYSTEMS, targets=[beside(SUMS, DASK, 0.5)]),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
