"""Act at a chosen step of a membership change, and check the cluster afterwards."""

from __future__ import annotations

import os
from collections.abc import Callable

from zcluster.admin.cluster import Cluster, OnSteps
from zcluster.base.problems import ChangeStep


def names(cluster: Cluster) -> list[str]:
    return list(cluster.nodes)


def assert_settled(cluster: Cluster, count: int) -> None:
    """Assert that the cluster has `count` nodes, that all are voters, and that removed nodes left nothing behind."""
    status = cluster.wait_healthy(90)
    assert status["voters"] == names(cluster) == [f"n{i + 1}" for i in range(count)]
    assert status["change"] is None
    assert sorted(os.listdir(cluster.directory / "data")) == names(cluster)
    running = {n for n, i in cluster.control.processes().items() if i.kind == "replica"}
    assert running == set(names(cluster))


def when(code: str, act: Callable[[], object], node: str = "") -> OnSteps:
    """Acts once, when such a step is waited for, of `node` or of any."""
    todo = [act]

    def on_steps(steps: tuple[ChangeStep, ...]) -> None:
        if todo and any(step.code == code and (not node or node in step.nodes) for step in steps):
            todo.pop()()

    return on_steps
