"""Generated programs share a simulated cluster: in their own order, in turns, and without a deadlock."""

from __future__ import annotations

import random

import pytest

from tests.depth import SEED, deep
from tests.unit.tasks.simulation.apart import apart, end_child  # noqa: F401
from tests.unit.tasks.simulation.kernel import kernel
from tests.unit.tasks.simulation.oracle import HOUR, TINY
from tests.unit.tasks.simulation.scripted import Script
from zcluster.base.types import MS, SECOND
from zcluster.config import BALANCERS

pytestmark = pytest.mark.medium

PRIORITIES = (-1, 0, 1)
FUNCTIONS = ("f", "g")
DURATIONS = ([TINY], [TINY, MS // 3], [3 * MS, 30 * MS], [TINY] * 12 + [19 * MS, 100 * MS])
each_policy = pytest.mark.parametrize("balance", BALANCERS)


def seeds(count: int, balance: str) -> range:
    first = SEED * 1_000_000 + BALANCERS.index(balance) * 100_000
    return range(first, first + deep(count))


def play(world: Script, rng: random.Random) -> None:
    """Submit bursts of tasks, close clients and kill workers."""
    priorities = rng.choice([[0], PRIORITIES])
    blocking = rng.choice([0, 0.3, 0.9])
    span_ns = rng.choice([5, 50, 200]) * MS
    for client in world.clients:
        for _ in range(rng.randint(1, 3)):
            at, gap_ns = rng.randrange(span_ns), rng.choice([0, 0, MS // 2])
            durations, priority, function = rng.choice(DURATIONS), rng.choice(priorities), rng.choice(FUNCTIONS)
            for number in range(rng.choice([1, 3, 10, 30])):
                looks_back = rng.choice([1, 2, rng.randint(1, 30)]) if rng.random() < blocking else 0
                task = (rng.choice(durations), priority, function, looks_back)
                kernel.after(at + number * gap_ns, world.submit, client, *task)
        if rng.random() < 0.15:
            kernel.after(rng.randrange(span_ns), world.submit, client, HOUR)
            kernel.after(span_ns + 20 * MS, world.close, client)
    for _ in range(rng.choice([0, 0, 1, 4])):
        kernel.after(rng.randrange(2 * span_ns), world.kill_worker, rng.randrange(5))
    world.run(2 * span_ns + 20 * MS)


@each_policy
@pytest.mark.parametrize("order", ["turns", "arrival"])
@apart
@pytest.mark.medium(only=["turns-auto"], guide="tasks.md")
def test_generated_programs_finish_and_keep_the_rules(balance: str, order: str) -> None:
    for seed in seeds(8 if order == "turns" else 2, balance):
        rng = random.Random(seed)
        programs = [program for program in range(rng.randint(1, 5)) for _ in range(rng.choice([1, 1, 2]))]
        settings = {
            "queue_max": rng.choice([4, 30, 100_000, 100_000]),
            "workers": rng.choice([1, 2, 2, 3, 5]),
            "latency_ns": rng.choice([MS // 20, MS]),
        }
        with Script(programs, seed, balance=balance, queue_order=order, **settings) as world:
            play(world, rng)
            world.finish()


@each_policy
@apart
def test_newcomer_starts_within_50_ms_beside_a_flood(balance: str) -> None:
    """The flood's tasks take longer than expected, so the workers may hold all of them."""
    for seed in seeds(3, balance):
        rng = random.Random(seed)
        programs = [*rng.choice([[1], [1, 1], [1, 2]]), 3]
        queue_max = rng.choice([50, 100_000, 100_000])
        with Script(programs, seed, balance=balance, workers=rng.randint(2, 4), queue_max=queue_max) as world:
            *floods, newcomer = world.clients
            duration_ns = rng.choice([MS // 2, 2 * MS, 10 * MS])
            for client in floods:
                for _ in range(rng.choice([100, 600])):
                    world.submit(client, duration_ns)
            world.run(rng.randrange(30 * MS))
            call = world.submit(newcomer, TINY, rng.choice([0, 0, 1]), rng.choice(FUNCTIONS))
            assert kernel.run(50 * MS, call.runs.__len__)


@apart
@pytest.mark.medium(guide="tasks.md")
def test_task_of_a_dead_worker_is_not_overtaken() -> None:
    """Its program has the other worker, but with a later task."""
    with Script([1, 2]) as world:
        first, second = world.clients
        awaited = world.submit(first, SECOND, function="g")
        world.submit(first, TINY, function="g", looks_back=1)
        world.run(MS)
        world.submit(second, TINY, function="g", looks_back=2)
        world.kill_worker_of(awaited)
        world.finish()


@each_policy
@apart
def test_one_worker_keeps_the_order_when_a_recall_crosses_a_result(balance: str) -> None:
    with Script([1], balance=balance, workers=1, latency_ns=MS) as world:
        (client,) = world.clients
        world.submit(client, TINY, function="g")
        world.run(20 * MS)
        calls = [world.submit(client, 19 * MS, function="g"), *(world.submit(client, MS // 2) for _ in range(300))]
        world.finish()
        assert world.oracle.reached["RECALL"]
        assert world.started[1:] == calls


@apart
def test_further_tasks_do_not_put_off_a_recall() -> None:
    with Script([1], workers=1) as world:
        (client,) = world.clients
        world.submit(client, HOUR)
        for _ in range(10):
            world.submit(client, TINY)
            world.run(10 * MS)
        assert world.dispatcher.queued == 10


@apart
def test_programs_get_equal_parts_of_a_full_queue() -> None:
    with Script([1, 2], workers=1, queue_order="arrival", queue_max=16) as world:
        for client in world.clients:
            for _ in range(200):
                world.submit(client, 5 * MS, function="g")
        world.finish()
        assert 80 <= sum(call.client is world.clients[0] for call in world.started[:200]) <= 120


@apart
def test_earlier_task_of_another_program_does_not_replace_the_kept_worker() -> None:
    """That task may wait for a later one, as a reader does for its writer."""
    with Script([1, 2, 3], workers=3) as world:
        first, second, third = world.clients
        reader = world.submit(first, 5 * MS, function="g")
        world.run(MS)
        writer = reader.awaited = world.submit(second, SECOND, function="g")
        world.submit(second, TINY, function="g", looks_back=1)
        world.run(MS)
        world.submit(third, TINY, function="g", looks_back=2)
        world.kill_worker_of(writer)
        world.finish()


@apart
def test_flood_that_makes_progress_is_not_recalled() -> None:
    with Script([1], workers=1) as world:
        for _ in range(1000):
            world.submit(world.clients[0], MS // 10)
        world.run(50 * MS)  # the first batch was misjudged
        before = world.oracle.reached["RECALL"]
        world.finish()
        assert world.oracle.reached["RECALL"] == before


@each_policy
@pytest.mark.parametrize("order", ["turns", "arrival"])
@apart
def test_groups_that_must_run_together_finish_in_either_order(balance: str, order: str) -> None:
    for seed in seeds(4 if order == "turns" else 1, balance):
        rng = random.Random(seed)
        workers, programs = rng.randint(2, 5), list(range(rng.randint(3, 5)))
        with Script(programs, seed, balance=balance, queue_order=order, workers=workers) as world:
            busy, *others = world.clients
            count = rng.choice([workers, 30])
            for _ in range(count):
                world.submit(busy, rng.randint(20, 90) * MS, function="g")
            for client in [busy, *others] if count == workers else others:
                world.run(MS)
                group = [world.submit(client, 20 * MS, function="g") for _ in range(rng.randint(2, workers))]
                for call in group:
                    call.group = group
            world.finish()
