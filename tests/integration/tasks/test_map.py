"""The blocking and async `map` keep order, report failures, honour timeouts and limit their read-ahead."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Awaitable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.integration.tasks.functions import square, wait_for
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from zcluster.errors import InvalidInput
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.backend import MapRequest
from zcluster.tasks.client.map import CHUNKS_PER_WORKER, UNREAD, Map, MapChunk
from zcluster.tasks.protocol import RETURNED
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Program
from zcluster.transport import liveness


class QuickLink:
    """Every chunk is done as soon as it is sent; an item is said to take a second."""

    sender = SimpleNamespace(workers=1)
    closed = False
    forks = liveness.forks
    files = None
    slow_map = b""
    channel = SimpleNamespace(
        lock=threading.RLock(),
        wait=lambda done, timeout_s: done(),
        postpones=lambda *call: False,
        is_entered=bool,
        kick=lambda: None,
    )

    def __init__(self) -> None:
        self.outbox: list[MapChunk] = []
        self.alarms: dict[Any, int] = {}

    def put(self, chunk: MapChunk, gather: bool) -> None:
        self.outbox.append(chunk)

    def flush(self) -> None:
        while self.outbox:
            chunk = self.outbox.pop()
            items, *_ = payload.load(chunk.payload, None)
            results = [n for (n,) in items]
            chunk.settle(RETURNED, *payload.dump((10**9 * len(results), results, None)))

    def drop(self, chunk: MapChunk) -> None:
        pass

    def is_loaded(self) -> bool:
        return False


def test_an_endless_input_is_read_a_little_ahead_of_a_slow_consumer() -> None:
    link: Any = QuickLink()
    inputs = itertools.count()
    results = Map(link, Program.current(), MapRequest(abs, (inputs,), chunksize=1)).results()
    assert list(itertools.islice(results, 1000)) == list(range(1000))
    assert next(inputs) <= 1001 + UNREAD * CHUNKS_PER_WORKER


def test_each_call_of_a_short_list_is_sent_alone_and_at_once() -> None:
    link: Any = QuickLink()
    link.flush = lambda: None
    Map(link, Program.current(), MapRequest(abs, (range(16),)))
    assert [chunk.count for chunk in link.outbox] == [1] * 16


def test_large_items_end_a_chunk_early_and_none_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.tasks.client.map.FIXED_CHUNK_BYTES", 2500)
    link: Any = QuickLink()
    counts: list[int] = []
    put = link.put
    link.put = lambda chunk, gather: (counts.append(chunk.count), put(chunk, gather))
    items = [[number, f"{number:1000}"] for number in range(20)]

    def failing_input() -> Iterator[Any]:
        yield from items
        raise KeyError

    results = Map(link, Program.current(), MapRequest(abs, (failing_input(),), chunksize=8)).results()
    assert list(itertools.islice(results, 20)) == items
    assert max(counts) == 3
    with pytest.raises(KeyError):
        next(results)


# -- coroutines -------------------------------------------------------------------------------------------------------
@pytest.fixture
def tasks(shared: Processes) -> Iterator[AsyncTasks]:
    facade = AsyncTasks(shared.spec)
    yield facade
    facade.close()


def run(main: Awaitable[None]) -> None:
    async def in_time() -> None:
        await asyncio.wait_for(main, TIMEOUT_S)

    asyncio.run(in_time())


def test_an_async_map_gives_results_in_order_and_stops_at_the_first_failure(tasks: AsyncTasks) -> None:
    async def main() -> None:
        assert [value async for value in tasks.map(square, range(3_000))] == [n * n for n in range(3_000)]
        assert [value async for value in tasks.map(pow, [2, 3, 4], iter([5, 6]), chunksize=1)] == [32, 729]
        assert [value async for value in tasks.map(square, [])] == []
        received = []
        with pytest.raises(ZeroDivisionError):
            async for value in tasks.map(lambda n: 10 // (2 - n), itertools.count()):
                received.append(value)
        assert received == [5, 10]

    run(main())


def test_an_async_map_of_an_endless_input_can_be_left_and_lets_others_run(tasks: AsyncTasks) -> None:
    async def main() -> None:
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        beside = asyncio.create_task(other())
        results = tasks.map(square, itertools.count(), chunksize=1)
        async for value in results:
            if value == 99**2:
                break
        await results.aclose()
        assert turns >= 100
        beside.cancel()

    run(main())


def test_an_async_map_times_out_and_takes_back_what_nobody_wants(tasks: AsyncTasks, tmp_path: Path) -> None:
    async def main() -> None:
        with pytest.raises(TimeoutError):
            async for _ in tasks.map(wait_for, [tmp_path / "release"] * 9, timeout=0.05, chunksize=1):
                pass
        (tmp_path / "release").touch()
        assert [value async for value in tasks.map(square, [3])] == [9]

    run(main())


def test_an_invalid_map_raises_immediately(tasks: AsyncTasks) -> None:
    with pytest.raises(InvalidInput, match="at least one iterable"):
        tasks.map(square)
    with pytest.raises(InvalidInput, match="chunksize"):
        tasks.map(square, [1], chunksize=0)
