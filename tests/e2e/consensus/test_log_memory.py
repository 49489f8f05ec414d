"""A replica's memory grows with its state and not with its log, in every role and during a restart."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

import zcluster
from tests.memory import peak_bytes
from tests.polling import eventually
from zcluster.base.types import PAXOS, RAFT

VALUE_BYTES = 64 << 10
BATCH = 32
PATIENCE_S = 300


def write(cluster: zcluster.LocalCluster, keys: int, count: int) -> None:
    value = os.urandom(VALUE_BYTES)
    with cluster.connect() as client:
        for first in range(0, count, BATCH):
            with client.kv.pipeline(timeout=PATIENCE_S) as pipeline:
                for number in range(first, first + BATCH):
                    pipeline.put(f"k{number % keys}", value)


def check_peaks(cluster: zcluster.LocalCluster, keys: int) -> None:
    """Wait until all replicas have the same state, and compare the kernel's record of their memory with it."""
    cluster.wait_healthy(PATIENCE_S)
    assert cluster.verify(PATIENCE_S)["equal"]
    peaks = [peak_bytes(node.pid) for node in cluster.nodes.values()]
    assert max(peaks) <= 2 * keys * VALUE_BYTES + 150e6


@pytest.mark.deep(keep=[RAFT])
@pytest.mark.parametrize("engine", [RAFT, PAXOS])
def test_long_log_is_served_and_replayed_from_disk(engine: str) -> None:
    with zcluster.LocalCluster(workers=0, engine=engine, checkpoint_bytes=1 << 40, checkpoint_seconds=0) as cluster:
        [lagging] = cluster.kill(cluster.resolve("followers")[0])
        write(cluster, BATCH, 2_560)
        cluster.start(lagging)
        check_peaks(cluster, BATCH)
        cluster.kill("all")
        cluster.start()
        check_peaks(cluster, BATCH)
        assert not [event for event in cluster.events() if event["event"].startswith("checkpoint")]


@pytest.mark.deep
@pytest.mark.parametrize("engine", [RAFT, PAXOS])
def test_large_state_is_overwritten_within_twice_its_size(engine: str) -> None:
    keys = 3_840
    with zcluster.LocalCluster(workers=0, engine=engine) as cluster:
        write(cluster, keys, 2 * keys)
        [lagging] = cluster.kill(cluster.resolve("followers")[0])
        write(cluster, keys, 2 * keys)
        cluster.start(lagging)
        write(cluster, keys, 2 * keys)
        check_peaks(cluster, keys)
        cluster.kill("all")
        cluster.start()
        check_peaks(cluster, keys)


@pytest.mark.deep
def test_received_checkpoints_reuse_the_memory_of_earlier_states() -> None:
    keys = 3_840
    with zcluster.LocalCluster(workers=0) as cluster:
        write(cluster, keys, keys)
        lagging = cluster.resolve("followers")[0]
        for _ in range(2):
            cluster.checkpoint(PATIENCE_S)
            cluster.pause(lagging)
            for _ in range(3):
                write(cluster, keys, keys // 2)
                cluster.checkpoint(PATIENCE_S)
            cluster.resume(lagging)
            check_peaks(cluster, keys)
            write(cluster, keys, keys)
        check_peaks(cluster, keys)
        for attempt in eventually():
            with attempt:
                assert [event["event"] for event in cluster.events()].count("checkpoint_received") >= 2


@pytest.mark.deep
def test_flood_of_writes_waits_in_its_clients() -> None:
    value = os.urandom(VALUE_BYTES)

    async def flood(cluster: zcluster.LocalCluster) -> None:
        with cluster.connect() as client:
            puts = (client.aio.kv.put(f"k{number % 4}", value, timeout=PATIENCE_S) for number in range(1_000))
            await asyncio.gather(*puts)

    with zcluster.LocalCluster(workers=0) as cluster, ThreadPoolExecutor(4) as threads:
        list(threads.map(asyncio.run, [flood(cluster) for _ in range(4)]))
        check_peaks(cluster, 4)
