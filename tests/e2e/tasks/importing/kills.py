"""Kill the workers of both ports at random moments, and count the runs of each call.

    python -m tests.e2e.tasks.importing.kills METHOD KILLS [SEED]

It writes to the current directory, and prints its counts. The seed fixes the loads and the kills, but not the timing.
"""

import faulthandler
import os
import random
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import zcluster
import zcluster.multiprocessing as mp
from zcluster.futures import ProcessPoolExecutor
from zcluster.futures.process import BrokenProcessPool

RUNS = "runs"
RECORD = b"%7d\n"
HANG_S = 90
SIZES = {"tiny": [0], "medium": [2_000, 70_000, 300_000], "large": [1_200_000], "mixed": [0] * 20 + [20_000, 1_200_000]}
CALLS = {"tiny": 2000, "medium": 300, "large": 30, "mixed": 300}


class Load(NamedTuple):
    use: str
    workers: int
    tasks_per_child: int | None
    chunksize: int
    items: list  # for each call: its number, its argument, the size of its result, and its seconds


def value_of(number, size):
    return number.to_bytes(4) * (size // 4)


def call(item):
    number, argument, result_size, seconds = item
    file = os.open(RUNS, os.O_WRONLY | os.O_APPEND)
    os.write(file, RECORD % number)
    os.close(file)
    assert argument == value_of(number, len(argument))
    if seconds:
        time.sleep(seconds)
    return number, value_of(number, result_size)


def draw_load(rng, use):
    arguments, results = rng.choices(list(SIZES), [3, 1, 1, 1], k=2)
    count = min(CALLS[arguments], CALLS[results])
    chunksize = rng.choice([1, 1, 5]) if "map" in use else 1
    may_replace = use in POOL_USES or mp.get_start_method() != "fork"
    tasks_per_child = count // chunksize // rng.randint(2, 6) if may_replace and rng.random() < 0.25 else None
    durations = rng.choice([[0], [0], [0] * 100 + [0.02], [0.0002]])
    items = [
        (number, value_of(number, rng.choice(SIZES[arguments])), rng.choice(SIZES[results]), rng.choice(durations))
        for number in range(count)
    ]
    return Load(use, rng.randint(1, 3), tasks_per_child, chunksize, items)


@contextmanager
def killing(rng, calls, kills_max):
    """Kill workers from a thread, each after a random number of calls. Yield the list of the victims."""
    victims, is_over = [], threading.Event()
    plan = sorted((rng.randrange(calls), rng.random() * 0.002, rng.random()) for _ in range(kills_max))

    def kill():
        for begun, pause_s, which in plan:
            while os.path.getsize(RUNS) < begun * len(RECORD % 0) and not is_over.wait(0.0005):
                pass
            if is_over.wait(pause_s):
                return
            if workers := [one for one in mp.active_children() if one not in victims]:
                victims.append(workers[int(which * len(workers))])
                with suppress(ValueError):  # the pool has closed the process
                    victims[-1].kill()

    thread = threading.Thread(target=kill)
    thread.start()
    try:
        yield victims
    finally:
        is_over.set()
        thread.join()


def outcome(get, expected=zcluster.WorkerDied):
    """Return the result, or None for the expected error."""
    with suppress(expected):
        return get()


def by_apply_async(pool, load):
    return [outcome(result.get) for result in [pool.apply_async(call, [item]) for item in load.items]]


def by_map(pool, load):
    parts = [load.items[start : start + 50] for start in range(0, len(load.items), 50)]
    results = [pool.map_async(call, part, load.chunksize) for part in parts]
    return [
        one for part, result in zip(parts, results, strict=True) for one in outcome(result.get) or [None] * len(part)
    ]


def read_all(results, load):
    """With chunks, the first error ends the iterator, as in the standard pool."""
    found = []
    with suppress(StopIteration):
        while True:
            found.append(outcome(results.__next__))
    assert len(found) == len(load.items) or (load.chunksize > 1 and found[-1] is None)
    return found


def by_imap(pool, load):
    return read_all(pool.imap(call, iter(load.items), load.chunksize), load)


def by_imap_unordered(pool, load):
    found = read_all(pool.imap_unordered(call, iter(load.items), load.chunksize), load)
    by_number = {one[0]: one for one in found if one}
    assert len(by_number) == len(found) - found.count(None), "a result came twice"
    return [by_number.get(number) for number in range(len(load.items))]


def by_submit(executor, load):
    futures = []
    with suppress(BrokenProcessPool):
        futures += (executor.submit(call, item) for item in load.items)
    return [outcome(future.result, BrokenProcessPool) for future in futures]


def by_executor_map(executor, load):
    found = []
    with suppress(BrokenProcessPool):
        found += executor.map(call, load.items, chunksize=load.chunksize)
    return found


POOL_USES = {"apply_async": by_apply_async, "map": by_map, "imap": by_imap, "imap_unordered": by_imap_unordered}
EXECUTOR_USES = {"submit": by_submit, "executor.map": by_executor_map}


def run_load(rng, load):
    """Return the results in the order of the calls, with None for each lost one, and the killed workers."""
    if load.use in EXECUTOR_USES:
        executor = ProcessPoolExecutor(load.workers, max_tasks_per_child=load.tasks_per_child)
        with executor, killing(rng, len(load.items), 1) as victims:
            return EXECUTOR_USES[load.use](executor, load), victims
    with mp.Pool(load.workers, maxtasksperchild=load.tasks_per_child) as pool:
        with killing(rng, len(load.items), rng.randint(1, 8)) as victims:
            results = POOL_USES[load.use](pool, load)
        pool.close()
        pool.join()
    return results, victims


def check(load, results, kills):
    """Return the number of calls that have run."""
    runs = Counter(map(int, Path(RUNS).read_text().split()))
    assert not (repeated := [number for number in runs if runs[number] > 1]), f"these have run twice: {repeated}"
    for (number, _, size, _), result in zip(load.items, results, strict=False):
        assert result is None or (result == (number, value_of(number, size)) and runs[number]), number
    if not kills:
        assert len(results) == len(load.items) and None not in results
    if load.use in POOL_USES:
        lost = {number // load.chunksize for number in range(len(load.items)) if not runs[number]}
        if load.use != "map" and load.chunksize == 1:
            lost |= {number for number, result in enumerate(results) if result is None}
        assert len(lost) <= kills, f"{kills} kills have cost these tasks: {sorted(lost)}"
    assert mp.active_children() == []
    return len(runs)


def main(method, kills, seed="0"):
    mp.set_start_method(method)
    uses, counts = [*POOL_USES, *EXECUTOR_USES], Counter()
    while counts["kills"] < int(kills) or counts["loads"] < len(uses):
        rng = random.Random(f"{seed} {counts['loads']}")
        load = draw_load(rng, uses[counts["loads"] % len(uses)])
        Path(RUNS).write_text("")
        print(f"seed {seed}, load {counts['loads']}:", *load[:-1], len(load.items), file=sys.stderr, flush=True)
        faulthandler.dump_traceback_later(HANG_S, exit=True)
        results, victims = run_load(rng, load)
        faulthandler.cancel_dump_traceback_later()
        counts.update(loads=1, kills=len(victims), runs=check(load, results, len(victims)))
        counts.update({"results": len(results) - results.count(None), f"kills in {load.use}": len(victims)})
    print(dict(counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
