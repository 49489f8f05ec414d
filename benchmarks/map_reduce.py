"""`map_reduce` beside Dask's bags, taking turns; and its time and memory on ten times the input.

python benchmarks/map_reduce.py [--only words sums scale] [--systems zcluster] [--rounds 1] [--quick] [--json FILE]

It needs Dask: `pip install dask`.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import multiprocessing
import operator
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate
from pathlib import Path

import psutil
import scorecard
from common import facts, say_header, write
from pipelines import DASK, MB, OWN, WORKERS, own_client
from scorecard import Experiment, Figures, Target

import zcluster

DEFAULTS = "Dask-defaults"
SYSTEMS = (OWN, DASK, DEFAULTS)
LINES = 1_200_000
WORDS_PER_LINE = 8
VOCABULARY = 50_000
KEYS = 500_000
FACTOR = 10
FAIRNESS = (
    f"both: {WORKERS} worker processes with one thread each, after a warm-up; the workers read the same file",
    "the time ends when the program has seen every (key, value)",
    f"words: {WORDS_PER_LINE} a line, from {VOCABULARY:,} by Zipf's law; sums: lines of `key,number`",
    "Dask: its default scheduler for bags on a pool that is already running, with one partition for each worker",
    "Dask-defaults: the same bags with a plain compute(num_workers=2), which starts its pool and sends tasks in sixes",
    f"{FACTOR} times the input: the same words; {FACTOR} times the keys",
)

WORDS = "word count, 1.2 million lines, s"
SUMS = "sum by 500,000 keys, 1.2 million lines, s"
MORE_WORDS = "word count, 12 million lines, s"
MORE_SUMS = "sum by 5 million keys, 12 million lines, s"
PEAK = "peak memory of the largest process in these two, MB"

TARGETS = (
    Target("word count, to Dask's frequencies", (WORDS, OWN), (WORDS, DASK), 0.8, at_most=True),
    Target("sums, to Dask's foldby", (SUMS, OWN), (SUMS, DASK), 0.5, at_most=True),
    Target("word count, to Dask with its defaults", (WORDS, OWN), (WORDS, DEFAULTS), 0.8, at_most=True),
    Target("sums, to Dask with its defaults", (SUMS, OWN), (SUMS, DEFAULTS), 0.5, at_most=True),
    Target("word count of ten times the input", (MORE_WORDS, OWN), (WORDS, OWN), 12, at_most=True),
    Target("sums of ten times the input", (MORE_SUMS, OWN), (SUMS, OWN), 12, at_most=True),
    Target("memory of a process, MB", (PEAK, OWN), None, 300, at_most=True),
)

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


def on_zcluster(client: zcluster.Client, job: str, path: Path) -> Pairs:
    return client.map_reduce(words_of if job == WORDS else amount_of, total, zcluster.lines(path), combine=total)


def on_dask(pool: ProcessPoolExecutor | None, job: str, path: Path) -> Pairs:
    import dask.bag

    lines = dask.bag.read_text(path, blocksize=-(-path.stat().st_size // WORKERS))
    if job == WORDS:
        pairs = lines.map(str.split).flatten().frequencies()
    else:
        pairs = lines.map(parse).foldby(operator.itemgetter(0), add_amount, 0, operator.add, 0)
    if pool is None:
        return pairs.compute(num_workers=WORKERS)
    # By default the scheduler sends six tasks at a time to one process, which would leave the other idle.
    return pairs.compute(scheduler="processes", pool=pool, chunksize=1)


def dask_pool() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn"))


class Scenario:
    """The experiments, with all sizes divided by `divisor`. Inputs are written to `directory` on first use."""

    def __init__(self, directory: Path, divisor: int) -> None:
        self._directory = directory
        self._lines = LINES // divisor
        self._keys = KEYS // divisor

    def _input(self, job: str, factor: int) -> Path:
        path = self._directory / f"{job.split(maxsplit=1)[0]}-{factor}.txt"
        if path.exists():
            return path
        with path.open("w") as file:
            if factor == 1:
                file.writelines(self._word_lines() if job == WORDS else self._amount_lines())
            for copy in range(factor if factor > 1 else 0):
                with self._input(job, 1).open() as original:
                    if job == WORDS:
                        shutil.copyfileobj(original, file)
                    else:
                        file.writelines(f"{copy}{line}" for line in original)
        return path

    def _word_lines(self) -> Iterator[str]:
        choose = random.Random(1)
        words = [
            "".join(choose.choices("abcdefghijklmnopqrstuvwxyz", k=choose.randint(3, 9))) for _ in range(VOCABULARY)
        ]
        weights = list(accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))
        quarter = [choose.choices(words, cum_weights=weights, k=WORDS_PER_LINE) for _ in range(self._lines // 4)]
        yield from [" ".join(line) + "\n" for line in quarter] * 4  # drawing takes longer than counting

    def _amount_lines(self) -> Iterator[str]:
        """Every key occurs, and the numbers add up to 100 for each pair of lines."""
        for number in range(self._lines):
            key = number if number < self._keys else hash((number, 1))
            yield f"user{key * 7919 % self._keys},{30 + number % 2 * 40}\n"

    def _seconds(self, run: Callable[[str, Path], Pairs], job: str, factor: int) -> float:
        path, warm_up = self._input(job, factor), self._directory / "warm-up.txt"
        warm_up.write_text("a,1\n" * 10_000)
        list(run(job, warm_up))
        began = time.perf_counter()
        reached = sum(value for _, value in run(job, path))
        seconds = time.perf_counter() - began
        assert reached == factor * self._lines * (WORDS_PER_LINE if job == WORDS else 50)
        return seconds

    def compare(self, job: str, name: str) -> Figures:
        if name == DEFAULTS:
            return {job: self._seconds(partial(on_dask, None), job, 1)}
        with own_client() if name == OWN else dask_pool() as client:
            return {job: self._seconds(partial(on_zcluster if name == OWN else on_dask, client), job, 1)}

    def scale(self, name: str) -> Figures:
        with own_client() as client, peak_memory() as peaks_mb:
            run = partial(on_zcluster, client)
            figures = {MORE_WORDS: self._seconds(run, WORDS, FACTOR), MORE_SUMS: self._seconds(run, SUMS, FACTOR)}
        return {**figures, PEAK: max(peaks_mb)}


@contextmanager
def peak_memory() -> Iterator[list[float]]:
    """Give a list that receives the peak resident memory of this process and of each of its descendants."""
    peaks_mb: list[float] = []
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak of earlier experiments
    yield peaks_mb
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(OSError):  # it has ended
            status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
            peaks_mb += [int(line.split()[1]) * 1024 / MB for line in status if line.startswith("VmHWM")]
    assert len(peaks_mb) > 2 * WORKERS, "the runners were not found"


def main() -> None:
    parser = scorecard.parser_for("map_reduce beside Dask's bags.", ("words", "sums", "scale"), SYSTEMS, timed=False)
    arguments = parser.parse_args()
    rounds, divisor = (1, 20) if arguments.quick else (arguments.rounds, 1)
    with_dask = arguments.systems != [OWN]
    if with_dask and importlib.util.find_spec("dask") is None:
        parser.error("Dask is not installed: pip install dask, or leave it out with --systems")
    peers = f"Dask {importlib.metadata.version('dask')}" if with_dask else ""
    known = facts(peers=peers, rounds=rounds, workers=WORKERS, divisor=divisor)
    say_header("Map-reduce", known, FAIRNESS)
    with tempfile.TemporaryDirectory(prefix="zcluster-bench-") as directory:
        scenario = Scenario(Path(directory), divisor)
        experiments = {
            "words": Experiment(partial(scenario.compare, WORDS), SYSTEMS),
            "sums": Experiment(partial(scenario.compare, SUMS), SYSTEMS),
            "scale": Experiment(scenario.scale, (OWN,), once=True),
        }
        measured = scorecard.run(experiments, arguments.only, arguments.systems, rounds)
    scorecard.say_results(measured, TARGETS)
    write(arguments.json, "map_reduce", known, measured)


if __name__ == "__main__":
    main()
