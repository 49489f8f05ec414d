"""Seeds of the task simulation: no call starts twice without a reason, and all that its oracle promises besides."""

from __future__ import annotations

from functools import cache

import pytest

from tests.depth import SEED, deep
from tests.unit.tasks.simulation.apart import apart, end_child  # noqa: F401
from tests.unit.tasks.simulation.executing import ExecutorScenario
from tests.unit.tasks.simulation.kernel import kernel
from tests.unit.tasks.simulation.looping import MOMENTS, BurstScenario, LoopScenario
from tests.unit.tasks.simulation.pooled import PoolScenario
from tests.unit.tasks.simulation.scenario import FAULTS, NO_FORKS_FROM, Scenario
from tests.unit.tasks.simulation.stopping import StopScenario

pytestmark = pytest.mark.medium

SEEDS_PER_PART = 20
PARTS = 12
RARE_PATHS = {
    *(f"{verb} a {role}" for verb, role in FAULTS),
    "ANSWER",
    "REGISTER",
    "RETIRE_FOR",
    "a batch",
    "a call is cancelled",
    "a call is cancelled during a pause",
    "a call is lost",
    "a call times out",
    "a call waits for an earlier one",
    "a chunk is divided",
    "a chunk is divided at its pace",
    "a definition is forgotten",
    "a large result",
    "a loaned call of a map",
    "a loaned task",
    "a loaned task is registered",
    "a nested task runs in its parent",
    "a poison call is given up",
    "a recall is too late",
    "a recall succeeds",
    "a running call is ended",
    "a running chunk is cut",
    "a task is revoked",
    "an error ends a chunk",
    "calls meet",
    "second start: its result was lost with the router",
    "second start: its runner died",
    "second start: its worker died",
    "second start: retries",
}


@apart
@cache
def run_part(part):
    """Return the paths that the seeds of a part reach."""
    first = (SEED - 1) * 1_000_000 + part * SEEDS_PER_PART
    return {path for seed in range(first, first + SEEDS_PER_PART) for path in Scenario(seed).run()}


@pytest.mark.parametrize("part", range(deep(PARTS)))
@pytest.mark.small(only=["0", "1", "2", "10"])
@pytest.mark.medium(guide="tasks.md")
def test_seeds_keep_every_promise(part):
    run_part(part)


def test_seeds_with_failing_forks_keep_every_promise():
    first = NO_FORKS_FROM // SEEDS_PER_PART
    assert "a fork is refused" in run_part(first) | run_part(first + 1)


@apart
def test_seeds_with_the_tasks_of_a_pool_keep_every_promise():
    first = (SEED - 1) * 1_000_000
    paths = {path for seed in range(first, first + deep(30)) for path in PoolScenario(seed).run()}
    assert paths >= {"a poison call is given up"}


def run_loans(scenario, seeds_min, *paths):
    """Run seeds until they have reached these paths, and a kill of each process at each moment of a loan."""
    missing = {*paths, *(f"kill a {role} {moment}" for role in ("runner", "worker", "router") for moment in MOMENTS)}
    first = (SEED - 1) * 1_000_000
    for seed in range(first, first + deep(1000)):
        missing -= scenario(seed).run().keys()
        if not missing and seed >= first + deep(seeds_min):
            break
    assert not missing


@apart
def test_seeds_with_the_loops_of_a_pool_keep_every_promise():
    run_loans(LoopScenario, 100, "a loaned task is registered", "a call waits for an earlier one")


@apart
def test_seeds_with_loops_of_apply_async_keep_every_promise():
    first = (SEED - 1) * 1_000_000
    paths = {path for seed in range(first, first + deep(30)) for path in BurstScenario(seed).run()}
    assert "a call waits for an earlier one" in paths


@apart
def test_seeds_with_executors_run_no_call_twice():
    run_loans(ExecutorScenario, 60, "a loaned call of a map", "a chunk is divided", "stop a worker")


@apart
def test_a_clean_stop_of_the_router_or_a_worker_loses_no_call():
    first = (SEED - 1) * 1_000_000
    paths = {path for seed in range(first, first + deep(110)) for path in StopScenario(seed).run()}
    assert paths >= {"a clean stop of a router", "a clean stop of a worker", "a loaned task is registered"}


def test_seeds_reach_each_rare_path():
    missing = set(RARE_PATHS)
    for part in range(5 * PARTS):
        missing -= run_part(part)
        if not missing:
            break
    assert not missing


@apart
def test_a_seed_repeats_exactly():
    def run(seed):
        return Scenario(seed).run(), kernel.now, kernel.random()

    assert [run(seed) for seed in range(4)] == [run(seed) for seed in range(4)]
