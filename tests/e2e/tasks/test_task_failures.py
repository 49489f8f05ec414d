"""A failed task's exception and traceback reach the worker's log and the dashboard, however the task was run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zcluster
from tests.polling import eventually
from zcluster.cli.dashboard.sampler import TaskSampler
from zcluster.cli.observe.logs import log_files, recent


def fail_if(is_wrong: bool) -> None:
    if is_wrong:
        raise ValueError("bad\n2020-01-01T00:00:00 \x1b[2J\u202e")


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1) as started:
        yield started


def submit_one(client: zcluster.Client) -> None:
    assert client.submit(fail_if, True).exception()


def submit_in_turn(client: zcluster.Client) -> None:
    """A client that submits short tasks one after the other borrows the worker, and bypasses the router."""
    for number in range(100):
        client.submit(fail_if, number == 99).exception()


def submit_many(client: zcluster.Client) -> None:
    client.wait([client.submit(fail_if, number == 50) for number in range(100)])


def map_chunk(client: zcluster.Client) -> None:
    with pytest.raises(ValueError, match="bad"):
        list(client.map(fail_if, [False, True, False], chunksize=3))


def wait_for_failure(sampler: TaskSampler, name: str) -> dict[str, Any]:
    for attempt in eventually():
        with attempt:
            groups = [group for group in sampler.sample(0)["failures"] if group["function"] == name]
            assert groups, f"no failure of {name} was reported"
    return dict(groups[0])


def logged(cluster: zcluster.LocalCluster) -> list[str]:
    return [line.text for line in recent(log_files(cluster, ["n1.w1"]), 1000)]


@pytest.mark.parametrize("run", [submit_one, submit_in_turn, submit_many, map_chunk])
def test_exception_is_reported_as_text(cluster: zcluster.LocalCluster, run: Callable[[zcluster.Client], None]) -> None:
    with cluster.connect() as client:
        run(client.options(name=run.__name__))
        failure = wait_for_failure(TaskSampler(cluster.directory), run.__name__)
    assert failure["count"] == 1
    assert failure["exception"].startswith("ValueError('bad")
    assert "in fail_if" in failure["traceback"]
    assert failure["traceback"].endswith("\\x1b[2J\\u202e\n")
    lines = logged(cluster)
    (start,) = [place for place, line in enumerate(lines) if f"task {run.__name__} failed: ValueError(" in line]
    assert lines[start + 1] == "    Traceback (most recent call last):"
    assert "    2020-01-01T00:00:00 \\x1b[2J\\u202e" in lines[start:]


def test_death_of_the_process_is_reported(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        assert client.options(name="exits").submit(lambda: os._exit(7), rerun=False).exception()
        assert "exit code 7" in wait_for_failure(TaskSampler(cluster.directory), "exits")["exception"]
    assert any("task exits failed" in line and "exit code 7" in line for line in logged(cluster))
