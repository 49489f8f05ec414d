"""The promises of actors. See `promises`."""

from __future__ import annotations

import asyncio
import itertools
import os
import tempfile
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import psutil
import pytest

import zcluster
from tests.adapters.promises import POOLS, add, die_once, fail, hold_while_exists, promise
from tests.polling import until

NOT_ON_DASK = {"dask": ""}


class Log:
    def __init__(self, *entries: Any) -> None:
        self.entries = list(entries)

    def append(self, entry: Any) -> int:
        self.entries.append(entry)
        return len(self.entries)

    def read(self) -> list[Any]:
        return self.entries

    def run(self, function: Any, *args: Any) -> Any:
        return function(*args)

    def ask(self, first: Any, *others: Any) -> Any:
        return (first.ask(*others) if others else first.read()).result()


class AsyncLog(Log):
    def __init__(self) -> None:
        super().__init__()
        self.opened = asyncio.Event()

    async def append_and_wait(self, entry: Any, padding: bytes) -> None:
        self.entries.append(entry)
        await self.opened.wait()

    async def open(self) -> None:
        self.opened.set()

    async def fail(self) -> None:
        raise LookupError("in a coroutine")


class Broken(Log):
    def __init__(self) -> None:
        raise LookupError("no model")


def append_to(log: Any, entry: Any) -> int:
    return log.append(entry).result(60)


def count_for_ever() -> Iterator[int]:
    yield from itertools.count()


