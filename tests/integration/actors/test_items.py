"""Generators that stream their items, on a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import io
import multiprocessing
import os
import pickle
import signal
from pathlib import Path

import pytest

import zcluster
from tests.integration.actors import producers as p
from tests.polling import until
from zcluster.actors.connection import AHEAD_BYTES, AHEAD_ITEMS


@pytest.fixture(scope="module")
def client():
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as connected:
        yield connected


@pytest.fixture(scope="module")
def plain(client):
    return client.actor(p.Producer)


@pytest.fixture(scope="module")
def looping(client):
    return client.actor(p.AsyncProducer)


@pytest.fixture(params=["plain", "in-loop", "async", "task", "task-async"])
def start(request, client, plain, looping):
    """Start a generator of `producers`, by its name, in each of the places where one can run."""
    run = {"plain": plain.run, "in-loop": looping.run, "async": looping.run}.get(request.param, client.iterate)
    suffix = "_async" if request.param.endswith("async") else ""
    return lambda name, *args: run(getattr(p, name + suffix, None) or getattr(p, name), *args)


def made(folder) -> int:
    return (folder / "made").stat().st_size


def test_items_arrive_in_order_in_for_and_async_for(start) -> None:
    expected = [None, bytes(300_000), *range(5 * AHEAD_ITEMS)]

    async def collect() -> list:
        return [item async for item in start("give", expected)]

    assert list(start("give", expected)) == asyncio.run(collect()) == expected
    assert list(start("give", [])) == []


def test_exception_follows_the_items_before_it(start) -> None:
    items = start("give", [1, 2], LookupError("no third"))
    assert [next(items), next(items)] == [1, 2]
    with pytest.raises(LookupError, match="no third") as caught:
        next(items)
    assert "in give" in str(caught.value.__cause__)
    assert list(items) == []


@pytest.mark.parametrize(("size", "ahead"), [(0, AHEAD_ITEMS), (AHEAD_BYTES // 2, 2)])
def test_generator_pauses_ahead_of_its_consumer_until_it_is_closed(start, tmp_path, size, ahead) -> None:
    items = start("count", tmp_path, size)
    until(lambda: (tmp_path / "made").exists() and made(tmp_path) >= ahead)
    items.close()
    until((tmp_path / "closed").exists)
    assert made(tmp_path) == ahead
    assert list(items) == []


def test_dropping_the_iterator_closes_the_generator(start, tmp_path) -> None:
    for _ in start("count", tmp_path):
        break
    until((tmp_path / "closed").exists)


def test_death_of_the_consumer_closes_the_generator(start, tmp_path) -> None:
    def consume() -> None:
        for _ in start("count", tmp_path):
            os.kill(os.getpid(), signal.SIGKILL)

    child = multiprocessing.get_context("fork").Process(target=consume)
    child.start()
    child.join()
    until((tmp_path / "closed").exists)


def test_item_that_cannot_be_pickled_ends_the_generator(start, tmp_path) -> None:
    items = start("unpicklable", tmp_path)
    assert next(items) == "first"
    with pytest.raises(zcluster.Unpicklable, match=r"an item of .*\(a lock\)"):
        next(items)
    assert (tmp_path / "closed").exists()


def test_generator_keeps_its_context(start) -> None:
    assert set(start("in_context", "own")) == {"own"}


def test_close_interrupts_an_async_generator_but_a_time_limit_does_not(looping, tmp_path) -> None:
    async def main() -> None:
        async with contextlib.aclosing(looping.run(p.stall, tmp_path)) as items:
            assert await anext(items) == "first"
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(items), 0.01)
            assert not await looping.run((tmp_path / "closed").exists)

    asyncio.run(main())
    until((tmp_path / "closed").exists)


def test_cancelling_an_async_for_closes_the_generator(looping, tmp_path) -> None:
    items = looping.run(p.stall, tmp_path)

    async def main() -> None:
        async for _ in items:
            asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    until((tmp_path / "closed").exists)
    with pytest.raises(zcluster.Closed, match="was cancelled"):
        next(items)


def test_generators_of_one_actor_do_not_share_a_context(plain) -> None:
    assert set(zip(plain.run(p.in_context, 1), plain.run(p.in_context, 2), strict=True)) == {(1, 2)}


def test_other_calls_run_between_the_items_and_find_a_dropped_generator_closed(plain, tmp_path) -> None:
    for number, _ in plain.run(p.count, tmp_path):
        assert plain.run(abs, -number).result() == number
        if number == 2 * AHEAD_ITEMS:
            break
    assert plain.run((tmp_path / "closed").exists).result()


def test_the_returned_value_decides_whether_a_call_streams(plain, looping) -> None:
    assert list(plain.decorated()) == plain.listed().result() == [1]
    assert list(looping.words("a b")) == ["a", "b"]
    with pytest.raises(zcluster.WrongType, match="type list, not a generator"):
        list(plain.listed())
    with pytest.raises(RuntimeError, match="raised StopIteration"):
        list(plain.run(next, iter(())))
    with pytest.raises(zcluster.WrongType, match="async def"):
        list(plain.run(p.give_async, []))
    items = plain.run(p.give, []).result()
    with pytest.raises(TypeError, match="only by the process"):
        pickle.dumps(items)
    with pytest.raises(StopIteration, match="the value"):
        next(items)


def test_death_of_the_actor_follows_the_items_and_repeats_none(client, tmp_path) -> None:
    items = client.options(restarts=1, retries=1).actor(p.Producer).run(p.die_once, tmp_path, 2)
    assert [next(items), next(items)] == [0, 1]
    with pytest.raises(zcluster.ActorDied):
        next(items)


def test_ending_the_actor_closes_a_paused_generator(client, tmp_path) -> None:
    actor = client.actor(p.Producer)
    items = actor.run(p.count, tmp_path)
    next(items)
    client.actors.end(actor)
    assert (tmp_path / "closed").exists()
    with pytest.raises(zcluster.ActorDied):
        list(items)


def test_waiting_for_an_item_can_close_a_cycle(client, plain) -> None:
    assert isinstance(plain.consume(client.actor(p.Producer), plain).exception(60), zcluster.CallCycle)


# -- tasks ------------------------------------------------------------------------------------------------------------
@pytest.mark.medium
def test_task_runs_again_only_if_it_has_sent_no_item(client, tmp_path) -> None:
    assert list(client.iterate(p.die_once, tmp_path, 0)) == [0, 1, 2, 3, 4]
    (tmp_path / "runs").unlink()
    items = client.iterate(p.die_once, tmp_path, after=2)
    assert [next(items), next(items)] == [0, 1]
    with pytest.raises(zcluster.WorkerDied, match="after 2 items"):
        next(items)
    assert (tmp_path / "runs").read_bytes() == b"."


def test_retries_repeat_no_item(client) -> None:
    items = client.options(retries=2).iterate(p.give, [1], LookupError())
    assert next(items) == 1
    with pytest.raises(LookupError):
        next(items)


def test_timeout_of_a_task_includes_its_pauses(client, tmp_path) -> None:
    assert list(client.iterate(p.give, [])) == []  # the runner has imported everything before the time counts
    items = client.options(timeout=1).iterate(p.count, tmp_path)
    until((tmp_path / "closed").exists)
    with pytest.raises(zcluster.TaskTimeout):
        list(items)


def test_task_that_is_closed_in_the_queue_never_starts(client, tmp_path) -> None:
    first = client.iterate(p.stall, tmp_path)
    next(first)
    client.iterate(p.count, tmp_path).close()
    first.close()
    client.submit(int).result()
    assert not (tmp_path / "made").exists()
    assert not list(Path(client.spec.socket_directory).glob("items-*"))


def test_closing_the_client_ends_the_items_and_warns_only_of_open_ones(client, tmp_path, capfd) -> None:
    with zcluster.connect(client.spec.directory) as other:
        assert list(other.iterate(p.give, [1])) == [1]
        for _ in other.iterate(p.count, tmp_path):
            break
    assert "dropped" not in capfd.readouterr().err
    with zcluster.connect(client.spec.directory) as other:
        items = other.iterate(p.count, tmp_path)
        next(items)
    with pytest.raises(zcluster.Closed):
        list(items)


def test_iterate_takes_futures_and_other_iterators_but_no_list(client) -> None:
    assert list(client.iterate(reversed, client.submit(list, "ab"))) == ["b", "a"]
    with pytest.raises(zcluster.WrongType, match="returned an object of type list"):
        list(client.iterate(list, "ab"))
    with pytest.raises(zcluster.WrongType, match="takes a function"):
        client.iterate(p.give([]))


def test_submitting_a_generator_function_points_to_iterate(client) -> None:
    with pytest.raises(zcluster.Unpicklable, match=r"use client\.iterate"):
        client.submit(p.give, []).result(60)


def test_task_can_iterate_although_it_occupies_the_only_worker(client) -> None:
    assert client.submit(p.sum_in_task, 3 * AHEAD_ITEMS).result(60) == sum(range(3 * AHEAD_ITEMS))


def test_paused_generator_warns_if_other_tasks_find_no_worker(client, tmp_path) -> None:
    client.submit(p.set_stall_s, 0.2).result()
    with contextlib.redirect_stderr(io.StringIO()) as errors:  # capfd can drop what is written while it is read
        items = client.iterate(p.count, tmp_path)
        next(items)
        waiting = client.submit(int)
        until(lambda: "occupies a worker" in errors.getvalue())
    items.close()
    assert waiting.result(60) == 0
