"""Task futures work with the standard library's `wait`, `as_completed`, callbacks and asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ALL_COMPLETED, FIRST_COMPLETED, FIRST_EXCEPTION, CancelledError, Future
from pathlib import Path
from typing import Any

import pytest

from tests.integration.tasks.functions import square, touch_and_wait, wait_for
from tests.integration.tasks.links import link_of
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from zcluster.errors import Unpicklable
from zcluster.tasks.client import task_future
from zcluster.tasks.client.pool import TaskPool


@pytest.fixture
def pool(shared: Processes) -> Iterator[TaskPool]:
    with TaskPool(shared.spec) as one:
        yield one


@pytest.fixture
def held(pool: TaskPool, tmp_path: Path) -> Iterator[tuple[list[Future[int]], Callable[[], None]]]:
    """Both workers run a task until they are released."""
    release = tmp_path / "release"
    running = [pool.submit(touch_and_wait, str(tmp_path / f"started{i}"), str(release)) for i in range(2)]
    for i in range(2):
        wait_for(tmp_path / f"started{i}")
    yield running, release.touch
    release.touch()


Held = tuple[list[Future[int]], Callable[[], None]]


def test_waiters_that_come_while_callbacks_run_see_each_future_once(pool: TaskPool) -> None:
    in_callback, go_on = threading.Event(), threading.Event()

    def call_back(_: Future[int]) -> None:
        in_callback.set()
        assert go_on.wait(TIMEOUT_S)

    futures = [pool.submit(square, n) for n in range(50)]
    for future in futures:
        future.add_done_callback(call_back)
    assert in_callback.wait(TIMEOUT_S)
    for future in futures:
        future.result(TIMEOUT_S)
    slow = pool.submit(square, 7)
    waiting: Future[Any] = Future()

    def wait() -> None:
        waiting.set_result(concurrent.futures.wait([*futures, slow], TIMEOUT_S))

    thread = threading.Thread(target=wait)
    thread.start()
    assert len(list(concurrent.futures.as_completed(futures, TIMEOUT_S))) == 50
    go_on.set()
    thread.join()
    assert waiting.result() == ({*futures, slow}, set())


def test_wait_returns_at_the_first_result_or_failure(pool: TaskPool, held: Held) -> None:
    running, release = held
    assert concurrent.futures.wait(running, 0.01) == (set(), set(running))
    cancelled = pool.submit(square, 1)
    assert cancelled.cancel()
    assert concurrent.futures.wait([*running, cancelled], TIMEOUT_S, FIRST_COMPLETED).done == {cancelled}
    assert not concurrent.futures.wait([*running, cancelled], 0.01, FIRST_EXCEPTION).done - {cancelled}
    failing = pool.submit(divmod, 1, 0)
    release()
    done, _ = concurrent.futures.wait([failing, cancelled], TIMEOUT_S, FIRST_EXCEPTION)
    assert failing in done
    assert isinstance(failing.exception(), ZeroDivisionError)
    assert concurrent.futures.wait([*running, running[0], failing], TIMEOUT_S, ALL_COMPLETED).not_done == set()


def test_as_completed_gives_each_once_and_times_out(pool: TaskPool, held: Held) -> None:
    running, release = held
    with pytest.raises(TimeoutError, match=r"2 \(of 2\) futures unfinished"):
        list(concurrent.futures.as_completed([*running, *running], 0))
    release()
    assert set(concurrent.futures.as_completed([*running, *running], TIMEOUT_S)) == set(running)


def test_callbacks_are_called_in_order_whatever_became_of_the_task(
    pool: TaskPool, held: Held, caplog: pytest.LogCaptureFixture
) -> None:
    _, release = held
    seen: list[tuple[int, Future[Any]]] = []
    last = threading.Semaphore(0)

    def fail(_: Future[Any]) -> None:
        raise LookupError("a mistake in a callback")

    futures = [pool.submit(square, 3), pool.submit(divmod, 1, 0), pool.submit(square, 4)]
    for future in futures:
        future.add_done_callback(lambda f: seen.append((1, f)))
        future.add_done_callback(fail)
        future.add_done_callback(lambda f: seen.append((2, f)))
        future.add_done_callback(lambda _: last.release())
    assert futures[2].cancel()
    release()
    for _ in futures:
        assert last.acquire(timeout=TIMEOUT_S)
    assert {f for _, f in seen} == set(futures)
    assert [place for place, _ in seen] == [1, 2] * 3
    assert len(caplog.records) == 3
    futures[0].add_done_callback(lambda f: seen.append((3, f)))
    assert seen[-1] == (3, futures[0])


def test_callbacks_have_been_called_when_cancel_returns(pool: TaskPool, held: Held) -> None:
    queued, threads = pool.submit(square, 3), []
    queued.add_done_callback(lambda _: threads.append(threading.current_thread()))
    assert queued.cancel()
    assert threads == [threading.current_thread()]


def test_futures_show_what_became_of_them(pool: TaskPool, held: Held) -> None:
    _, release = held
    cancelled = pool.submit(square, 3)
    assert "state=pending" in repr(cancelled)
    assert cancelled.cancel()
    assert "state=cancelled" in repr(cancelled)
    release()
    squared, failed = pool.submit(square, 3), pool.submit(divmod, 1, 0)
    concurrent.futures.wait([squared, failed], TIMEOUT_S)
    assert "state=finished returned int" in repr(squared)
    assert "state=finished raised ZeroDivisionError" in repr(failed)
    forms = [future._repr_html_() for future in (cancelled, squared, failed)]
    for word, form in zip(("cancelled", "returned int", "ZeroDivisionError: "), forms, strict=True):
        assert word in form


def test_a_callback_that_exits_holds_up_no_other(pool: TaskPool, held: Held, monkeypatch: pytest.MonkeyPatch) -> None:
    running, release = held
    told: list[Any] = []
    monkeypatch.setattr(threading, "excepthook", lambda found: told.append(found.exc_type))
    called = threading.Event()
    running[0].add_done_callback(lambda _: sys.exit())
    running[1].add_done_callback(lambda _: called.set())
    running[1].add_done_callback(lambda _: sys.exit())
    release()
    assert called.wait(TIMEOUT_S)
    pool.finish()
    assert told == [SystemExit] * 2


def test_a_forked_child_makes_futures_whatever_other_threads_did() -> None:
    with task_future.futures_lock:
        child = os.fork()
        if not child:
            os._exit(0 if task_future.futures_lock.acquire(blocking=False) else 1)
    assert os.waitpid(child, 0)[1] == 0


def test_a_pool_is_shut_down_when_its_callbacks_have_ended(shared: Processes) -> None:
    ended = []
    with TaskPool(shared.spec) as pool:
        for n in range(20):
            pool.submit(square, n).add_done_callback(lambda f: ended.append(f.result()))
    assert sorted(ended) == [n * n for n in range(20)]


def test_cancelling_in_an_event_loop_does_not_wait_for_the_router(
    pool: TaskPool, held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, release = held

    async def main() -> Future[int]:
        queued = pool.submit(square, 3)
        wrapped = asyncio.wrap_future(queued)
        link_of(pool).flush()
        with monkeypatch.context() as patch:
            patch.setattr(link_of(pool).channel, "wait", lambda *_: pytest.fail("waits for the router"))
            wrapped.cancel()
            await asyncio.sleep(0)
        with pytest.raises(asyncio.CancelledError):
            await wrapped
        return queued

    queued = asyncio.run(main())
    with pytest.raises(CancelledError):
        queued.result(TIMEOUT_S)
    release()
    assert all(future.result(TIMEOUT_S) for future in running)


def test_snapshot_for_asyncio(pool: TaskPool, held: Held) -> None:
    """What `asyncio` asks a future for from Python 3.14 on."""
    running, release = held
    cancelled = pool.submit(square, 2)
    assert cancelled.cancel()
    snapshot: Callable[[Any], Any] = type(running[0])._get_snapshot  # type: ignore[attr-defined]
    assert snapshot(running[0]) == (False, False, None, None)
    assert snapshot(cancelled) == (True, True, None, None)
    release()
    squared, failed = pool.submit(square, 3), pool.submit(divmod, 1, 0)
    concurrent.futures.wait([squared, failed], TIMEOUT_S)
    assert snapshot(squared) == (True, False, 9, None)
    done, was_cancelled, result, error = snapshot(failed)
    assert (done, was_cancelled, result, type(error)) == (True, False, None, ZeroDivisionError)


class Falsey(Exception):
    def __bool__(self) -> bool:
        return False


def raise_falsey() -> None:
    raise Falsey


def test_an_exception_that_is_false_is_raised(pool: TaskPool) -> None:
    with pytest.raises(Falsey):
        pool.submit(raise_falsey).result(TIMEOUT_S)


# -- map makes every call ---------------------------------------------------------------------------------------------
def touch(directory: str, number: int) -> int:
    if number % 10 == 5:
        raise ValueError(number)
    Path(directory, str(number)).touch()
    return number


def test_every_call_of_a_map_is_made_though_nobody_looks(shared: Processes, tmp_path: Path) -> None:
    with TaskPool(shared.spec) as pool:
        pool.map(touch, [str(tmp_path)] * 100, (n for n in range(100)), every=True)
    assert len(list(tmp_path.iterdir())) == 90


def test_a_map_lets_go_of_the_results_it_has_given(pool: TaskPool) -> None:
    for found in pool.map(set, "abcdefgh", chunksize=4):
        gone = weakref.ref(found)
        del found
        assert gone() is None


def test_an_argument_that_cannot_be_pickled_fails_its_call_only(pool: TaskPool) -> None:
    results = pool.map(square, [2, (n for n in "x"), 4], chunksize=3, every=True)  # type: ignore[list-item]
    assert next(results) == 4
    with pytest.raises(Unpicklable):
        next(results)


def test_what_an_iterable_gives_before_it_fails_is_mapped(pool: TaskPool) -> None:
    def numbers() -> Iterator[int]:
        yield from range(7)
        raise LookupError

    found = []
    with pytest.raises(LookupError):
        for value in pool.map(square, numbers(), chunksize=5):
            found.append(value)
    assert found == [n * n for n in range(7)]


def test_map_reads_no_more_than_its_buffer_ahead(pool: TaskPool) -> None:
    read: list[int] = []
    results = pool.map(square, (read.append(n) or n for n in range(1_000)), buffersize=10)
    for taken in range(100):
        assert next(results) == taken**2
        assert len(read) <= taken + 1 + 10
    for value, error in ((0, ValueError), ("1", TypeError)):
        with pytest.raises(error):
            pool.map(square, [1], buffersize=value)  # type: ignore[arg-type]


def test_a_cancelled_pool_cancels_its_maps(shared: Processes, tmp_path: Path) -> None:
    pool = TaskPool(shared.spec)
    release = tmp_path / "release"
    results = pool.map(touch_and_wait, [str(tmp_path / f"s{n}") for n in range(50)], [str(release)] * 50, every=True)
    wait_for(tmp_path / "s0")
    pool.shutdown(wait=False, cancel_futures=True)
    release.touch()
    with pytest.raises(CancelledError):
        list(results)
    pool.shutdown()
    assert len(list(tmp_path.iterdir())) < 50
