"""Dictionaries, watches, leases and cached reads. The model is a plain `dict`."""

from __future__ import annotations

import asyncio
import copy
import gc
from concurrent.futures import Future
from typing import Any

import pytest

import zcluster
from tests.generated.habits.actors import Keeper, expect_actors
from tests.generated.habits.crowd import LIMIT_S, Caller, Scene, near, run_crowd, spoil
from zcluster.client.kv.listing import ONE_PAGE_KEYS
from zcluster.coordination import AsyncElection, AsyncLock, Dict, Election, Lock
from zcluster.transport.cached_reads.cells import CELL_BYTES

COUNTED_KEYS_MAX = 10_000
"""A pipeline counts or deletes no more keys than this."""
VALUE_BYTES_MAX = 1 << 20
UPDATE_PAIRS_MAX = 1_000
DICTIONARY_CALLS = {
    "set": lambda entries, key, value: entries.__setitem__(key, value),
    "update": lambda entries, key, value: entries.update({key: value}),
    "setdefault": lambda entries, key, value: entries.setdefault(key, value),
    "get": lambda entries, key, value: entries.get(key),
    "pop": lambda entries, key, value: entries.pop(key, value),
    "contains": lambda entries, key, value: key in entries,
}


def dictionary(scene: Scene) -> None:
    """Each caller has keys of its own, and all compete for one `setdefault` and one `pop`."""
    common = Dict(scene.client, scene.name)
    size = near(scene.rng, scene.in_turn(0, ONE_PAGE_KEYS, COUNTED_KEYS_MAX), spread=20)
    model: dict[Any, Any] = dict.fromkeys(range(size))
    for start in range(0, len(model), UPDATE_PAIRS_MAX):
        Dict(scene.observer, scene.name).update(list(model.items())[start : start + UPDATE_PAIRS_MAX])
    Dict(scene.observer, scene.name)["prize"] = "won"
    winners, prizes = [], []

    async def work(caller: Caller) -> None:
        rng = caller.rng
        winners.append(await caller.block(common.setdefault, "winner", caller.number))
        prizes.append(await caller.block(common.pop, "prize", None))
        for _ in range(15):
            method = rng.choice(list(DICTIONARY_CALLS))
            key = (caller.number, rng.choice([None, "a/b", 1, 1.0]))
            value = [{"tags": [rng.random()]}, bytearray(rng.choice([0] * 20 + [VALUE_BYTES_MAX - 100]))]
            expected = copy.deepcopy(DICTIONARY_CALLS[method](model, key, copy.deepcopy(value)))
            handle = rng.choice([common, Dict(scene.client, scene.name)])
            answer = await caller.block(DICTIONARY_CALLS[method], handle, key, value)
            assert answer == expected, f"{method} of {key}"
            spoil((value, answer))
            caller.maybe_collect()

    run_crowd(scene, work)
    (model["winner"],) = set(winners)
    assert prizes.count("won") == 1
    spoil(common.copy())
    assert len(common) == len(model)
    assert common.copy() == model
    common.clear()
    assert not common


def watched_keys(scene: Scene) -> None:
    """Callers write, read their copies, and follow the changes through watches whose clients they have dropped."""
    prefix = f"{scene.name}/"
    lone = scene.cluster.connect().kv.watch(prefix)
    changes = []

    async def work(caller: Caller) -> None:
        kv, rng = caller.client.kv, caller.rng
        key = f"{prefix}{caller.number}/"
        own = []
        watch = await caller.finish(kv.watch(key))
        await caller.finish(kv.watch(prefix))  # and dropped
        lease = await caller.finish(caller.client.lease(LIMIT_S))
        for _ in range(8):
            value = rng.randbytes(near(rng, 0, CELL_BYTES - len(key), 64 << 10, spread=30))
            own.append((key, value, await caller.finish(kv.put(key, value, lease=lease))))
            caller.maybe_collect()
            for consistency in ("cached", "cached", "linearizable"):
                assert await caller.finish(kv.get(key, consistency=consistency)) == value
                listed = await caller.finish(kv.list(key, consistency=consistency))
                assert listed == {key: value}
                spoil(listed)
        await caller.finish(lease.revoke())
        assert await caller.finish(kv.get(key, consistency="cached")) is None
        seen = [await caller.finish(watch.next(LIMIT_S)) for _ in range(len(own) + 1)]
        assert seen[:-1] == own
        assert seen[-1].value is None
        changes.extend(seen)

    run_crowd(scene, work)
    assert [lone.next(LIMIT_S) for _ in changes] == sorted(changes, key=lambda change: change.revision)


