"""Generated programs share the workers of a dispatcher: in their own order, in turns, and without a deadlock."""

from __future__ import annotations

import random

import pytest

from tests.depth import SEED, deep
from tests.unit.tasks.sharing_world import FUNCTIONS, PRIORITIES, World
from zcluster.base.types import MS, SECOND
from zcluster.config import BALANCERS

TINY = MS // 100
HOUR = 3600 * SECOND
DURATIONS = ([TINY], [TINY, MS // 3], [3 * MS, 30 * MS], [TINY] * 12 + [19 * MS, 100 * MS])
each_policy = pytest.mark.parametrize("balance", BALANCERS)


def seeds(count: int, balance: str) -> range:
    first = SEED * 1_000_000 + BALANCERS.index(balance) * 100_000
    return range(first, first + deep(count))


def warm(world: World, workers: int, programs: list[int], latency_ns: int = MS // 20) -> list[int]:
    """Start workers, and return a client of each of `programs`. The function `f` is known as short, and `g` is new."""
    for _ in range(workers):
        world.add_worker(latency_ns)
    clients = [world.connect(program) for program in programs]
    for client in clients:
        world.submit(client, TINY)
    world.finish()
    world.started.clear()
    return clients


def generate(seed: int, balance: str, order: str) -> World:
    """Return a world with bursts of tasks and with deaths ahead of it. They do not depend on `order`."""
    rng = random.Random(seed)
    world = World(seed, balance, order, queue_max=rng.choice([4, 30, 100_000, 100_000]))
    programs = [program for program in range(rng.randint(1, 5)) for _ in range(rng.choice([1, 1, 2]))]
    clients = warm(world, rng.choice([1, 2, 2, 3, 5]), programs, rng.choice([MS // 20, MS]))
    priorities = rng.choice([[0], PRIORITIES])
    blocking = rng.choice([0, 0.3, 0.9])
    span_ns = rng.choice([5, 50, 200]) * MS
    for client in clients:
        for _ in range(rng.randint(1, 3)):
            at, gap_ns = rng.randrange(span_ns), rng.choice([0, 0, MS // 2])
            durations, priority, function = rng.choice(DURATIONS), rng.choice(priorities), rng.choice(FUNCTIONS)
            for number in range(rng.choice([1, 3, 10, 30])):
                looks_back = rng.choice([1, 2, rng.randint(1, 30)]) if rng.random() < blocking else 0
                task = (rng.choice(durations), priority, function, looks_back)
                world.after(at + number * gap_ns, world.submit, client, *task)
        if rng.random() < 0.15:
            world.after(rng.randrange(span_ns), world.submit, client, HOUR)
            world.after(span_ns + 20 * MS, world.close, client)
    for _ in range(rng.choice([0, 0, 1, 4])):
        world.after(rng.randrange(2 * span_ns), world.kill_worker, rng.randrange(5))
    return world


@each_policy
@pytest.mark.parametrize("order", ["turns", "arrival"])
def test_generated_programs_finish_and_keep_the_rules(balance: str, order: str) -> None:
    for seed in seeds(40 if order == "turns" else 15, balance):
        print("seed", seed)
        generate(seed, balance, order).finish()


@each_policy
def test_newcomer_starts_within_50_ms_beside_a_flood(balance: str) -> None:
    """The flood's tasks take longer than expected, so the workers may hold all of them."""
    for seed in seeds(12, balance):
        rng = random.Random(seed)
        world = World(seed, balance, "turns", queue_max=rng.choice([50, 100_000, 100_000]))
        *floods, newcomer = warm(world, rng.randint(2, 4), [*rng.choice([[1], [1, 1], [1, 2]]), 3])
        duration_ns = rng.choice([MS // 2, 2 * MS, 10 * MS])
        for client in floods:
            for _ in range(rng.choice([100, 600])):
                world.submit(client, duration_ns)
        world.run(rng.randrange(30 * MS))
        call = world.submit(newcomer, TINY, rng.choice([0, 0, 1]), rng.choice(FUNCTIONS))
        world.run(50 * MS)
        assert call.started_at is not None, f"seed {seed}"
