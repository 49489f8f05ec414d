"""A benchmark of tasks measures which worker ran each task, and by which path."""

from __future__ import annotations

import pytest

import zcluster
from tests.polling import until
from tests.skips import linux_only
from zcluster.bench import run_tasks
from zcluster.bench.loops import Load

ONE_AT_A_TIME = Load(callers=1, duration_s=0.3, warmup_s=0)


@pytest.mark.parametrize("load", [ONE_AT_A_TIME, Load(callers=1, rate=100, duration_s=0.3, warmup_s=0)])
def test_round_robin_shares_tasks_evenly_through_the_router(load: Load) -> None:
    with zcluster.LocalCluster(1, 2, durability="none", balance="round_robin") as cluster, cluster.connect() as client:
        result = run_tasks(client, load)
    first, second = (result.tasks_by_worker[name] for name in ("n1.w1", "n1.w2"))
    assert first + second == result.operations > 0
    assert abs(first - second) <= 1
    assert result.direct_tasks == 0


@linux_only("loans")
def test_auto_sends_tasks_direct_to_a_lent_worker() -> None:
    with zcluster.LocalCluster(1, 2, durability="none", balance="auto") as cluster, cluster.connect() as client:
        first = run_tasks(client, ONE_AT_A_TIME)
        assert first.direct_tasks < first.operations, "a loan must be earned through the router"
        until(lambda: run_tasks(client, ONE_AT_A_TIME).direct_tasks)
