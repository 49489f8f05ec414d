"""Once a call has taken the majority away, no default get succeeds, however busy the leader was with gets before."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from time import monotonic_ns

import pytest

import zcluster

WATCHDOG_S = 60.0


def read_until_failure(kv, is_hot, has_struck):
    """Get without a pause until one fails after the fault. Return when the last successful one began."""
    last_ns = count = 0
    while True:
        is_last, began_ns = has_struck.is_set(), monotonic_ns()
        try:
            kv.get("key", timeout=0.1)
            last_ns, count = began_ns, count + 1
        except zcluster.Timeout, zcluster.NoQuorum:
            pass
        if count >= 100:
            is_hot.set()
        if is_last:
            return last_ns


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_get_fails_right_after_the_majority_is_taken_away(engine):
    with (
        zcluster.LocalCluster(nodes=3, workers=0, engine=engine) as cluster,
        cluster.connect() as client,
        ThreadPoolExecutor(1) as threads,
    ):
        for strike, undo in [
            (cluster.pause, cluster.resume),
            (cluster.isolate, lambda _: cluster.heal()),
            (lambda names: cluster.partition(*names.split(",")), lambda _: cluster.heal()),
            (cluster.kill, cluster.start),
            (cluster.stop, cluster.start),
        ]:
            cluster.wait_healthy()
            followers = ",".join(set(cluster.nodes) - {cluster.wait_leader().name})
            is_hot, has_struck = threading.Event(), threading.Event()
            reader = threads.submit(read_until_failure, client.kv, is_hot, has_struck)
            try:
                assert is_hot.wait(WATCHDOG_S)
                strike(followers)
                struck_ns = monotonic_ns()
            finally:
                has_struck.set()
            assert reader.result(WATCHDOG_S) < struck_ns, strike.__name__
            undo(followers)
