"""A command in the advice of tasks, jobs and services names its cluster."""

from __future__ import annotations

import asyncio
import time

import pytest

import zcluster
from zcluster.client.steps import run
from zcluster.jobs.calls import quota

LARGE = bytes(2 << 20)


@zcluster.job
def produce(as_child: bool, padding: bytes = b"") -> bytes:
    if as_child:
        zcluster.current_job().enqueue("child", produce, False, bytes(2 << 20))
    return bytes(2 << 20)


def hoard() -> None:
    kept = b"x" * (300 << 20)
    time.sleep(len(kept))


def test_advice_names_the_cluster() -> None:
    with zcluster.LocalCluster(nodes=1, worker_memory_bytes=200 << 20) as cluster, cluster.connect() as client:
        option = rf"zcluster -c \S*{cluster.directory.name}"
        jobs = client.jobs.enqueue_many(produce, [(False,), (True,)])
        assert cluster.directory.name not in jobs[0].info().waiting_for, "programs compare jobs across a restore"
        with client.jobs.run(produce):
            for call in (
                lambda: client.jobs.enqueue(produce, False, LARGE),
                lambda: asyncio.run(client.aio.jobs.enqueue(produce, False, LARGE)),
                lambda: client.jobs.enqueue_many(produce, [(False, LARGE)]),
                lambda: jobs[0].send("word", LARGE),
                lambda: jobs[0].result(60),
                lambda: jobs[1].result(60),
                lambda: client.submit(hoard).result(60),
                lambda: client.service("Missing", timeout=0.1).call().result(60),
                lambda: run(client.kv, quota.with_room(print, zcluster.LimitReached("the store is full"))),
            ):
                with pytest.raises(zcluster.Error, match=option):
                    call()
