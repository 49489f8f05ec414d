"""Whichever process dies, no call of a `Pool` runs twice, and each gets one outcome: its result or WorkerDied."""

from __future__ import annotations

import multiprocessing
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.depth import SEED, deep
from tests.generated.tasks.pool.faulty import LINE_BYTES, call
from tests.generated.tasks.pool.observing import attempt
from tests.polling import eventually, until
from zcluster import LocalCluster, Pool, WorkerDied

CALLS = 3000
WAIT_S = 60
LOST = "lost"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=2) as one:
        yield one


def draw_habits(rng, kinds):
    return dict(zip(rng.sample(range(CALLS), len(kinds)), kinds, strict=True))


def submit(pool, method, function):
    """Submit all calls. Return a generator of their outcomes, which waits for them."""
    if method == "apply_async":
        results = [pool.apply_async(function, (number,)) for number in range(CALLS)]
        return (outcome_of(result.get) for result in results)
    return read_to_the_end(getattr(pool, method)(function, range(CALLS)))


def read_to_the_end(iterator):
    for _ in range(CALLS):
        yield outcome_of(iterator.next)
    assert isinstance(attempt(iterator.next, WAIT_S), StopIteration)


def outcome_of(get):
    try:
        result = get(WAIT_S)
    except WorkerDied:
        return LOST
    return result[0] if type(result) is tuple else result


def open_pool(cluster):
    return Pool(cluster=cluster.directory, context=multiprocessing.get_context("spawn"))


def read_runs(runs):
    return Counter(map(int, runs.read_text().split()))


@pytest.mark.medium
@pytest.mark.deep(keep=["0-imap"])
@pytest.mark.parametrize("method", ["imap", "imap_unordered", "apply_async"])
@pytest.mark.parametrize("number", range(deep(2)))
def test_call_that_kills_its_runner_is_the_only_one_lost(tmp_path, cluster, number, method):
    rng = random.Random(f"{SEED} {number} {method}")
    fatal = draw_habits(rng, ["kill", "kill", "exit", "slow kill"])
    fatal[min(fatal) + 1] = "kill"
    habits = draw_habits(rng, ["slow", "large"] * 2) | fatal
    with open_pool(cluster) as pool:
        outcomes = list(submit(pool, method, partial(call, tmp_path / "runs", habits)))
    arrange = Counter if method == "imap_unordered" else list
    assert arrange(outcomes) == arrange(LOST if index in fatal else index for index in range(CALLS))
    assert read_runs(tmp_path / "runs") == Counter(range(CALLS))


def run_with_kill(pool, method, victim, runs, rng):
    """Kill a process after a random number of runs, and return the outcomes."""
    runs.touch()
    function = partial(call, runs, draw_habits(rng, ["slow", "large"] * 10))
    size = rng.randrange(CALLS * 3 // 4) * LINE_BYTES
    with ThreadPoolExecutor(1) as thread:  # `apply_async` may be slower than the calls
        outcomes = thread.submit(lambda: list(submit(pool, method, function)))
        until(lambda: runs.stat().st_size > size or outcomes.done())
        victim.kill()
        return outcomes.result()


@pytest.mark.medium
@pytest.mark.deep(keep=["0-imap"])
@pytest.mark.parametrize("method", ["imap", "imap_unordered", "apply_async"])
@pytest.mark.parametrize("number", range(deep(2)))
def test_no_call_runs_twice_when_workers_and_the_router_are_killed(tmp_path, number, method):
    rng = random.Random(f"{SEED} {number} {method}")
    rounds = {}
    with LocalCluster(nodes=1, workers=2) as cluster, open_pool(cluster) as pool:
        for victim in rng.sample([*cluster.routers, *cluster.workers], 3):
            runs = tmp_path / f"runs{len(rounds)}"
            rounds[runs] = run_with_kill(pool, method, victim, runs, rng)
        for trial in eventually():  # the router may not have seen the last death yet
            with trial:
                assert list(submit(pool, "imap", abs)) == list(range(CALLS))
        pool.close()
        pool.join()
    for runs, outcomes in rounds.items():
        counts = read_runs(runs)
        assert [index for index, count in counts.items() if count > 1] == []
        assert not Counter(outcome for outcome in outcomes if outcome != LOST) - counts
        if method != "imap_unordered":
            assert [index for index, outcome in enumerate(outcomes) if outcome not in (index, LOST)] == []