def has_exited(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@promise("`client.actor`; the calls of one caller run in order", POOLS, refused={"dask": "use Dask's own actors"})
def actor(client: zcluster.Client) -> None:
    log = client.actor(Log, "first")
    lengths = [log.append(bytes(200_000) if number % 7 == 0 else number) for number in range(30)]
    assert client.gather(lengths) == list(range(2, 32))
    with pytest.raises(LookupError, match="nowhere") as caught:
        log.run(fail, "nowhere").result(60)
    assert "in fail" in str(caught.value.__cause__)
    with pytest.raises(zcluster.Unpicklable):
        log.append(threading.Lock())
    with pytest.raises(zcluster.Unpicklable):
        log.run(threading.Lock).result(60)
    assert log.read().result(60)[0] == "first"


@promise("… in a process of its own, which ends with the handle", POOLS, refused=NOT_ON_DASK)
def own_process(client: zcluster.Client) -> None:
    logs = [client.actor(Log) for _ in range(2)]
    pids = client.gather([log.run(os.getpid) for log in logs])
    with tempfile.TemporaryDirectory() as directory:
        held = [log.run(hold_while_exists, directory) for log in logs]
        del logs
        assert len({*pids, client.submit(os.getpid).result(60)}) == 3
    assert client.gather(held) == [None, None]
    until(lambda: all(map(has_exited, pids)))


@promise("`async def` methods overlap; `await` of a call", POOLS, refused=NOT_ON_DASK)
def async_methods(client: zcluster.Client) -> None:
    async def main() -> None:
        log = await client.aio.actor(AsyncLog)
        waiting = [log.append_and_wait(number, bytes(300_000 * (number % 2))) for number in range(10)]
        assert await log.read() == list(range(10))
        assert not any(future.done() for future in waiting)
        await asyncio.gather(*waiting, log.open())
        with pytest.raises(LookupError, match="in a coroutine"):
            await log.fail()

    asyncio.run(asyncio.wait_for(main(), 120))


@promise("handles in tasks; futures between tasks and actors", POOLS, refused=NOT_ON_DASK)
def actors_and_tasks(client: zcluster.Client) -> None:
    log = client.actor(Log)
    assert client.submit(append_to, log, "task").result(60) == 1
    gate: Future[int] = Future()
    failed = log.append(client.submit(fail, "nowhere"))
    lengths = [log.append(client.submit(add, gate)), log.append(client.scatter("scattered"))]
    gate.set_result(1)
    assert client.submit(sum, lengths).result(60) == 5
    assert isinstance(failed.exception(60), LookupError)
    assert log.read().result(60) == ["task", 2, "scattered"]
    assert log.run(len, client.submit(bytes, 2_000_000)).result(60) == 2_000_000


@promise("generator methods stream their items", POOLS, refused={"dask": "", "ray": "return a list"})
def generator_methods(client: zcluster.Client) -> None:
    assert list(itertools.islice(client.actor(Log).run(count_for_ever), 100)) == list(range(100))


@promise("`client.iterate`", POOLS, refused={"dask": "use `map`", "ray": "use `map`"})
def iterate(client: zcluster.Client) -> None:
    assert list(itertools.islice(client.iterate(count_for_ever), 100)) == list(range(100))


@promise("`ActorDied`, also if the constructor fails", POOLS, refused=NOT_ON_DASK)
def actor_died(client: zcluster.Client) -> None:
    log, broken = client.actor(Log), client.actor(Broken)
    for call in (log.run(os._exit, 1), log.read()):
        assert isinstance(call.exception(60), zcluster.ActorDied)
    assert isinstance(log.read().exception(60), zcluster.ActorDied)
    with pytest.raises(zcluster.ActorDied) as caught:
        broken.read().result(60)
    assert isinstance(caught.value.__cause__, LookupError)


@promise(
    "`options(restarts=…, retries=…)`",
    POOLS,
    refused=NOT_ON_DASK,
    notes={"ray": "another caller's next call may fail too"},
)
def restarts(client: zcluster.Client) -> None:
    log = client.options(restarts=1).actor(Log, "first")
    assert log.append("lost").result(60) == 2
    with tempfile.TemporaryDirectory() as directory:
        assert isinstance(log.run(die_once, f"{directory}/a").exception(60), zcluster.ActorDied)  # not run twice
        assert log.read().result(120) == ["first"]
        assert isinstance(log.run(os._exit, 1).exception(60), zcluster.ActorDied)
        assert isinstance(log.read().exception(60), zcluster.ActorDied)
        log = client.options(restarts=1, retries=1).actor(Log)
        calls = [log.run(die_once, f"{directory}/b"), *map(log.append, range(3))]
        assert [call.result(120) for call in calls] == [0, 1, 2, 3]


@promise("`options(name=…)`; `client.actors.get`, `list`, `end`", POOLS, refused=NOT_ON_DASK)
def named_actors(client: zcluster.Client) -> None:
    name = uuid.uuid4().hex
    named = client.options(name=name)
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda _: named.actor(Log), range(2))
    assert first == second == client.actors.get(name)
    with pytest.raises(zcluster.Conflict):
        named.actor(AsyncLog)
    pid = first.run(os.getpid).result(60)
    with tempfile.TemporaryDirectory() as directory:
        held = first.run(hold_while_exists, directory)
        (info,) = [info for info in client.actors.list() if info.name == name]
        assert (info.class_name, info.state, info.pid) == (f"{__name__}:Log", "running", pid)
        assert client.actors.end(name)
        assert isinstance(held.exception(60), zcluster.ActorDied)
    assert not client.actors.end(first)
    with pytest.raises(zcluster.UnknownActor):
        client.actors.get(name)
    successor = named.actor(Log, "successor")
    assert successor.read().result(60) == ["successor"]
    assert isinstance(first.read().exception(60), zcluster.ActorDied)
    assert client.actors.end(successor)


@promise("`CallCycle`", POOLS, refused=NOT_ON_DASK, notes={"ray": "only where methods wait in `result()`"})
def call_cycle(client: zcluster.Client) -> None:
    first, second = client.actor(Log), client.actor(Log, "second")
    with pytest.raises(zcluster.CallCycle):
        first.ask(second, first).result(60)
    assert first.ask(second).result(60) == ["second"]
    assert client.actors.end(first) and client.actors.end(second)
