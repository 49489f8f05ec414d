"""Loads on real clusters. Each runs until it has done enough, however slow the machine is."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import zcluster
from tests.polling import until
from zcluster.bench.function import FunctionWork
from zcluster.bench.loops import Load, Progress, run_blocking
from zcluster.bench.rounds import Measured
from zcluster.bench.timeline import read_events
from zcluster.bench.variants import run_work
from zcluster.bench.workload import KvWork


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(1, 1) as started:
        yield started


def test_interrupted_processes_keep_reads_and_writes(cluster: zcluster.LocalCluster) -> None:
    def interrupt(progress: Progress) -> None:
        if progress.operations >= 50:
            raise KeyboardInterrupt

    load = Load(callers=2, duration_s=120, warmup_s=0, in_processes=True)
    with cluster.connect() as client, pytest.raises(KeyboardInterrupt) as caught:
        run_work(client, load, KvWork(read_ratio=0.8, key_space=10), interrupt)
    result = caught.value.result
    assert result.operations - result.parts["write"].count == result.parts["read"].count > result.parts["write"].count


def test_timeline_and_cluster_share_a_clock(cluster: zcluster.LocalCluster) -> None:
    def checkpoint(progress: Progress) -> None:
        cluster.checkpoint()
        until(lambda: any(event["event"] == "checkpoint" for event in read_events(cluster.directory)))
        raise KeyboardInterrupt

    measured = Measured()
    with cluster.connect() as client, pytest.raises(KeyboardInterrupt), measured.observing(cluster.directory):
        run_blocking(
            "kv", Load(callers=1, duration_s=120, warmup_s=0), lambda: client.kv.put("k", b"v"), {}, checkpoint
        )
    mark = next(mark for mark in measured.timeline.events if mark.kind == "checkpoint")
    assert mark.node == "n1" and 0 < mark.begin_s < mark.end_s


def test_function_runs_on_a_worker(cluster: zcluster.LocalCluster) -> None:
    load, work = Load(callers=2, duration_s=0.2, warmup_s=0), FunctionWork("builtins:divmod", divmod, (7, 2))
    with cluster.connect() as client:
        until(lambda: run_work(client, load, work, None).operations)
