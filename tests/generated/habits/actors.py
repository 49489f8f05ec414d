"""Actors: calls, generators and pipelines through a shared handle, and the lifetime after a handle is dropped."""

from __future__ import annotations

import copy
import gc
import pickle
from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from tests.generated.habits.crowd import LIMIT_S, Caller, Scene, near, run_crowd, spoil
from tests.generated.habits.shelf import History, Shelf, draw_call
from tests.polling import eventually
from zcluster.actors.connection import AHEAD_BYTES, AHEAD_ITEMS
from zcluster.actors.link import BYTES_MAX, CALLS_MAX
from zcluster.tasks.protocol import INLINE_BYTES_MAX, MEDIUM_BYTES_MAX
from zcluster.tasks.shipping.payload import SHORT_MAX


class Keeper(Shelf):
    def echo(self, *values: Any) -> list[Any]:
        return list(values)

    def rows_of(self, count: int, size_bytes: int) -> Iterator[list[Any]]:
        """Yield one list again and again, with other contents."""
        row = [0, bytearray(size_bytes)]
        for row[0] in range(count):
            yield row


class AsyncKeeper(Keeper):
    async def idle(self) -> None:
        """Give the actor an event loop."""


class Block(NamedTuple):
    """Is pickled like a NumPy array: a large one travels apart, and then lives in the buffer that it has arrived in."""

    data: bytearray

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return Block, (pickle.PickleBuffer(self.data),)


def draw_size(rng) -> int:
    return near(rng, 0, 0, SHORT_MAX, INLINE_BYTES_MAX, MEDIUM_BYTES_MAX, spread=rng.choice([1, 100]))


def actor_calls(scene: Scene) -> None:
    history = History()
    common = scene.client.actor(scene.in_turn(Keeper, AsyncKeeper))
    count = near(scene.rng, 0, AHEAD_ITEMS // 2, AHEAD_ITEMS, 3 * AHEAD_ITEMS)
    item_bytes = near(scene.rng, 0, INLINE_BYTES_MAX, AHEAD_BYTES // AHEAD_ITEMS, spread=100)
    items = common.rows_of(count, item_bytes).result(LIMIT_S)
    taken = []

    async def call(caller: Caller, method: str, arguments: tuple[Any, ...]) -> Any:
        handle = caller.rng.choice([common, common, pickle.loads(pickle.dumps(common))])
        future = getattr(handle, method)(*arguments)
        del handle
        spoil(arguments)
        caller.maybe_collect()
        return await caller.finish(future)

    async def work(caller: Caller) -> None:
        for _ in range(8):
            await history.record(*draw_call(caller.rng, draw_size(caller.rng), 4), partial(call, caller))
            await _next(caller, common.rows_of(2 * AHEAD_ITEMS, 0))  # and the rest is dropped
        await _pipeline(caller, common)
        while row := await _next(caller, items):
            taken.append((row[0], len(row[1])))
            spoil(row)

    run_crowd(scene, work)
    history.judge(common.everything().result(LIMIT_S))
    assert sorted(taken) == [(number, item_bytes) for number in range(count)], "each item goes to one caller"


async def _next(caller: Caller, items: Any) -> Any:
    if caller.is_async:
        return await anext(items, None)
    return next(items, None)


async def _pipeline(caller: Caller, actor: Any) -> None:
    """Pass futures to a call, and then edit their results. The call gets them as they were."""
    rng = caller.rng
    rows = [[Block(bytearray(draw_size(rng))), number] for number in range(rng.randint(1, 3))]
    gate: Future[Any] = Future()
    inputs = []
    for row in rows:
        if rng.random() < 0.2 and not caller.is_async:
            inputs.append(caller.client.submit(copy.copy, row))
        else:
            inputs.append(actor.echo(*row))
        if rng.random() < 0.3:
            await caller.finish(inputs[-1])
    joined = actor.echo(gate, *inputs)
    if rng.random() < 0.5:
        gate.set_result(None)
    for future in inputs:
        spoil(await caller.finish(future))
    if not gate.done():
        gate.set_result(None)
    assert await caller.finish(joined) == [None, *rows], "an edit has reached a call that was made before it"


def actor_flood(scene: Scene) -> None:
    """Callers wait for no result until they have made more calls, or sent more bytes, than a link holds."""
    common = scene.client.actor(scene.in_turn(Keeper, AsyncKeeper))
    calls, size_bytes = scene.rng.choice([(CALLS_MAX // 2, 0), (20, BYTES_MAX // 32)])
    numbers = []

    async def work(caller: Caller) -> None:
        row = [0, 0, bytearray(size_bytes)]
        futures = [common.put(caller.number, row) for _ in range(calls)]
        await caller.finish(futures[-1])
        own = [future.result(0)[0] for future in futures]
        assert own == sorted(own), "a caller's calls have changed their order"
        numbers.extend(own)

    run_crowd(scene, work, coroutines=1)
    assert sorted(numbers) == list(range(1, len(numbers) + 1)), "each call runs once"


def _use_in_task(actor: Any) -> None:
    actor.echo().result()


def actor_lifetimes(scene: Scene) -> None:
    """An actor ends with its handle, unless that was given away or something of it is still in use."""
    client = scene.client
    ids = {}
    kept = {}
    for fate in [*scene.rng.sample(["method", "generator", "copy", "other actor"], 2), "task", "dropped"]:
        actor = client.options(output="log").actor(Keeper)
        ids[fate] = actor.__actor__.id
        if fate == "method":
            kept[fate] = actor.echo
        elif fate == "generator":
            kept[fate] = actor.rows_of(3 * AHEAD_ITEMS, 0)
        elif fate == "copy":
            kept[fate] = copy.deepcopy(actor).echo
        elif fate == "task":
            client.submit(_use_in_task, actor).result(LIMIT_S)
        elif fate == "other actor":
            kept[fate] = client.actor(Keeper).echo(actor).result(LIMIT_S)[0].echo
        else:
            kept[fate] = actor.echo(1)
        del actor
        gc.collect()
    assert kept.pop("dropped").result(LIMIT_S) == [1], "a call outlasts the handle"
    del ids["dropped"]
    expect_actors(scene, set(ids.values()))
    if "generator" in kept:
        assert len(list(kept.pop("generator"))) == 3 * AHEAD_ITEMS
        del ids["generator"]
    assert all(method(2).result(LIMIT_S) == [2] for method in kept.values())
    kept.clear()
    ids.pop("method", None)
    expect_actors(scene, set(ids.values()))


def expect_actors(scene: Scene, ids: set[str]) -> None:
    for attempt in eventually():
        gc.collect()
        with attempt:
            assert {(actor.id, actor.state) for actor in scene.observer.actors.list()} == {(i, "running") for i in ids}
