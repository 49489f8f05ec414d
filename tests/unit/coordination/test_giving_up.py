"""A caller that gives up on a lock never stands in the way of a free one (docs/store.md)."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.unit.coordination.memory import GIVE_UP_S, AsyncClient, Client, Store
from zcluster.client import steps
from zcluster.coordination import AsyncLock, Lock, ReadWriteLock, Semaphore, acquiring, queue
from zcluster.errors import Timeout

LOCKS = {
    "lock": lambda client: Lock(client, "l"),
    "writer": lambda client: ReadWriteLock(client, "l").write,
    "semaphore": lambda client: Semaphore(client, "l", 1),
}


@pytest.mark.parametrize("kind", LOCKS)
def test_refused_try_writes_nothing(kind) -> None:
    store = Store()
    with LOCKS[kind](Client(store)):
        revision = len(store.history)
        assert LOCKS[kind](Client(store)).acquire(blocking=False) is None
        with pytest.raises(Timeout, match="held by"):
            LOCKS[kind](Client(store)).acquire(timeout=0)
        assert len(store.history) == revision


def test_refused_tries_of_tasks_write_nothing() -> None:
    async def try_it(store: Store) -> list[int | None]:
        lock = AsyncLock(AsyncClient(store), "l")
        return await asyncio.gather(*(lock.acquire(blocking=False) for _ in range(5)))

    store = Store()
    with Lock(Client(store), "l"):
        assert asyncio.run(try_it(store)) == [None] * 5
        assert len(store.history) == 1


@pytest.mark.parametrize("kind", ["lock", "writer"])
def test_waiter_that_becomes_the_first_while_it_gives_up_takes_its_turn(kind, monkeypatch) -> None:
    store = Store()
    holder = Client(store)
    LOCKS[kind](holder).acquire()
    give_up = queue.Queue.give_up

    def release_first(*arguments):
        holder.kv.backend.held[0].expire()
        return give_up(*arguments)

    monkeypatch.setattr(queue.Queue, "give_up", release_first)
    monkeypatch.setattr(queue.Queue, "is_taken", lambda *_: iter(()))  # it was free a moment ago
    assert LOCKS[kind](Client(store)).acquire(blocking=False)


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize("shares_client", [False, True])
def test_overdue_waiter_does_not_count_one_that_gives_up(kind, shares_client, monkeypatch) -> None:
    """The holder releases while the first waiter is leaving. That waiter's key goes just before the second gives up."""
    store = Store()
    client = Client(store)
    is_leaving, may_leave = threading.Event(), threading.Event()
    revoke, give_up = acquiring.revoke, queue.Queue.give_up

    def slow_revoke(lease):
        is_leaving.set()
        assert may_leave.wait(GIVE_UP_S)
        return revoke(lease)

    def after_the_first(*arguments):
        may_leave.set()
        assert first.result(GIVE_UP_S) is None
        return give_up(*arguments)

    monkeypatch.setattr(acquiring, "revoke", slow_revoke)
    monkeypatch.setattr(queue.Queue, "give_up", after_the_first)
    for class_ in (queue.Queue, queue.SemaphoreQueue):
        monkeypatch.setattr(class_, "is_taken", lambda *_: iter(()))  # as for a timeout that has not yet passed
    with ThreadPoolExecutor(1) as threads:
        with LOCKS[kind](client):
            first = threads.submit(LOCKS[kind](client).acquire, blocking=False)
            assert is_leaving.wait(GIVE_UP_S)
        monkeypatch.setattr(acquiring, "revoke", revoke)
        if not shares_client:
            client = Client(store)
        token = LOCKS[kind](client).acquire(blocking=False)
        may_leave.set()
    assert token


@pytest.mark.medium
def test_task_that_gives_up_behind_other_pipelines_leaves_no_key(monkeypatch) -> None:
    for module in (steps, acquiring):
        monkeypatch.setattr(module, "CALL_S_MIN", 0.01)
    store = Store()

    async def main() -> None:
        client, room = AsyncClient(store), asyncio.Lock()
        run_all = client.kv.backend.run_all

        async def run_in_turn(ops, size_bytes, timeout):
            async with asyncio.timeout(timeout), room:
                return await run_all(ops, size_bytes, timeout)

        async def hold_another() -> None:
            async with AsyncLock(client, "other"):
                pass

        monkeypatch.setattr(client.kv.backend, "run_all", run_in_turn)
        async with room:
            patient = asyncio.create_task(hold_another())  # its put keeps the common batch waiting
            with pytest.raises(Timeout):
                await asyncio.create_task(AsyncLock(client, "l").acquire(timeout=0.05))
            await asyncio.wait([patient], timeout=0.05)  # longer than a hasty call lasts
        await patient

    asyncio.run(main())
    assert store.data == store.leases == {}
