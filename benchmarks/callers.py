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


def random_puts(put: Callable[[str, bytes], object], number: int) -> Call:
    """Return the call of process `number`. Make it once, because some clients connect only then."""
    work = KvWork(seed=number)
    plan, value = work.plan(), work.value()

    def put_next() -> None:
        key, _ = next(plan)
        put(key, value)

    put_next()
    return put_next


@contextmanager
def own_puts(directory: Path, number: int) -> Iterator[Call]:
    with zcluster.connect(directory) as client:
        yield random_puts(client.kv.put, number)


@contextmanager
def redis_puts(socket: Path, number: int) -> Iterator[Call]:
    with redis.connect(socket) as client:
        yield random_puts(client.set, number)


@contextmanager
def etcd_puts(url: str, number: int) -> Iterator[Call]:
    import pyetcd

    address = urlsplit(url)
    with pyetcd.client(address.hostname, address.port) as client:
        yield random_puts(client.put, number)
