"""One use of each feature of a client. Imports are in the functions, so that a program decides when they happen."""

import datetime
import os

WAIT_S = 60
LARGE = 2 << 20


class Counter:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count


def count_to_three():
    yield from (1, 2, 3)


def use_store(client):
    import asyncio

    import zcluster
    from zcluster.coordination import Lock

    name = os.urandom(8).hex()
    with client.kv.watch(name) as changes, client.lease() as lease, Lock(client, name):
        for _ in range(20):  # enough to change to datagrams
            client.kv.put(name, b"1", lease=lease)
        assert isinstance(changes.next(timeout=WAIT_S), zcluster.Change)
        assert asyncio.run(client.aio.kv.get(name)) == b"1"
    client.stream("events").append(b"1")

    job = client.jobs.options(queue="nobody").enqueue(zcluster.job(send_invoice), 7)
    try:
        job.result(timeout=0.05)
    except zcluster.Timeout:
        assert job.cancel()
    else:
        raise AssertionError("a job without a runner has ended")


def send_invoice(number):
    pass


def remind(at: "datetime.datetime", days: "list[datetime.date]"):
    pass


def use_workers(client):
    import asyncio
    from concurrent.futures import Future

    future = client.submit(lambda number: number + 1, 1)
    future.add_done_callback(repr)
    assert isinstance(future, Future)
    assert client.submit(abs, future).result(WAIT_S) == 2
    assert client.submit(bytes.upper, b"a" * LARGE).result(WAIT_S) == b"A" * LARGE
    assert list(client.map(abs, [-1, -2])) == [1, 2]
    assert list(client.iterate(count_to_three)) == [1, 2, 3]
    assert asyncio.run(client.aio.submit(abs, -3)) == 3

    counter = client.actor(Counter)
    assert counter.add().result(WAIT_S) == 1
    assert client.submit(lambda handle: handle.add().result(), counter).result(WAIT_S) == 2


def use_all(client):
    use_store(client)
    use_workers(client)


def outlast_lease(client, ttl):
    """Wait until the cluster has expired a key with this ttl, so a lease that nobody renews has ended too."""
    name = os.urandom(8).hex()
    with client.kv.watch(name) as changes:
        client.kv.put(name, b"1", ttl=ttl + 0.5)
        changes.next(timeout=WAIT_S)
        assert changes.next(timeout=WAIT_S).value is None
