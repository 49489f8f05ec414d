"""The async coordination primitives behave like the blocking ones."""

from __future__ import annotations

import asyncio

import pytest

from tests.unit.coordination.memory import GIVE_UP_S, AsyncClient, Client, Store
from zcluster.coordination import AsyncElection, AsyncLock, AsyncReadWriteLock, AsyncSemaphore, Lock, line
from zcluster.errors import Conflict, LeaseExpired, Timeout


def test_tasks_share_a_lock_with_each_other_and_with_threads() -> None:
    async def main() -> None:
        store = Store()
        lock, inside = AsyncLock(AsyncClient(store), "l"), []

        async def work(number: int) -> int:
            async with lock as token:
                inside.append(number)
                await asyncio.sleep(0)
                assert inside.pop() == number
                assert inside == []
                return token

        tokens = await asyncio.gather(*(work(number) for number in range(5)))
        assert len(set(tokens)) == 5
        with Lock(Client(store), "l") as taken:
            with pytest.raises(Timeout):
                await lock.acquire(timeout=0)
            with pytest.raises(Conflict):
                await lock.release()
            await (await lock.transaction_for(taken)).commit()
        assert await lock.holders() == []
        assert store.data == store.leases == {}

    asyncio.run(main())


def test_lost_lock_is_told() -> None:
    async def main() -> None:
        store = Store()
        client = AsyncClient(store)
        with pytest.raises(LeaseExpired):
            async with AsyncLock(client, "l") as token:
                client.kv.backend.held[-1].expire()
        with pytest.raises(LeaseExpired):
            await AsyncLock(client, "l").transaction_for(token)

    asyncio.run(main())


def test_cancelled_waiter_leaves_the_queue() -> None:
    async def main() -> None:
        store = Store()
        lock = AsyncLock(AsyncClient(store), "l")
        await lock.acquire()
        waiting = asyncio.create_task(lock.acquire())
        while len(store.data) < 2:
            await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert len(store.data) == 1
        await lock.release()

    asyncio.run(main())


def test_semaphore_and_election() -> None:
    async def main() -> None:
        client = AsyncClient(Store())
        async with AsyncSemaphore(client, "s", 1):
            with pytest.raises(Timeout):
                await asyncio.create_task(AsyncSemaphore(client, "s", 1).acquire(timeout=0))
        election = AsyncElection(client, "e")
        assert await election.leader() is None
        await election.campaign("a")
        assert await election.leader() == "a"
        async for leader in election.observe():
            assert leader == "a"
            break
        await election.resign()

    asyncio.run(main())


def test_turn_belongs_to_the_task_that_called_acquire() -> None:
    async def main() -> None:
        store = Store()
        client = AsyncClient(store)
        lock, election = AsyncLock(client, "l"), AsyncElection(client, "e")
        await asyncio.wait_for(lock.acquire(), GIVE_UP_S)
        await asyncio.create_task(election.campaign("a"))
        assert lock.held and election.held
        await asyncio.wait_for(lock.release(), GIVE_UP_S)
        await asyncio.shield(election.resign())
        assert store.data == store.leases == {}

    asyncio.run(main())


def test_lock_of_an_ended_task_is_released() -> None:
    async def main() -> None:
        lock = AsyncLock(AsyncClient(Store()), "l")

        lost = asyncio.Event()

        async def forget_to_release() -> int:
            token = await lock.acquire()
            lock.on_lost(lost.set)
            return token

        token = await asyncio.create_task(forget_to_release())
        assert await lock.acquire(GIVE_UP_S) > token
        assert lost.is_set()

    asyncio.run(main())


def test_locks_end_with_their_event_loop() -> None:
    store = Store()

    async def main() -> None:
        client, holds = AsyncClient(store), asyncio.Event()

        async def hold() -> None:
            await AsyncLock(client, "cancelled").acquire()
            holds.set()
            await asyncio.Event().wait()

        holding = asyncio.create_task(hold())
        await AsyncLock(client, "main").acquire()
        await holds.wait()
        assert len(store.data) == 2 and not holding.done()

    asyncio.run(main())
    assert store.data == store.leases == {}


@pytest.mark.parametrize("turns", range(8))
def test_cancellation_at_any_moment_leaves_no_key(turns: int) -> None:
    async def main() -> None:
        store = Store()
        semaphore = AsyncSemaphore(AsyncClient(store), "s", 1)

        async def work() -> None:
            async with semaphore:
                await asyncio.sleep(0)

        working = asyncio.create_task(work())
        for _ in range(turns):
            await asyncio.sleep(0)
        working.cancel()
        await asyncio.wait([working])
        assert store.data == store.leases == {}

    asyncio.run(main())


def test_deleted_key_is_reported() -> None:
    async def main() -> None:
        store, lost = Store(), asyncio.Event()
        lock = AsyncLock(AsyncClient(store), "l")
        with pytest.raises(LeaseExpired):
            async with lock:
                lock.on_lost(lost.set)
                Client(store).kv.delete_prefix("")
                await asyncio.wait_for(lost.wait(), GIVE_UP_S)
                assert not lock.held

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["lock", "semaphore", "read-write"])
@pytest.mark.medium
def test_cost_grows_linearly_and_order_is_kept(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line, "QUEUED_MAX", 150)

    async def requests_per_waiter(waiters: int) -> float:
        store, order = Store(), []
        client = AsyncClient(store)
        shared = AsyncReadWriteLock(client, "x")
        first, rest = {
            "lock": (AsyncLock(client, "x"),) * 2,
            "semaphore": (AsyncSemaphore(client, "x", 1),) * 2,
            "read-write": (shared.write, shared.read),
        }[kind]

        async def work(number: int) -> None:
            async with rest:
                order.append(number)

        async with first:
            working = [asyncio.create_task(work(number)) for number in range(waiters)]
            while len(store.data) <= min(waiters, line.QUEUED_MAX):
                await asyncio.sleep(0)
        await asyncio.gather(*working)
        assert (sorted(order) if rest is shared.read else order) == list(range(waiters))  # readers go in together
        assert store.data == store.leases == {}
        return store.requests / waiters

    assert asyncio.run(requests_per_waiter(300)) < 1.5 * asyncio.run(requests_per_waiter(30))


@pytest.mark.medium
def test_burst_without_blocking_gets_exactly_the_free_places() -> None:
    async def main() -> None:
        semaphore, tried = AsyncSemaphore(AsyncClient(Store()), "s", 70), asyncio.Barrier(100)

        async def attempt() -> bool:
            token = await semaphore.acquire(blocking=False)
            await tried.wait()
            return token is not None

        assert await asyncio.gather(*(attempt() for _ in range(100))) == [True] * 70 + [False] * 30

    asyncio.run(main())
