"""Hosts that share etcd and NATS, for `adapters.py`, and the module that they deploy. All are on this machine."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import zcluster
from benchmarks.job_probe import probe
from benchmarks.job_queue import OwnQueue
from benchmarks.peers import etcd, nats

NAP_S = 0.1
PARTITIONS = 2


@zcluster.job
def nap(path: str, seconds: float) -> None:
    probe(path)
    time.sleep(seconds)


@zcluster.consumer("paths", group="notes", partitions=PARTITIONS)
def note(batch: Any) -> None:
    for record in batch:
        probe(record.value.decode())


@contextmanager
def running(count: int) -> Iterator[list[OwnQueue]]:
    """Provide hosts with two workers each, on three etcd nodes and three NATS servers."""
    with ExitStack() as stack:
        store = "etcd://" + stack.enter_context(etcd.EtcdCluster()).endpoints.replace("http://", "")
        urls = stack.enter_context(nats.NatsCluster()).urls.values()
        streams = "nats://" + ",".join(url.removeprefix("nats://") for url in urls)
        hosts = []
        for _ in range(count):
            directory = Path(stack.enter_context(TemporaryDirectory()))
            host = OwnQueue(directory, 1, deployed=True, flags=("--kv", store, "--streams", streams))
            hosts.append(stack.enter_context(closing(host)))
        yield hosts
