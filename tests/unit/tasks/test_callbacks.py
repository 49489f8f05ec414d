"""A result waits for the quick done-callbacks of its future, but not for slow or blocked ones."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ALL_COMPLETED
from types import SimpleNamespace
from typing import Any

import pytest

from tests.polling import eventually
from zcluster.base.types import MS, SECOND
from zcluster.tasks.client import callbacks, completion
from zcluster.tasks.client.callbacks import RECENT_NS, WAIT_NS_MAX, Callbacks
from zcluster.tasks.client.task_future import TaskFuture
from zcluster.tasks.protocol import RETURNED
from zcluster.tasks.shipping.payload import NONE

TIMEOUT_S = 20


class Bench:
    """A thread of callbacks on a virtual clock. No callback begins before some result waits for it.

    Attributes:
        waits: the time limit of each wait for callbacks.
    """

    def __init__(self) -> None:
        self.now = 100 * SECOND
        self.waits: list[float] = []
        self.turns = threading.Semaphore(0)
        self.lock = threading.RLock()
        self.callbacks = Callbacks(SimpleNamespace(lock=self.lock, kick=lambda recheck: None))

    def finished(self, callback: Callable[[Any], object]) -> TaskFuture[None]:
        future = type("Future", (TaskFuture,), {"callbacks": self.callbacks})()
        future.add_done_callback(lambda _: self.turns.acquire(timeout=TIMEOUT_S))
        future.add_done_callback(callback)
        with self.lock:
            future.settle(RETURNED, NONE, None)
        if (calling_back := future._calling_back) is not None:

            def acquire(timeout: float) -> bool:
                self.waits.append(timeout)
                self.turns.release()
                return calling_back.acquire(timeout=TIMEOUT_S)

            future._calling_back = SimpleNamespace(acquire=acquire, release=calling_back.release)
        return future

    def take(self, duration_ns: int) -> None:
        """Take the result of a future whose callback lasts this long."""
        count = len(self.waits)
        self.finished(lambda _: self.pass_time(duration_ns)).result()
        if len(self.waits) == count:
            self.turns.release()
        self.drain()

    def pass_time(self, duration_ns: int) -> None:
        self.now += duration_ns

    def drain(self) -> None:
        """Wait until the thread has counted the durations of all callbacks."""
        reached = threading.Event()
        with self.lock:
            self.callbacks.put(reached.set)
        assert reached.wait(TIMEOUT_S)
        with self.lock:
            self.callbacks.rest()
            thread = self.callbacks._thread
        if thread is not None:
            thread.join(TIMEOUT_S)


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    one = Bench()
    monkeypatch.setattr(callbacks, "monotonic_ns", lambda: one.now)
    yield one
    one.turns.release(1000)
    one.drain()


WAYS = {
    "result": TaskFuture.result,
    "exception": TaskFuture.exception,
    "wait": lambda future: completion.wait([future], None, ALL_COMPLETED),
    "as_completed": lambda future: next(completion.as_completed([future], None)),
}


@pytest.mark.parametrize("way", WAYS)
def test_quick_callbacks_finish_first_on_their_own_thread(bench: Bench, way: str) -> None:
    threads = []
    WAYS[way](bench.finished(lambda _: threads.append(threading.current_thread().name)))
    assert threads == ["zcluster-callbacks"]


def test_any_number_of_quick_callbacks_is_waited_for(bench: Bench) -> None:
    for _ in range(20):
        bench.take(callbacks.QUICK_NS)
    assert len(bench.waits) == 20
    assert not bench.callbacks._slow_until


def test_slow_callbacks_are_not_waited_for_until_they_have_ceased(bench: Bench) -> None:
    for _ in range(20):
        bench.take(40 * MS)
    assert len(bench.waits) == 3
    bench.pass_time(RECENT_NS)
    bench.take(0)
    assert len(bench.waits) == 4


def test_no_result_waits_behind_a_blocked_callback(bench: Bench) -> None:
    futures = [bench.finished(id) for _ in range(5)]
    for attempt in eventually():
        with attempt:
            assert bench.callbacks._began_at == bench.now
    for future in futures:
        bench.pass_time(10 * SECOND)
        future.result()
    assert not bench.waits


def test_waits_in_vain_are_not_repeated_for_each_future(bench: Bench) -> None:
    def acquire(timeout: float) -> bool:
        bench.waits.append(timeout)
        bench.pass_time(WAIT_NS_MAX)
        return False

    for _ in range(20):
        bench.callbacks.wait_if_quick(SimpleNamespace(acquire=acquire), None)
    assert bench.waits == [0.05] * 3


def test_the_wait_is_no_longer_than_the_timeout(bench: Bench) -> None:
    future = bench.finished(id)
    future.result(0)
    future.result(0.001)
    assert bench.waits == [0.001]


def test_an_event_loop_does_not_wait_for_callbacks(bench: Bench) -> None:
    async def main() -> None:
        bench.finished(id).result()

    asyncio.run(main())
    assert not bench.waits


def test_a_callback_that_takes_its_result_does_not_wait_for_itself(bench: Bench) -> None:
    bench.finished(TaskFuture.result).result()
    assert len(bench.waits) == 1
