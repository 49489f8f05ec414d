"""Changing the number of workers loses no task and runs none twice, and the new number survives restarts."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.supervisor.conftest import kill_supervisor
from tests.polling import until
from zcluster import events
from zcluster.cli.observe.status import footer
from zcluster.config import load_spec
from zcluster.errors import InvalidInput, Timeout


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0, durability="none", attempts_max=1) as started:
        yield started


def workers(cluster: zcluster.LocalCluster) -> dict[str, bool]:
    """Return whether each worker is draining. The cluster must be healthy at once."""
    status = cluster.status()
    assert (status["state"], status["problems"]) == ("healthy", [])
    return {worker["name"]: worker["draining"] for worker in status["workers"]}


def test_workers_are_added_and_drained(cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    def hold(directory: Path) -> int | None:
        (directory / f"started-{zcluster.worker_number()}").touch(exist_ok=False)
        while not (directory / "release").exists():
            time.sleep(0.02)
        return zcluster.worker_number()

    with cluster.connect() as client:
        held = [client.submit(hold, tmp_path) for _ in range(2)]
        until(lambda: cluster.status()["queued"] == 2)
        assert "Fix: zcluster scale --workers 1" in "\n".join(footer(cluster.describe(), "zcluster"))
        assert cluster.scale_workers(2) == {"nodes": ["n1"], "workers": 2, "changed": True, "absent": []}
        assert workers(cluster) == {"n1.w1": False, "n1.w2": False}
        assert not cluster.scale(1, workers=2)["changed"]
        until(lambda: len(os.listdir(tmp_path)) == 2)

        with pytest.raises(Timeout, match=r"scale to 1 worker per node is not done yet \(n1.w2 .*it continues"):
            cluster.scale_workers(1, timeout=0.01)
        assert load_spec(cluster.directory).settings.workers == 1
        kill_supervisor(cluster)
        assert workers(cluster) == {"n1.w1": False, "n1.w2": True}
        assert "1 worker (n1.w2 draining)" in footer(cluster.describe(), "zcluster")[0]
        assert cluster.resolve("n1.w2") == ["n1.w2"]
        later = client.submit(zcluster.worker_number)

        assert cluster.scale_workers(1, progress=lambda text: (tmp_path / "release").touch())["changed"]
        assert workers(cluster) == {"n1.w1": False}
        assert sorted(future.result(60) for future in held) == [0, 1]
        assert later.result(60) == 0
    done = [event["what"] for event in events.read(cluster.directory) if event["event"] == "change_done"]
    assert done[-2:] == ["scale to 2 workers per node", "scale to 1 worker per node"]
    cluster.scale_workers(0)
    assert workers(cluster) == {}


@pytest.mark.parametrize("count", [-1, 65, 1.5, "2", True, None])
def test_bad_count_changes_nothing(cluster: zcluster.LocalCluster, count: int) -> None:
    before = load_spec(cluster.directory)
    with pytest.raises(InvalidInput, match="workers"):
        cluster.scale_workers(count)
    assert load_spec(cluster.directory) == before
