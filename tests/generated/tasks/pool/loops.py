"""A seeded program that repeats small maps or loops of calls. Most are quick, so that the others meet loans.

    python -m tests.generated.tasks.pool.loops SEED KIND WORKERS|CLUSTER

Each call notes its start and its end in a ledger. The oracle is the standard pool's rule for chunks, spelled out. The
program prints how many of its maps began with a loan.
"""

from __future__ import annotations

import multiprocessing
import random
import sys
import tempfile
import time
from collections import Counter
from itertools import count

import zcluster
from tests.generated.runs import ledger
from tests.polling import until

KINDS = ("fork", "spawn", "forkserver", "executor")
"""A `Pool` with one of the start methods, or an `Executor`. With forkserver, the pool imports the script."""
SURPRISES = ("slow", "fail", "large", "print", "object")
ROUNDS = 8
QUICK_MAPS = 12
LARGE_BYTES = 300_000


class Planned(Exception):
    """What a call of the habit "fail" raises, with its number."""


class Stepper:
    """The function of all maps. A result tells how many calls this copy has made."""

    def __init__(self, path, usual_s):
        self.path = path
        self.usual_s = usual_s
        self.calls = 0

    def __call__(self, item):
        number, habit, awaited = item
        self.calls += 1
        ledger.note_start(self.path, number)
        if habit == "slow" or self.usual_s:
            time.sleep(0.04 if habit == "slow" else self.usual_s)
        if awaited is not None:
            until(lambda: any(run.call == awaited and run.end for run in ledger.read_runs(self.path)))
        if habit == "print":
            print(end="\n", file=sys.stderr)
        ledger.note_end(self.path, number)
        if habit == "fail":
            raise Planned(number)
        return result_of(item, self.calls)


def result_of(item, calls):
    number, habit, _ = item
    return number, calls, {"large": bytes(LARGE_BYTES), "object": range(number)}.get(habit)


def draw_surprise(rng, numbers):
    """Return the items of a map in which a few calls are unusual. Without failures, calls may wait for earlier ones."""
    habits = dict(zip(rng.choices(numbers, k=3), rng.choices(SURPRISES, [4, 2, 1, 1, 1], k=3), strict=True))
    takes_turns = "fail" not in habits.values() and rng.random() < 0.7
    return [(one, habits.get(one), one - 1 if takes_turns and one > numbers[0] else None) for one in numbers]


def check_map(pool, function, items, workers):
    """Make a map, and compare its outcome. Return the numbers of the calls that it must have made."""
    is_pool = isinstance(pool, zcluster.Pool)
    size = -(-len(items) // (4 * workers)) if is_pool else 1
    expected, made, failed = [], [], []
    for start in range(0, len(items), size):
        for calls, item in enumerate(items[start : start + size], 1):
            expected.append(result_of(item, calls))
            made.append(item[0])
            if item[1] == "fail":
                failed.append(item[0])
                break
    try:
        assert list(pool.map(function, items)) == expected and not failed, items
    except Planned as error:
        assert error.args[0] in (failed if is_pool else failed[:1]), items
        return made if is_pool else [number for number in made if number <= failed[0]]
    return made


def check_calls(pool, function, items, workers):
    """Like `check_map`, for a loop of `apply_async`, in which each call has its own outcome and its own callable."""
    results = [pool.apply_async(function, *([(), {"item": item}] if item[0] % 3 else [(item,)])) for item in items]
    for item, result in zip(items, results, strict=True):
        try:
            assert result.get() == result_of(item, 1) and item[1] != "fail", items
        except Planned as error:
            assert (error.args, item[1]) == ((item[0],), "fail"), items
    return [item[0] for item in items]


def open_pool(kind, place):
    if kind == "executor":
        return zcluster.Executor(int(place) if place.isdigit() else place)
    options = {"processes": int(place)} if place.isdigit() else {"cluster": place}
    if kind == "forkserver":
        options["import_script"] = True
    return zcluster.Pool(context=multiprocessing.get_context(kind), **options)


def main(seed, kind, place):
    rng = random.Random(f"{seed} {kind} {place.isdigit() and place}")
    numbers = count()
    made = []
    lent_maps = 0
    with tempfile.NamedTemporaryFile(prefix="ledger") as file:
        with open_pool(kind, place) as pool:
            is_pool = kind != "executor"
            workers = pool._processes if is_pool else pool._max_workers
            link = pool._feeder.backend._sender.link if is_pool else pool._pool.backend.open()
            function = Stepper(file.name, 0 if is_pool else 0.0006)
            for check in [check_map] * ROUNDS + [check_calls] * (ROUNDS if is_pool else 0):
                length = rng.choice([4 * workers, 8 * workers, rng.randint(1, 12 * workers)])
                for step in range(QUICK_MAPS + 1):
                    drawn = [next(numbers) for _ in range(length)]
                    items = [(one, None, None) for one in drawn] if step < QUICK_MAPS else draw_surprise(rng, drawn)
                    lent_maps += bool(link.sender.loans.by_worker)
                    made += check(pool, function, items, workers)
        started = [run.call for run in ledger.read_runs(file.name)]
    assert not [number for number, runs in Counter(started).items() if runs > 1], "calls ran twice"
    assert set(started) == set(made) if is_pool else set(started) >= set(made)
    assert workers > 1 or started == sorted(started), "one worker ran calls out of order"
    print(lent_maps)


if __name__ == "__main__":
    main(*sys.argv[1:])
