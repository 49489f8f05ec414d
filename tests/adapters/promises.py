"""The promises that hold on every backend. The tables of docs/several-hosts.md show where the backends differ.

A check receives a client. On a backend that `refused` names, the check must end with `NotSupported`. So the tables
state what is true, and no difference goes unnoticed.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import os
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError
from dataclasses import dataclass, field
from typing import Any

import pytest

import zcluster
from tests.polling import until
from zcluster.coordination import AsyncLock, Dict, Election, Lock, ReadWriteLock, Semaphore

Check = Callable[[Any], None]
STORES = ("zcluster", "postgres", "etcd")
POOLS = ("zcluster", "dask", "ray")
JOBS = ("zcluster", "postgres", "dask+etcd", "ray+etcd")
STREAMS = ("zcluster", "postgres", "nats")
TITLES = {"zcluster": "zcluster", "dask": "Dask", "ray": "Ray", "etcd": "etcd", "nats": "NATS and etcd"}
TITLES |= {"postgres": "PostgreSQL", "dask+etcd": "Dask and etcd", "ray+etcd": "Ray and etcd"}


@dataclass(frozen=True)
class Promise:
    """`call`: as the table shows it. `refused`: backend -> what one does there instead. `notes`: what else to know."""

    call: str
    check: Check
    backends: tuple[str, ...]
    refused: Mapping[str, str] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)


PROMISES: list[Promise] = []


def promise(
    call: str,
    backends: tuple[str, ...],
    refused: Mapping[str, str] | None = None,
    notes: Mapping[str, str] | None = None,
) -> Callable[[Check], Check]:
    def add(check: Check) -> Check:
        PROMISES.append(Promise(call, check, backends, refused or {}, notes or {}))
        return check

    return add


def fresh() -> str:
    """A prefix that no other check uses."""
    return f"test/{uuid.uuid4().hex}/"


# -- the store --------------------------------------------------------------------------------------------------------
@promise("`kv.put`, `get`, `delete`", STORES)
def put_and_get(client: zcluster.Client) -> None:
    kv, key = client.kv, fresh() + "größe"
    assert kv.get(key) is None
    assert kv.get(key, meta=True) == (None, 0)
    first = kv.put(key, b"1")
    second = kv.put(key, b"")
    assert 0 < first < second
    assert kv.get(key) == b""
    assert kv.get(key, meta=True) == (b"", second)
    assert kv.revision() >= second
    assert kv.get(key, consistency="cached") == b""
    with pytest.raises((zcluster.NotSupported, zcluster.InvalidInput), match="node"):  # never a read from elsewhere
        kv.get(key, node="nowhere")
    for consistency in ("lease", "eventual", zcluster.bounded(ms=1000)):
        assert kv.get(key, consistency=consistency) in (b"", b"1", None)
    assert kv.delete(key) is True
    assert kv.delete(key) is False


@promise("`kv.cas`", STORES)
def compare_and_set(client: zcluster.Client) -> None:
    kv, key = client.kv, fresh() + "k"
    assert kv.cas(key, b"", b"1") is False  # no such key is not an empty value
    assert kv.cas(key, None, b"1") is True
    assert kv.cas(key, None, b"2") is False
    assert kv.cas(key, b"1", b"2") is True
    assert kv.get(key) == b"2"
    assert kv.cas(key, b"2", None) is True
    assert kv.get(key) is None
    assert kv.cas(key, None, None) is True


@promise(
    "`kv.append`, `increment`", STORES, notes={"etcd": "two round trips; a client's concurrent ones are one change"}
)
def append_and_increment(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    assert kv.append(prefix + "log", b"a") == b"a"
    assert kv.append(prefix + "log", b"b") == b"ab"
    assert kv.increment(prefix + "n") == 1
    assert kv.increment(prefix + "n", -5) == -4
    with pytest.raises(zcluster.InvalidInput):
        kv.increment(prefix + "log")

    def count() -> None:
        for _ in range(10):
            kv.increment(prefix + "many", timeout=60)

    together(count, 4)
    assert kv.get(prefix + "many") == b"40"


@promise("`kv.list`", STORES)
def list_keys(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    names = sorted([f"{number:04}" for number in range(250)] + ["ä", "z", "\U0001f600"])
    for start in range(0, len(names), 100):
        with kv.pipeline() as pipeline:
            for name in names[start : start + 100]:
                pipeline.put(prefix + name, name.encode())
    listed = kv.list(prefix)
    assert list(listed) == [prefix + name for name in names]
    assert listed[prefix + "0042"] == b"0042"
    assert kv.list(prefix + "00") == {key: value for key, value in listed.items() if key.startswith(prefix + "00")}
    assert kv.list(fresh()) == {}


@promise("`kv.list(after=…, limit=…)`, `count`, `delete_prefix`", STORES)
def ranges(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    for name in ("a", "b/1", "b/2", "b/3", "c"):
        kv.put(prefix + name, b"")
    inner = prefix + "b/"
    assert list(kv.list(inner, after=inner + "1", limit=1)) == [inner + "2"]
    assert list(kv.list(inner, after=prefix, limit=5)) == [inner + "1", inner + "2", inner + "3"]
    assert kv.list(inner, after=prefix + "z") == kv.list(inner, limit=0) == {}
    assert (kv.count(prefix), kv.count(inner, consistency="eventual"), kv.count(fresh())) == (5, 3, 0)
    with pytest.raises(zcluster.InvalidInput):
        kv.list(prefix, limit=-1)
    for operations in (kv.pipeline(), kv.transaction()):
        operations.put(prefix + "d", b"")
        operations.delete_prefix(inner + "3")
        page, count = operations.list(inner, after=prefix, limit=1), operations.count(prefix)
        operations.execute() if hasattr(operations, "execute") else operations.commit()
        assert (page.result(), count.result()) == ({inner + "1": b""}, 5)
    assert (kv.delete_prefix(inner), kv.delete_prefix(inner), kv.count(prefix)) == (2, 0, 3)


@promise("`kv.pipeline`", STORES, notes={"etcd": "others may come between each 128 operations"})
def pipeline(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    operations = kv.pipeline()
    first = operations.put(prefix + "a", b"1")
    operations.put(prefix + "a", b"2")
    operations.append(prefix + "a", b"3")
    seen = operations.get(prefix + "a", meta=True)
    operations.put(prefix + "text", b"x")
    wrong = operations.increment(prefix + "text")
    changed = operations.cas(prefix + "a", b"23", b"4")
    for number in range(300):
        operations.put(f"{prefix}many/{number}", b"")
    gone = operations.delete(prefix + "text")
    results = operations.execute(60)
    assert first.result() < seen.result().revision
    assert seen.result().value == b"23"
    assert isinstance(results[5], zcluster.InvalidInput)  # the others are applied all the same
    with pytest.raises(zcluster.InvalidInput):
        wrong.result()
    assert changed.result() is True
    assert gone.result() is True
    assert len(kv.list(prefix + "many/")) == 300


@promise("`kv.transaction`", STORES, notes={"etcd": "128 operations a branch; its changes share one revision"})
def transaction(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    revision = kv.put(prefix + "stock", b"5")
    order = kv.transaction()
    order.compare_revision(prefix + "stock", revision)
    order.compare(prefix + "order", None)
    order.put(prefix + "order", b"ada")
    order.delete(prefix + "nothing")
    read = order.get(prefix + "order")
    done = order.commit()
    assert done.succeeded
    assert done.results == [kv.get(prefix + "order", meta=True).revision, False, b"ada"]
    assert read.result() == b"ada"

    again = kv.transaction()
    again.compare(prefix + "order", None)
    again.delete(prefix + "stock")
    stock = again.otherwise.get(prefix + "stock", meta=True)
    assert not again.commit()
    assert stock.result() == (b"5", revision)


@promise("`kv.transaction` with `append`, `increment`", STORES, notes={"etcd": "two round trips, again if disturbed"})
def computed_transaction(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    kv.put(prefix + "text", b"x")
    change = kv.transaction()
    change.compare(prefix + "text", b"x")
    change.increment(prefix + "n", 4)
    change.put(prefix + "twice", b"1")
    change.append(prefix + "twice", b"2")
    now = change.get(prefix + "twice", meta=True)
    assert change.commit().results[0] == 4
    assert now.result() == kv.get(prefix + "twice", meta=True)
    assert now.result().value == b"12"

    wrong = kv.transaction()
    wrong.put(prefix + "n", b"9")
    wrong.increment(prefix + "text")
    with pytest.raises(zcluster.InvalidInput):
        wrong.commit()
    assert kv.get(prefix + "n") == b"4"  # nothing of it was applied

    def pay() -> None:
        for _ in range(5):
            payment = kv.transaction()
            payment.increment(prefix + "from", -1)
            payment.increment(prefix + "to")
            payment.commit(60)

    together(pay, 3)
    assert (kv.get(prefix + "from"), kv.get(prefix + "to")) == (b"-15", b"15")


@promise(
    "`append` or `increment` in one transaction with `list`, `count` or `delete_prefix`",
    STORES,
    refused={"etcd": "read first, and compare revisions"},
)
def computed_transaction_with_range(client: zcluster.Client) -> None:
    change, prefix = client.kv.transaction(), fresh()
    change.increment(prefix + "n")
    change.count(prefix)
    assert change.commit().results == [1, 1]


@promise("`kv.put(ttl=…)`", STORES, notes={"etcd": "whole seconds, from 2 on"})
def expiring_key(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    with kv.watch(prefix) as changes:
        kv.put(prefix + "k", b"v", ttl=2)
        assert [change.value for change in (next(changes), next(changes))] == [b"v", None]
    assert kv.get(prefix + "k") is None


@promise("a ttl of half a second", STORES, refused={"etcd": "at least 2 s, whole seconds"})
def short_ttl(client: zcluster.Client) -> None:
    client.kv.put(fresh() + "k", b"v", ttl=0.5)


@promise("`kv.ttl`, `renew`, `increment(ttl=…)`", STORES, notes={"etcd": "renewing with another ttl counts as a put"})
def read_and_renew_ttl(client: zcluster.Client) -> None:
    kv, key = client.kv, fresh()
    assert (kv.ttl(key), kv.renew(key)) == (None, False)
    kv.put(key, b"1")
    assert kv.ttl(key) is None
    with pytest.raises(zcluster.InvalidInput):
        kv.renew(key)
    assert (kv.increment(key, ttl=600), kv.increment(key, ttl=9000), kv.increment(key)) == (2, 3, 4)
    assert 300 < kv.ttl(key) <= 600
    before = kv.get(key, meta=True)
    assert kv.renew(key) and kv.renew(key, 600)
    assert kv.get(key, meta=True) == before
    assert kv.renew(key, 9000)
    assert (kv.get(key), 8000 < kv.ttl(key) <= 9000) == (b"4", True)
    with client.lease(ttl=600) as lease:
        kv.put(key, b"", lease=lease)
        assert 0 < kv.ttl(key) <= 600
        with pytest.raises(zcluster.InvalidInput):
            kv.renew(key)


@promise("`renew` or `increment(ttl=…)` in a transaction", STORES, refused={"etcd": "`put(ttl=…)`"})
def ttl_in_transaction(client: zcluster.Client) -> None:
    change, key = client.kv.transaction(), fresh()
    change.increment(key, ttl=600)
    change.renew(key)
    assert change.commit().results == [1, True]


@promise("`client.lease(…)`", STORES, notes={"etcd": "whole seconds, from 2 on"})
def lease(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    with client.lease(ttl=2) as lease:
        kv.put(prefix + "mine", b"1", lease=lease)
        kv.append(prefix + "mine", b"2")  # it stays the lease's
        kv.put(prefix + "free", b"1", lease=lease)
        kv.put(prefix + "free", b"2")  # it is no more
        time.sleep(3)  # longer than its ttl: it is kept alive
        assert lease.alive
        assert kv.list(prefix) == {prefix + "free": b"2", prefix + "mine": b"12"}
    assert kv.list(prefix) == {prefix + "free": b"2"}
    with pytest.raises(zcluster.LeaseExpired):
        kv.put(prefix + "mine", b"", lease=lease)

    entry = kv.pipeline()  # granted and used in one go
    held = entry.lease(ttl=5)
    entry.put(prefix + "entry", b"", lease=held)
    entry.list(prefix)
    assert list(entry.execute()[2]) == [prefix + "entry", prefix + "free"]
    assert held.alive
    held.revoke()

    lost = threading.Event()
    other = client.lease(ttl=5)
    other.on_lost(lost.set)
    kv.put(prefix + "other", b"", lease=other)
    assert other.revoke() is True
    assert other.revoke() is False
    assert not lost.is_set()  # it was given back
    assert kv.get(prefix + "other") is None


@promise("`kv.watch`", STORES)
def watch(client: zcluster.Client) -> None:
    kv, prefix = client.kv, fresh()
    before = kv.revision()
    first = kv.put(prefix + "a", b"1")
    kv.put(fresh() + "other", b"")
    with kv.watch(prefix, since=before) as changes:
        assert next(changes) == (prefix + "a", b"1", first)
        second = kv.put(prefix + "b", b"")
        kv.delete(prefix + "a")
        assert next(changes) == (prefix + "b", b"", second)
        assert next(changes) == (prefix + "a", None, second + 1)
        threading.Timer(0.2, changes.close).start()  # from any thread
        assert list(changes) == []


@promise("`watch.next(timeout)`, `watch(previous=True)`", STORES)
def timed_watch(client: zcluster.Client) -> None:
    kv, key = client.kv, fresh()

    async def main() -> None:
        with kv.watch(key, previous=True) as blocking:
            async with client.aio.kv.watch(key, previous=True) as awaited:
                with pytest.raises(zcluster.Timeout):
                    blocking.next(0.05)
                with pytest.raises(zcluster.Timeout):
                    await awaited.next(0.05)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(awaited), 0.05)  # cancels the read
                kv.put(key, b"")
                kv.put(key, b"2")
                kv.delete(key)
                for expected in ((None, b""), (b"", b"2"), (b"2", None)):
                    for change in (blocking.next(60), await awaited.next(60)):
                        assert (change.previous, change.value) == expected

    asyncio.run(main())


@promise("`client.aio.kv`", STORES)
def async_store(client: zcluster.Client) -> None:
    prefix = fresh()

    async def main() -> None:
        kv = client.aio.kv
        async with kv.watch(prefix) as changes, client.aio.lease(ttl=5) as lease:
            revisions = await asyncio.gather(*(kv.put(f"{prefix}{number}", b"v") for number in range(50)))
            assert len(set(revisions)) == 50
            assert [(await anext(changes)).revision for _ in range(50)] == sorted(revisions)
            await kv.put(prefix + "mine", b"", lease=lease)
            assert await kv.increment(prefix + "n") == 1
            assert await kv.cas(prefix + "n", b"1", b"2")
            move = kv.transaction()
            move.compare(prefix + "n", b"2")
            move.delete(prefix + "n")
            assert (await move.commit()).results == [True]
            async with kv.pipeline() as pipeline:
                value = pipeline.get(prefix + "7")
            assert value.result() == b"v"
        assert len(await kv.list(prefix)) == await kv.count(prefix) == 50
        assert await kv.increment(prefix + "limited", ttl=600) == 1
        assert await kv.renew(prefix + "limited") and await kv.ttl(prefix + "limited")
        assert await kv.delete_prefix(prefix + "limited") == 1

    asyncio.run(main())
    asyncio.run(main_again(client, prefix))


async def main_again(client: zcluster.Client, prefix: str) -> None:
    """Another loop, after the first one was closed."""
    assert await client.aio.kv.get(prefix + "7") == b"v"


# -- coordination -----------------------------------------------------------------------------------------------------
@promise("`Lock`, `ReadWriteLock`, `Semaphore`, `Election`", STORES)
def locks(client: zcluster.Client) -> None:
    name = fresh()
    lock, places, inside, most = Lock(client, name), Semaphore(client, name, 2), [0], [0]
    tokens: list[int] = []
    guard = threading.Lock()

    def take_turns() -> None:
        with lock as token:
            tokens.append(token)
            write = lock.transaction()
            write.put(name + "last", b"%d" % token)
            assert write.commit()
        with places:
            with guard:
                inside[0] += 1
                most[0] = max(most[0], inside[0])
            time.sleep(0.02)
            with guard:
                inside[0] -= 1

    together(take_turns, 5)
    assert tokens == sorted(set(tokens))
    assert client.kv.get(name + "last") == b"%d" % tokens[-1]
    assert most[0] <= 2

    shared = ReadWriteLock(client, name)

    def read_beside_a_reader() -> None:
        assert not shared.write.acquire(blocking=False)
        with shared.read:
            pass

    with shared.read:
        together(read_beside_a_reader, 1)
    with shared.write, pytest.raises(zcluster.Timeout):
        together(lambda: shared.read.acquire(timeout=0.3), 1)

    election = Election(client, name)
    election.campaign("me", timeout=10)
    assert election.leader() == "me"
    election.resign()
    assert election.leader() is None


@promise("… a holder whose key is deleted learns of it", STORES)
def lost_lock(client: zcluster.Client) -> None:
    name, lost = uuid.uuid4().hex, threading.Event()
    lock = Lock(client, name)
    with pytest.raises(zcluster.LeaseExpired), lock:
        lock.on_lost(lost.set)
        (key,) = [key for key in client.kv.list("zcluster/lock/") if name in key]
        client.kv.delete(key)
        assert lost.wait(60)
        assert not lock.held


@promise("`AsyncLock`", STORES)
def async_lock(client: zcluster.Client) -> None:
    async def main() -> list[int]:
        lock = AsyncLock(client.aio, fresh())

        async def work() -> int:
            async with lock as token:
                return token

        return await asyncio.gather(*(work() for _ in range(4)))

    assert len(set(asyncio.run(main()))) == 4


@promise("`Dict`", STORES, notes={"etcd": "`update` takes 128 pairs"})
def shared_dictionary(client: zcluster.Client) -> None:
    prices: Dict[str, float] = Dict(client, fresh())
    prices["apple"] = 1.2
    prices.update(pear=0.9, plum=2.0)
    assert prices.pop("plum") == 2.0
    assert prices.setdefault("apple", 5.0) == 1.2
    assert dict(prices.items()) == {"apple": 1.2, "pear": 0.9}
    prices.clear()
    assert len(prices) == 0


@promise("`client.register(…)`, `services(…)`", STORES)
def services(client: zcluster.Client) -> None:
    service = fresh()
    with client.register(service, "127.0.0.1:8000", name="first") as first:
        assert client.services(service) == {"first": "127.0.0.1:8000"}
        states: Iterator[dict[str, str]] = client.services(service).watch()
        assert next(states) == {"first": "127.0.0.1:8000"}
        second = client.register(service, "127.0.0.1:8001", name="second")
        assert len(next(states)) == 2
        second.close()
        assert len(next(states)) == 1
        other = zcluster.Client(client.systems)
        other.register(service, "127.0.0.1:8000", name=first.name).close()  # a second start, by mistake
        until(lambda: client.services(service) == {"first": "127.0.0.1:8000"})
    assert client.services(service) == {}


def together(work: Callable[[], object], count: int) -> None:
    """Run in several threads at once, and raise the first error."""
    errors: list[BaseException] = []

    def run() -> None:
        try:
            work()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


# -- tasks ------------------------------------------------------------------------------------------------------------
SETTING = "as it was when the task was submitted"


def add(first: int, second: int = 1) -> int:
    return first + second


def fail(text: str) -> None:
    raise LookupError(text)


def die_in_part(number: int) -> int:
    if number == 3:
        os._exit(1)
    return number


def die_once(mark: str, *values: bytes) -> int:
    if not os.path.exists(mark):
        os.mkdir(mark)
        os._exit(1)
    return sum(map(len, values))


def hold_while_exists(path: str) -> None:
    while os.path.exists(path):
        time.sleep(0.01)


def once(path: str) -> str:
    """Fails the first time."""
    with open(path, "a+") as file:
        file.write("x")
        if file.tell() < 2:
            raise OSError("not yet")
    return "done"


@promise("`submit`", POOLS)
def submit(client: zcluster.Client) -> None:
    assert client.submit(add, 1, second=5).result(60) == 6
    assert client.submit(lambda: SETTING).result(60) == SETTING
    assert client.gather([client.submit(pow, 2, number) for number in range(20)]) == [2**n for n in range(20)]
    large = bytes(300_000)
    assert client.submit(len, large).result(60) == 300_000
    assert client.submit(bytes, 300_000).result(60) == large


@promise("the exception of a task", POOLS)
def failure(client: zcluster.Client) -> None:
    future = client.submit(fail, "nowhere")
    with pytest.raises(LookupError, match="nowhere") as caught:
        future.result(60)
    assert "in fail" in str(caught.value.__cause__)  # the worker's traceback
    with pytest.raises(SystemExit):
        client.submit(sys.exit, 3).result(60)
    with pytest.raises(zcluster.Unpicklable):
        client.submit(len, threading.Lock())
    with pytest.raises(zcluster.Unpicklable):
        client.submit(threading.Lock).result(60)


@promise("`map`", POOLS)
def mapping(client: zcluster.Client) -> None:
    assert list(client.map(add, range(500), range(500))) == [2 * number for number in range(500)]
    assert list(client.map(add, range(10), chunksize=3)) == list(range(1, 11))
    assert list(client.map(list.pop, [[1, 2]] * 3, chunksize=3)) == [2, 2, 2]  # each call has its own arguments
    endless = client.map(add, itertools.count(), buffersize=4)
    assert [next(endless) for _ in range(10)] == list(range(1, 11))
    results = client.map(pow, [1, 2, "x", 4], [2, 2, 2, 2])
    assert [next(results), next(results)] == [1, 4]
    with pytest.raises(TypeError):
        next(results)


class Tally:
    calls = 0

    def __call__(self, *_: object) -> int:
        self.calls += 1
        return self.calls


@promise("each call has its own copy of a callable's data", POOLS)
def callable_with_data(client: zcluster.Client) -> None:
    for count in Tally(), Tally().__call__, functools.partial(Tally.__call__, Tally()), functools.partial(Tally(), 0):
        assert [client.submit(count).result(60) for _ in range(4)] == [1] * 4
        assert list(client.map(count, range(100))) == [1] * 100
        assert list(client.map(count, range(6), chunksize=3)) == [1, 2, 3] * 2  # as in concurrent.futures


@promise("`as_completed`, `wait`", POOLS)
def waiting(client: zcluster.Client) -> None:
    futures = [client.submit(add, number) for number in range(10)]
    assert sorted(future.result() for future in client.as_completed(futures, 60)) == list(range(1, 11))
    done, waiting = client.wait(futures, 60)
    assert (len(done), len(waiting)) == (10, 0)
    with tempfile.TemporaryDirectory() as directory:
        many = [client.submit(add, number) for number in range(100)]
        held = client.submit(hold_while_exists, directory)
        assert client.gather(many[:50]) == list(range(1, 51))
        assert client.wait([held], 0.2)[1] == {held}
    assert len(list(client.as_completed([held, *many], 60))) == 101


@promise("`scatter`", POOLS, notes={"dask": "shared by the tasks of a worker", "ray": "arrays cannot be changed"})
def scatter(client: zcluster.Client) -> None:
    table = client.scatter({"a": 1, "b": 2})
    assert client.submit(dict.get, table, "b").result(60) == 2
    assert client.submit(len, [table, [table]]).result(60) == 2
    assert list(client.map(dict.get, [table] * 4, "abba")) == [1, 2, 2, 1]


@promise(
    "a worker that dies",
    POOLS,
    notes={"dask": "run again, 4 times at most", "ray": "4 runs at most, except when out of memory"},
)
def death(client: zcluster.Client) -> None:
    with pytest.raises(zcluster.WorkerDied):
        client.submit(os._exit, 1).result(60)
    assert client.submit(add, 1).result(60) == 2


@promise("… under a task with large or scattered arguments", POOLS)
def death_with_large_arguments(client: zcluster.Client) -> None:
    table = client.scatter(bytes(100_000))
    with tempfile.TemporaryDirectory() as directory:
        future = client.submit(die_once, f"{directory}/died", bytes(11_000_000), table)
        assert future.result(120) == 11_100_000
    assert client.submit(len, table).result(60) == 100_000


@promise("a call of `map` that kills its worker", ("zcluster", "ray"), notes={"dask": "others may fail with it"})
def death_in_map(client: zcluster.Client) -> None:
    results = client.map(die_in_part, range(6), chunksize=6, timeout=240)  # Ray starts eight workers for it
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(zcluster.WorkerDied):
        next(results)


@promise("`options(retries=…, backoff=…)`", POOLS)
def retries(client: zcluster.Client) -> None:
    with tempfile.TemporaryDirectory() as directory:
        careful = client.options(retries=2, backoff=0.01, name="careful")
        assert careful.submit(once, f"{directory}/count").result(60) == "done"
        with pytest.raises(OSError, match="not yet"):
            client.submit(once, f"{directory}/other").result(60)


@promise(
    "`options(timeout=…)`",
    POOLS,
    refused={"dask": "limit the time in the function", "ray": "limit the time in the function"},
)
def time_limit(client: zcluster.Client) -> None:
    with pytest.raises(zcluster.TaskTimeout):
        client.options(timeout=0.2).submit(time.sleep, 60).result(60)


@promise("`options(priority=…)`", POOLS, refused={"ray": "submit urgent ones first"})
def priority(client: zcluster.Client) -> None:
    assert client.options(priority=5).submit(add, 1).result(60) == 2


@promise("`options(output=…)`", POOLS, refused={"dask": "see its workers' logs", "ray": "it shows them by itself"})
def output(client: zcluster.Client) -> None:
    assert client.options(output="log").submit(add, 1).result(60) == 2


@promise("`submit(…, rerun=False)`", POOLS, refused={"dask": "let the function see what was done"})
def no_rerun(client: zcluster.Client) -> None:
    with pytest.raises(zcluster.WorkerDied):
        client.submit(os._exit, 1, rerun=False).result(60)
    others = [client.submit(add, number) for number in range(100)]
    with pytest.raises(zcluster.WorkerDied):
        client.submit(os._exit, 1, rerun=False).result(60)
    assert client.gather(others) == list(range(1, 101))


@promise(
    "`future.cancel()`", POOLS, refused={"ray": "`cancel(running=True)`"}, notes={"dask": "what no worker has yet"}
)
def cancel(client: zcluster.Client) -> None:
    futures = [client.submit(time.sleep, 0.2) for _ in range(40)]
    taken = [future for future in reversed(futures) if future.cancel()]
    assert taken
    with pytest.raises(CancelledError):
        taken[0].result()
    client.wait([future for future in futures if future not in taken], 60)


@promise("`future.cancel(running=True)`", POOLS, refused={"dask": "wait for it"})
def cancel_running(client: zcluster.Client) -> None:
    future: Any = client.submit(time.sleep, 8)
    time.sleep(0.5)
    assert future.cancel(running=True)
    assert client.submit(add, 1).result(60) == 2


@promise("`client.aio`", POOLS)
def async_tasks(client: zcluster.Client) -> None:
    async def main() -> None:
        assert await client.aio.submit(add, 1) == 2
        assert [length async for length in client.aio.map(len, ["a", "bb"])] == [1, 2]
        assert await client.aio.gather([client.aio.submit(add, number) for number in range(5)]) == list(range(1, 6))
        with pytest.raises(LookupError):
            await client.aio.submit(fail, "")

    asyncio.run(main())


@promise("`Executor(client)`", POOLS)
def executor(client: zcluster.Client) -> None:
    with zcluster.Executor(client) as pool:
        assert list(pool.map(add, range(5))) == list(range(1, 6))
        assert pool.submit(add, 1).result(60) == 2
        named = pool.options(name="slow").submit(time.sleep, 0.2)
    assert named.result(0) is None  # shutdown waits for calls with other options too
    assert client.submit(add, 1).result(60) == 2  # the client is still open


@promise("an `initializer` of `Executor`", POOLS, refused={"dask": "prepare in the task", "ray": "prepare in the task"})
def initializer(client: zcluster.Client) -> None:
    with zcluster.Executor(client, initializer=add, initargs=(1,)) as pool:
        assert pool.submit(add, 1).result(60) == 2


@promise("tasks that wait for tasks", POOLS, refused={"dask": "`worker_client` of Dask", "ray": "`ray.get`"})
def nested(client: zcluster.Client) -> None:
    assert client.submit(ask_again, client).result(60) == 2


def ask_again(client: zcluster.Client) -> int:
    return client.submit(add, 1).result(60)


# -- the documentation ------------------------------------------------------------------------------------------------
def table(backends: tuple[str, ...], *modules: str) -> str:
    """Return the table that docs/several-hosts.md shows for these backends and the promises of these modules.

    It shows only differences from a cluster. A backend that keeps every promise, or refuses every one, has no column.
    """
    promises = [
        each
        for module in modules
        for each in PROMISES
        if set(each.backends) <= set(backends) and each.check.__module__.endswith(f".{module}")
    ]
    shown = [
        backend
        for backend in backends
        if any(cell(each, backend) != "yes" for each in promises)
        and any(backend not in each.refused for each in promises)
    ]
    assert all(cell(each, "zcluster") == "yes" for each in promises)
    rows = [["call", *(TITLES[backend] for backend in shown)], ["---"] * (len(shown) + 1)]
    for each in promises:
        cells = [cell(each, backend) for backend in shown]
        if set(cells) != {"yes"}:
            assert not each.call.startswith("…"), f"{each.call!r} needs the row before it, which may be left out"
            rows.append([each.call, *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def cell(promise: Promise, backend: str) -> str:
    if backend not in promise.backends:
        return f"not promised: {promise.notes[backend]}"
    if backend in promise.refused:
        return f"no: {promise.refused[backend]}" if promise.refused[backend] else "no"
    return f"yes: {promise.notes[backend]}" if backend in promise.notes else "yes"
