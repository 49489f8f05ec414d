"""The calls that an actor waits for are read from its stacks, and cycles among those calls are detected."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import operator
import os
import pkgutil
import sys
import threading
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor

import pytest

from tests.polling import until
from zcluster.actors import stacks
from zcluster.actors.cycles import (
    Node,
    Wait,
    choose_victim,
    describe_cycle,
    find_cycles,
    leading_elsewhere,
    local_key,
    stuck_graph,
)
from zcluster.actors.stacks import Survey
from zcluster.tasks.client.aio import as_completed

CROSSING = [Wait("A", ("B.g",)), Wait("B.g", ("B",)), Wait("B", ("A.f",)), Wait("A.f", ("A",))]
NODES = {"A": Node("A"), "B": Node("B"), "B.g": Node("B.g", 1), "A.f": Node("A.f", 2), "A.late": Node("A.late", 3)}


def test_both_actors_choose_the_newest_call_of_the_cycle_and_no_bystander() -> None:
    graph = stuck_graph([*CROSSING, Wait("A.late", ("A",)), Wait("C", ("A.late",))])
    for own in (["A.f", "A.late"], ["B.g"]):
        assert [choose_victim(cycle, NODES) for cycle in find_cycles(graph, own)] == ["A.f"]
    assert describe_cycle(graph, "A.f", NODES) == "A, which waits for B.g, which waits for B, which waits for this call"


@pytest.mark.parametrize("missing", range(len(CROSSING)))
def test_chain_is_no_cycle(missing: int) -> None:
    assert not stuck_graph(CROSSING[:missing] + CROSSING[missing + 1 :])


def test_wait_for_the_first_of_several_is_stuck_only_if_all_are() -> None:
    either = [Wait("A", ("B.g", "other")), *CROSSING[1:]]
    assert not stuck_graph(either)
    assert "A" in stuck_graph([*either, Wait("other", ("B",))])
    assert "A" in stuck_graph([*CROSSING, Wait("A", ("other",))])


def test_waits_that_end_within_the_process_are_not_published() -> None:
    timer, wrapper = local_key(1, "timer"), local_key(1, "wrapper")
    relevant = {Wait("A", (wrapper,)), Wait(wrapper, ("B.g",))}
    assert leading_elsewhere({*relevant, Wait("A.f", (timer,)), Wait("A.h", (timer, "B.g"))}) == relevant


# -- stacks -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("name", [*stacks._WAITS, *stacks._RUNS])
def test_each_listed_function_exists_and_has_the_variables_that_are_read(name: str) -> None:
    code = inspect.unwrap(pkgutil.resolve_name(name)).__code__
    reader = {**stacks._WAITS, **stacks._RUNS}[name].__code__
    read = {constant for constant in reader.co_consts if isinstance(constant, str)}
    assert code.co_qualname == name.partition(":")[2]
    assert read
    assert read <= {*code.co_varnames, *code.co_cellvars}


def test_variable_that_a_function_has_lost_is_reported_once(monkeypatch, capsys) -> None:
    name = f"{__name__}:test_variable_that_a_function_has_lost_is_reported_once"
    for variable in ("not_set_yet", "renamed", "renamed"):
        monkeypatch.setitem(stacks._WAITS, name, operator.itemgetter(variable))
        Survey()._add_stack("main", [sys._getframe()])
    not_set_yet = capsys.readouterr().err.splitlines()
    assert [line.rpartition(": ")[2] for line in not_set_yet] == ["it has no variable 'renamed'"]


def key_of(target: object) -> str:
    return local_key(os.getpid(), target)


def is_stuck_on(waiter: threading.Thread, future: Future) -> bool:
    """Return whether the thread is seen to wait for ever if the future is never done."""
    survey = Survey()
    survey.add_threads("main")
    survey.explore()
    return key_of(waiter) in stuck_graph([*survey.waits, Wait(key_of(future), (key_of(future),))])


def in_thread_pool(future: Future) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(future.result).result()


def in_joined_thread(future: Future) -> None:
    thread = threading.Thread(target=future.result)
    thread.start()
    thread.join()


async def awaited(future: Future) -> None:
    await asyncio.wrap_future(future)


async def in_task_group(future: Future) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(awaited(future))


async def in_async_for(future: Future) -> None:
    async for _ in as_completed([future], None):
        pass


async def beside(future: Future) -> None:
    task = asyncio.create_task(awaited(future))
    await asyncio.to_thread(until, future.done)
    await task


def run(make_awaitable):
    async def main(future: Future) -> None:
        await make_awaitable(future)

    return lambda future: asyncio.run(main(future))


SEEN = {
    "result": lambda future: future.result(),
    "long-timeout": lambda future: future.exception(600),
    "wait": lambda future: concurrent.futures.wait([future]),
    "as_completed": lambda future: list(concurrent.futures.as_completed([future])),
    "thread-pool": in_thread_pool,
    "join": in_joined_thread,
    "await": run(awaited),
    "gather": run(lambda future: asyncio.gather(awaited(future), asyncio.sleep(0))),
    "asyncio.wait": run(lambda future: asyncio.wait([asyncio.wrap_future(future)])),
    "wait_for": run(lambda future: asyncio.wait_for(awaited(future), 600)),
    "task-group": run(in_task_group),
    "async-for": run(in_async_for),
    "to_thread": run(lambda future: asyncio.to_thread(future.result)),
}
NOT_STUCK = {
    "short-timeout": lambda future: concurrent.futures.wait([future], 5),
    "short-wait_for": run(lambda future: asyncio.wait_for(awaited(future), 5)),
    "first-of-two": lambda future: concurrent.futures.wait([future, Future()], return_when=FIRST_COMPLETED),
    "background-task": run(beside),
}


@pytest.mark.parametrize("name", [*SEEN, *NOT_STUCK])
def test_waits_are_read_from_stacks(name: str) -> None:
    future: Future[None] = Future()
    waiter = threading.Thread(target=(SEEN | NOT_STUCK)[name], args=(future,))
    waiter.start()
    try:
        if name in SEEN:
            until(lambda: is_stuck_on(waiter, future))
        else:
            until(lambda: future._waiters or future._done_callbacks)
            waiter.join(0.02)
            assert not is_stuck_on(waiter, future)
    finally:
        future.set_result(None)
        waiter.join()
