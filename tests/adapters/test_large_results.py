"""Futures whose large results stay in Dask or Ray. Each test decides when a stand-in for them answers."""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest

import zcluster
from zcluster.adapters import results
from zcluster.adapters.calls import dump_result
from zcluster.adapters.results import CallbackThread, Kept, ResultFuture
from zcluster.adapters.tasks import AdapterBackend
from zcluster.tasks.protocol import DEFAULT
from zcluster.transport import liveness


def kept(answer: Any) -> Kept:
    return Kept(Mock(fetch=lambda reference: reference), answer)


def done_future(answer: Future[Any]) -> ResultFuture[Any]:
    future: ResultFuture[Any] = ResultFuture()
    future.succeed(None, kept(answer))
    return future


def submit_kept(backend: Any, answer: Any) -> Future[Any]:
    future = backend.submit(int, (), {}, DEFAULT, 0)
    *_, done = backend.adapter.start.call_args.args
    done(kept(answer))
    return future


def test_done_future_gives_its_result_without_time_to_wait() -> None:
    answer: Future[bytes] = Future()
    threading.Timer(0.05, answer.set_result, [dump_result("large")]).start()
    assert done_future(answer).result(timeout=0) == "large"


def test_await_leaves_the_loop_running_and_raises_a_failed_fetch() -> None:
    async def main() -> None:
        answer: Future[BaseException] = Future()
        awaited = asyncio.wrap_future(done_future(answer))
        rescue = threading.Timer(10, answer.set_result, [RuntimeError("the fetch has blocked the loop")])
        rescue.start()
        await asyncio.sleep(0.01)
        rescue.cancel()
        answer.set_result(zcluster.WorkerDied("lost"))
        with pytest.raises(zcluster.WorkerDied, match="lost"):
            await asyncio.wait_for(awaited, 10)

    asyncio.run(main())


def test_forked_child_is_refused_a_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    answer: Future[bytes] = Future()
    answer.set_result(dump_result("large"))
    future = done_future(answer)
    monkeypatch.setattr(liveness, "forks", liveness.forks + 1)
    with pytest.raises(zcluster.NotSupported, match="before the fork"):
        future.result()


def test_callback_that_exits_does_not_stop_later_results() -> None:
    thread, delivered = CallbackThread(), threading.Event()
    thread.call(sys.exit)
    thread.call(delivered.set)
    thread.close()
    assert delivered.wait(10)


def test_close_waits_only_once_for_a_system_that_does_not_answer() -> None:
    backend, answer = AdapterBackend(Mock()), Mock(**{"result.side_effect": TimeoutError})
    backend.name = "Dask"
    futures = [submit_kept(backend, answer) for _ in range(3)]
    backend.close()
    assert [call.args[0] for call in answer.result.call_args_list] == [results.FETCH_S, 0, 0]
    with pytest.raises(zcluster.Closed, match="before it had this large result"):
        futures[0].result()


def test_interrupted_close_still_disconnects() -> None:
    adapter = Mock()
    backend = AdapterBackend(adapter)
    backend.name = "Dask"
    _unread = submit_kept(backend, Mock(**{"result.side_effect": KeyboardInterrupt}))
    unfinished = backend.submit(int, (), {}, DEFAULT, 0)
    with pytest.raises(KeyboardInterrupt):
        backend.close()
    adapter.close.assert_called_once()
    assert isinstance(unfinished.exception(0), zcluster.Closed)
