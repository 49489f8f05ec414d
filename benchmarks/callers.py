"""The blocking Python clients of the processes in `store.py`. Each function runs in every calling process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import zcluster
from benchmarks.peers import redis
from zcluster.bench.processes import Call
from zcluster.bench.workload import KvWork


def random_calls(
    put: Callable[[str, bytes], object], get: Callable[[str], object], read_ratio: float, number: int
) -> Call:
    """Return the call of process `number`. Make it once, because some clients connect only then."""
    work = KvWork(read_ratio=read_ratio, seed=number)
    plan, value = work.plan(), work.value()

    def call() -> None:
        key, is_get = next(plan)
        if is_get:
            get(key)
        else:
            put(key, value)

    call()
    return call


@contextmanager
def own_calls(directory: Path, read_ratio: float, number: int) -> Iterator[Call]:
    with zcluster.connect(directory) as client:
        yield random_calls(client.kv.put, client.kv.get, read_ratio, number)


@contextmanager
def redis_calls(socket: Path, read_ratio: float, number: int) -> Iterator[Call]:
    with redis.connect(socket) as client:
        yield random_calls(client.set, client.get, read_ratio, number)


@contextmanager
def etcd_calls(url: str, read_ratio: float, number: int) -> Iterator[Call]:
    import pyetcd

    address = urlsplit(url)
    with pyetcd.client(address.hostname, address.port) as client:
        yield random_calls(client.put, client.get, read_ratio, number)
