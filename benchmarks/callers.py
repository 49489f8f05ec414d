"""The blocking Python clients of the experiment `store.processes`. Each function runs in every calling process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import zcluster
from benchmarks.peers import redis
from zcluster.bench.processes import Call
from zcluster.bench.workload import KvWork


def random_calls(put: Callable[[str, bytes], object], get: Callable[[str], object], is_get: bool, number: int) -> Call:
    """Return the call of process `number`. Make it once, because some clients connect only then."""
    work = KvWork(seed=number)
    plan, value = work.plan(), work.value()

    def put_next() -> None:
        key, _ = next(plan)
        put(key, value)

    def get_next() -> None:
        key, _ = next(plan)
        get(key)

    call = get_next if is_get else put_next
    call()
    return call


@contextmanager
def own_calls(directory: Path, is_get: bool, number: int) -> Iterator[Call]:
    with zcluster.connect(directory) as client:
        yield random_calls(client.kv.put, client.kv.get, is_get, number)


@contextmanager
def redis_calls(socket: Path, is_get: bool, number: int) -> Iterator[Call]:
    with redis.connect(socket) as client:
        yield random_calls(client.set, client.get, is_get, number)


@contextmanager
def etcd_calls(url: str, is_get: bool, number: int) -> Iterator[Call]:
    import pyetcd

    address = urlsplit(url)
    with pyetcd.client(address.hostname, address.port) as client:
        yield random_calls(client.put, client.get, is_get, number)
