"""A call fails if no router ever starts, and succeeds if the router only starts late."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.tasks.links import link_of
from tests.integration.tasks.processes import Processes
from zcluster.errors import Timeout
from zcluster.tasks.client import session
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.pool import TaskPool


@pytest.fixture
def absent(tmp_path: Path, short_directory: str) -> Iterator[Processes]:
    """Nothing runs yet."""
    processes = Processes(tmp_path / "t", short_directory, workers=1)
    yield processes
    processes.__exit__()


def test_submit_says_after_a_while_that_there_is_no_router(absent: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "ROUTER_S", 0.2)
    pool = TaskPool(absent.spec)
    for _ in range(2):
        with pytest.raises(Timeout, match=r"router of 't' has not answered for 0.2 s.*zcluster -c \S+ status"):
            pool.submit(pow, 2, 3)
    with pytest.raises(Timeout, match="not submitted"):
        list(pool.map(abs, [1, 2]))
    pool.close()


def test_an_async_submit_times_out_without_a_router(absent: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "ROUTER_S", 0.2)

    async def main() -> None:
        tasks = AsyncTasks(absent.spec)
        for _ in range(2):
            with pytest.raises(Timeout, match="has not answered"):
                await tasks.submit(pow, 2, 3)
        tasks.close()

    asyncio.run(main())


def test_a_late_router_gets_the_submitted_tasks(absent: Processes) -> None:
    pool = TaskPool(absent.spec)
    results: list[int] = []
    waiting = threading.Thread(target=lambda: results.append(pool.submit(pow, 2, 3).result(20)))
    waiting.start()
    absent.__enter__()
    waiting.join(30)
    assert results == [8]
    pool.close()


def test_a_full_queue_is_waited_for_while_there_is_a_router_and_not_for_ever_without(
    tmp_path: Path, short_directory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the router is gone, as many as its queue would hold are accepted: it may only restart."""
    with Processes(tmp_path / "t", short_directory, workers=1, queue_max=4) as processes:
        pool = TaskPool(processes.spec)
        assert pool.submit(pow, 2, 3).result(20) == 8
        monkeypatch.setattr(session, "ROUTER_S", 0.2)
        link = link_of(pool)
        for worker in processes.workers.values():
            worker.kill()
            worker.wait()
        accepted = 0
        blocked = threading.Event()

        def fill() -> None:
            nonlocal accepted
            with pytest.raises(Timeout, match="has not answered"):
                while True:
                    if link.sender.room <= 0:
                        blocked.set()
                    pool.submit(pow, 2, 3)
                    accepted += 1

        filling = threading.Thread(target=fill)
        filling.start()
        assert blocked.wait(20)
        filling.join(1)
        assert filling.is_alive(), "the router is there: its queue may get room"
        assert processes.router is not None
        processes.router.kill()
        processes.router.wait()
        filling.join(20)
        assert not filling.is_alive()
        assert accepted >= 4
        pool.close()


def test_a_task_of_a_cluster_that_was_stopped_does_not_wait_for_ever(
    absent: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with absent, TaskPool(absent.spec) as pool:
        assert pool.submit(pow, 2, 3).result(30) == 8
        absent.kill(absent.workers["n1.w1"])
        future = pool.submit(pow, 2, 3)
        monkeypatch.setattr(session, "ROUTER_S", 0.2)
        absent.kill(absent.router)
        with pytest.raises(Timeout, match="is stopped; start it"):
            future.result(30)
