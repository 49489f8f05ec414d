"""A named policy places every task, and `auto` keeps its shortcuts."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

import pytest

from tests.unit.tasks.dispatcher_bench import Bench
from zcluster.config import NAMED_BALANCERS
from zcluster.tasks.protocol import ANSWERED, DIRECT, LOANABLE, RETURNED
from zcluster.tasks.router.policy import POLICIES

SHORT_NS = 1000


def started(balance, workers=3):
    bench = Bench(queue_max=10_000, balance=balance)
    bench.client()
    for key in range(1, workers + 1):
        bench.worker(key)
    return bench


def one_at_a_time(bench, count):
    """Run short tasks as a waiting client does. Return the worker of each, and the loans that were offered."""
    visits, loans = [], []
    for number in range(count):
        (share,) = bench.submit(number, flags=DIRECT | LOANABLE).workers
        (task,) = share.tasks
        visits.append(share.worker)
        status = RETURNED | ANSWERED if task.flags & DIRECT else RETURNED
        loans += [other.loan for other in bench.done(share.worker, number, ns=SHORT_NS, status=status).workers]
    return visits, [loan for loan in loans if loan]


def test_each_name_has_the_class_of_that_name():
    assert {name.replace("_", ""): policy.__name__.lower() for name, policy in POLICIES.items()} == {
        name.replace("_", ""): name.replace("_", "") for name in NAMED_BALANCERS
    }


@pytest.mark.parametrize("workers", [1, 2, 3, 7])
@pytest.mark.parametrize("balance", ["round_robin", "least_loaded"])
def test_idle_workers_take_exact_turns(balance, workers):
    visits, _ = one_at_a_time(started(balance, workers), 70)
    assert visits == [number % workers + 1 for number in range(70)]


@pytest.mark.parametrize("balance", ["random", "power_of_two"])
@pytest.mark.medium
def test_chance_is_independent_of_the_previous_worker(balance):
    visits, _ = one_at_a_time(started(balance), 1800)
    pairs = Counter(pairwise(visits))
    assert len(pairs) == 9
    assert all(150 < count < 250 for count in pairs.values()), pairs


@pytest.mark.parametrize("balance", NAMED_BALANCERS)
def test_only_auto_lends_a_worker(balance):
    assert one_at_a_time(started(balance), 30)[1] == []
    assert one_at_a_time(started("auto"), 30)[1] != []


@pytest.mark.parametrize("seed", range(5))
def test_round_robin_deals_out_a_burst_task_by_task(seed):
    rng = random.Random(seed)
    workers, count = rng.randint(2, 6), rng.randint(50, 300)
    bench = started("round_robin", workers)
    one_at_a_time(bench, workers)  # the function is now known to be short
    shares = bench.submit(*range(100, 100 + count)).workers
    dealt = {share.worker: [task.id.number - 100 for task in share.tasks] for share in shares}
    assert dealt == {key + 1: list(range(key, count, workers)) for key in range(workers)}