def forgotten_tasks(scene: Scene) -> None:
    """Tasks to which no variable refers wait in calls of clients to which none refers. All of them finish."""
    name, observer = scene.name, scene.observer
    lock = Lock(observer, name)
    lock.acquire()
    revision = observer.kv.revision()
    gate: Future[int] = Future()
    actor = observer.actor(Keeper)

    async def watch(client: zcluster.AsyncClient) -> None:
        await anext(client.kv.watch(name, since=revision))

    async def take_turn(client: zcluster.AsyncClient) -> None:
        async with AsyncLock(client, name):
            pass

    async def observe(client: zcluster.AsyncClient) -> None:
        async for leader in AsyncElection(client, name).observe():
            if leader:
                return

    async def discover(client: zcluster.AsyncClient) -> None:
        async for instances in (await client.services(name)).watch():
            if instances:
                return

    async def follow(client: zcluster.AsyncClient) -> None:
        await anext(client.stream(name).read(0, follow=True))

    async def consume(client: zcluster.AsyncClient) -> None:
        await anext(aiter(client.stream(name).group(f"group-{id(asyncio.current_task())}")))

    async def submit(client: zcluster.AsyncClient) -> None:
        await client.submit(abs, gate)

    async def call(client: zcluster.AsyncClient) -> None:
        await actor.echo(gate)

    async def main() -> None:
        waits = [watch, take_turn, observe, discover, follow, consume, submit, call] * scene.rng.randint(1, 3)
        ends: asyncio.Queue[Any] = asyncio.Queue()
        for wait in waits:
            client = scene.rng.choice([scene.client, scene.cluster.connect()]).aio
            asyncio.create_task(wait(client)).add_done_callback(ends.put_nowait)
        del client
        for _ in range(20):
            await scene.client.aio.kv.put(f"other/{name}", b"")
            gc.collect()
        alive = [task.get_coro().__name__ for task in asyncio.all_tasks()]
        for wait in waits:
            assert alive.count(wait.__name__) == waits.count(wait), f"a task was collected in `{wait.__name__}`"
        observer.kv.put(name, b"")
        observer.stream(name).append(b"")
        gate.set_result(0)
        lock.release()
        Election(observer, name).campaign("elected")
        with observer.register(name, "here"):
            for _ in waits:
                (await asyncio.wait_for(ends.get(), LIMIT_S)).result()
        Election(observer, name).resign()

    asyncio.run(main())


def closing(scene: Scene) -> None:
    """All callers make their first call at once. Closing the client then ends whatever any of them has begun."""
    begin = scene.in_turn("lock", "watch", "task", "registration", "actor")
    kept = []
    never: Future[int] = Future()

    async def work(caller: Caller) -> None:
        if begin == "lock":
            lock = Lock(scene.client, f"{scene.name}-{caller.number}", ttl=10 * LIMIT_S, thread_local=False)
            await caller.block(lock.acquire)
        elif begin == "watch" and not caller.is_async:
            kept.append(caller.client.kv.watch(scene.name))
        elif begin == "registration":
            await caller.finish(caller.client.register(scene.name, "here", ttl=10 * LIMIT_S))
        elif begin == "task":
            kept.append(scene.client.submit(abs, never))
        elif begin == "actor" and caller.number % 4 < 2:
            actor = await caller.finish(caller.client.actor(Keeper))
            kept.append(await caller.finish(actor.echo(actor)))

    run_crowd(scene, work, coroutines=2)
    scene.client.close()
    assert not scene.observer.kv.list(f"zcluster/lock/{scene.name}-"), "a lock has outlasted its client"
    assert not scene.observer.services(scene.name), "a registration has outlasted its client"
    expect_actors(scene, set())
    if begin == "task":
        assert all(future.done() for future in kept), "a task has outlasted its client"
    if begin == "watch":
        scene.observer.kv.put(scene.name, b"")
        for watch in kept:
            with pytest.raises(zcluster.Closed):
                watch.next(LIMIT_S)
