"""Futures as arguments, on a real router and real workers."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import operator
import os
import random
import shutil
import signal
import subprocess
import sys
import traceback
import weakref
from collections import namedtuple
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.depth import SEED, deep
from tests.integration.tasks.large_values import Block, change, matching, shared_directory
from tests.integration.tasks.links import link_of
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import until
from zcluster.config import load_spec
from zcluster.errors import Closed, TaskTimeout, Unpicklable, WorkerDied
from zcluster.tasks import shared_files
from zcluster.tasks.client import waiting
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.shipping import payload

pytestmark = pytest.mark.medium

Pair = namedtuple("Pair", "left right")
LARGE = 200_000
LENGTHS = [1500, pytest.param(10_000, marks=pytest.mark.deep)]
"""Both exceed the recursion limit."""


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory, short_directory: str) -> Iterator[Processes]:
    """One worker, and a short queue."""
    directory = tmp_path_factory.mktemp("single") / "c"
    with Processes(directory, f"{short_directory}/1", workers=1, queue_max=256) as processes:
        processes.wait_status(lambda status: len(status["workers"]) == 1)
        yield processes


@pytest.fixture(scope="module")
def pool(single: Processes) -> Iterator[TaskPool]:
    tasks = TaskPool(single.spec)
    tasks.submit(int).result(TIMEOUT_S)
    yield tasks
    tasks.close()


def same(value: Any = None, **keywords: Any) -> Any:
    return keywords or value


def block(size: int = LARGE) -> Block:
    return Block(bytearray(b"x" * size))


def chain(pool: TaskPool, first: Any, length: int) -> list[Any]:
    futures = [first]
    for _ in range(length):
        futures.append(pool.submit(operator.add, futures[-1], 1))
    return futures[1:]


def results_in_files(processes: Processes) -> list[Path]:
    return matching(shared_directory(processes), "*/[ri]*")


# -- where futures may be ---------------------------------------------------------------------------------------------
def test_a_future_stands_for_its_result_anywhere_in_the_arguments(pool: TaskPool) -> None:
    one, two = pool.submit(abs, -1), pool.submit(abs, -2)
    nested = [one, (two, {"key": [one], two: {one}}), Pair(one, two), SimpleNamespace(field=two)]
    result = pool.submit(same, nested).result(TIMEOUT_S)
    assert result == [1, (2, {"key": [1], 2: {1}}), Pair(1, 2), SimpleNamespace(field=2)]
    assert type(result[2]) is Pair
    assert pool.submit(same, keyword=one, call=lambda: 0).result(TIMEOUT_S)["keyword"] == 1


def test_the_same_future_twice_is_one_object(pool: TaskPool) -> None:
    future = pool.submit(list)
    assert pool.submit(operator.is_, future, future).result(TIMEOUT_S)


def test_a_future_outside_the_arguments_is_refused_with_a_remedy(pool: TaskPool) -> None:
    for future in (pool.submit(int), Future[int]()):
        for function in (partial(abs, future), lambda future=future: future.result()):
            with pytest.raises(Unpicklable, match="Pass it as an argument"):
                pool.submit(function)
        with pytest.raises(Unpicklable, match="Pass it as an argument"):
            pool.scatter([future])
    with pytest.raises(Unpicklable, match=r"result of the task .* use future\.result\(\)"):
        pool.submit(Future).result(TIMEOUT_S)


def test_items_of_a_map_wait_and_fail_on_their_own(pool: TaskPool) -> None:
    items = [pool.submit(abs, n) if n % 3 else n for n in range(40)]
    assert list(pool.map(operator.neg, items, chunksize=8)) == [-n for n in range(40)]
    failed = pool.submit(int, "x")
    wait([failed])
    results = pool.map(operator.neg, [items[1], 2, failed, *items], timeout=TIMEOUT_S)
    assert [next(results), next(results)] == [-1, -2]
    with pytest.raises(ValueError, match="invalid literal"):
        next(results)
    assert not link_of(pool).waiting.calls


def test_coroutines_pass_futures_of_both_kinds(pool: TaskPool, single: Processes) -> None:
    async def run() -> None:
        tasks = AsyncTasks(single.spec)
        try:
            first = asyncio.ensure_future(tasks.submit(abs, -1))
            assert await tasks.submit(operator.add, first, pool.submit(abs, -2)) == 3
            assert [one async for one in tasks.map(str, [first, pool.submit(abs, -2)])] == ["1", "2"]
            never = asyncio.ensure_future(tasks.submit(abs, Future()))
            await asyncio.sleep(0)
            assert link_of(tasks).waiting.calls
            never.cancel()
            await asyncio.wait([never])
            assert not link_of(tasks).waiting.calls
        finally:
            tasks.close()

    asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))


# -- waiting ----------------------------------------------------------------------------------------------------------
def test_a_dependant_takes_no_worker_and_keeps_the_arguments_of_its_submit(pool: TaskPool) -> None:
    gate, small, large = Future[int](), [1], bytearray(LARGE)
    waiting = [
        pool.submit(same, (gate, small)),
        pool.submit(lambda _, held: held.data[0], gate, Block(large)),
    ]
    small[0] = large[0] = 9
    assert pool.submit(abs, -1).result(TIMEOUT_S) == 1
    assert not any(future.done() or future.running() for future in waiting)
    gate.set_result(5)
    until(lambda: all(future.done() for future in waiting))  # without a thread that waits for them
    assert [future.result() for future in waiting] == [(5, [1]), 0]


@pytest.mark.parametrize("length", LENGTHS)
def test_a_long_chain_and_a_wide_fan_in(pool: TaskPool, length: int) -> None:
    gate = Future[int]()
    futures = chain(pool, gate, length)  # longer than the queue, so waiting tasks must take no room
    total = pool.submit(sum, futures)
    gate.set_result(0)
    assert total.result(TIMEOUT_S) == length * (length + 1) // 2


@pytest.mark.parametrize("length", LENGTHS)
def test_a_failure_spreads_unchanged(pool: TaskPool, length: int) -> None:
    gate = Future[str]()
    first = pool.submit(int, gate)
    last = chain(pool, first, length)[-1]
    either = pool.submit(max, Future(), last)
    gate.set_result("x")
    errors = [future.exception(TIMEOUT_S) for future in (first, last, either, pool.submit(abs, first))]
    assert {type(error) for error in errors} == {ValueError}
    assert len({"".join(traceback.format_exception(error)) for error in errors}) == 1


@pytest.mark.parametrize("length", LENGTHS)
def test_cancelling_spreads_to_dependants_but_not_to_inputs(pool: TaskPool, length: int) -> None:
    gate = Future[int]()
    futures = chain(pool, gate, length)
    assert futures[1].cancel()
    assert all(future.cancelled() for future in futures[1:])
    with pytest.raises(CancelledError):
        pool.submit(abs, futures[-1]).result(TIMEOUT_S)
    gate.set_result(0)
    assert futures[0].result(TIMEOUT_S) == 1


def test_other_futures_fail_and_cancel_their_dependants(pool: TaskPool) -> None:
    inputs = [Future[Any]() for _ in range(3)]
    failed, cancelled, unsendable = (pool.submit(same, one) for one in inputs)
    inputs[0].set_exception(KeyError("k"))
    inputs[1].cancel()
    inputs[2].set_result(one for one in ())
    assert failed.exception(TIMEOUT_S) is inputs[0].exception()
    assert not wait([cancelled], TIMEOUT_S).not_done
    assert cancelled.cancelled()
    assert isinstance(unsendable.exception(TIMEOUT_S), Unpicklable)


def test_shutdown_finishes_or_cancels_waiting_tasks_and_close_fails_them(single: Processes, pool: TaskPool) -> None:
    other = TaskPool(single.spec)
    last = chain(other, chain(pool, 0, 50)[-1], 5)[-1]
    other.shutdown()
    assert last.result(0) == 55
    other = TaskPool(single.spec)
    waiting = other.submit(abs, Future())
    other.shutdown(cancel_futures=True)
    assert waiting.cancelled()
    other = TaskPool(single.spec)
    waiting = other.submit(abs, other.submit(abs, Future()))
    other.close()
    assert isinstance(waiting.exception(0), Closed)


def fail_once(marker: str, value: Block) -> int:
    before, _ = change(value)
    if not os.path.exists(marker):
        Path(marker).touch()
        raise OSError("first run")
    return before[0]


def test_options_apply_to_the_dependant_and_errors_of_inputs_keep_their_type(pool: TaskPool, tmp_path: Path) -> None:
    retrying = pool.options(retries=1)
    assert retrying.submit(fail_once, str(tmp_path / "seen"), pool.submit(block)).result(TIMEOUT_S) == ord("x")
    slow = pool.options(timeout=0.05).submit(signal.pause)
    killed = pool.submit(lambda number: os.kill(os.getpid(), number), pool.submit(int, signal.SIGKILL), rerun=False)
    assert isinstance(retrying.submit(abs, slow).exception(TIMEOUT_S), TaskTimeout)
    assert isinstance(retrying.submit(abs, killed).exception(TIMEOUT_S), WorkerDied)


def graph_in_a_task(directory: str, how: str) -> int:
    with TaskPool(load_spec(directory)) as inner:
        diamond = inner.submit(block)
        diamond = inner.submit(operator.add, *(inner.submit(lambda one: len(one.data), diamond) for _ in range(2)))
        last = chain(inner, diamond, 20)[-1]
        if how == "wait":
            wait([last])
        if how == "map":
            return sum(inner.map(abs, [last]))
        return int(last.result(TIMEOUT_S if how == "timeout" else None))


@pytest.mark.parametrize("how", ["result", "timeout", "wait", "map"])
def test_a_task_on_the_only_worker_runs_its_own_graph(pool: TaskPool, single: Processes, how: str) -> None:
    assert pool.submit(graph_in_a_task, single.spec.directory, how).result(TIMEOUT_S) == 2 * LARGE + 20


# -- results on their way ---------------------------------------------------------------------------------------------
def test_the_program_never_unpickles_an_input(pool: TaskPool, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(payload, "outcome", None)
        inputs = [pool.submit(list, range(size)) for size in (3, LARGE)]
        sizes = pool.submit(lambda lists: [*map(len, lists)], inputs)
        assert not wait([sizes], TIMEOUT_S).not_done
    assert sizes.result() == [3, LARGE]


def pipe_with_message(padding: int) -> tuple[Any, bytes]:
    reader, writer = multiprocessing.Pipe(duplex=False)
    writer.send("hello")
    return reader, bytes(padding)


@pytest.mark.parametrize("padding", [0, LARGE])
def test_an_input_that_holds_a_descriptor_is_received_at_once_and_sent_on(pool: TaskPool, padding: int) -> None:
    future = pool.submit(pipe_with_message, padding)
    assert pool.submit(lambda made: made[0].recv(), future).result(TIMEOUT_S) == "hello"
    with future.result()[0] as reader:  # a descriptor can be fetched from its runner only once
        assert reader.readable


def test_a_dependant_gets_the_result_as_it_was_returned(pool: TaskPool) -> None:
    small, large = pool.submit(list, "ab"), pool.submit(block)
    small.result(TIMEOUT_S).clear()
    large.result(TIMEOUT_S).data[:3] = b"own"
    assert pool.submit(len, small).result(TIMEOUT_S) == 2
    assert [pool.submit(change, large).result(TIMEOUT_S)[0] for _ in range(2)] == [b"xxx"] * 2


def test_a_file_lives_as_long_as_its_future_or_a_dependant(pool: TaskPool, single: Processes) -> None:
    gc.collect()
    gate, large = Future[int](), pool.submit(block)
    wait([large])
    dependant = pool.submit(lambda one, _: len(one.data), large, gate)
    del large
    with link_of(pool).channel.lock:
        link_of(pool).files.sweep(())
    assert len(results_in_files(single)) == 1
    gate.set_result(0)
    assert dependant.result(TIMEOUT_S) == LARGE
    until(lambda: not results_in_files(single))


def test_a_chain_frees_its_intermediate_results(pool: TaskPool, single: Processes) -> None:
    gc.collect()
    future = pool.submit(block)
    first = weakref.ref(future)
    for _ in range(20):
        future = pool.submit(same, future)
    wait([future])
    until(lambda: first() is None and len(results_in_files(single)) == 1)


def test_tasks_that_free_large_results_overtake_those_that_make_more(
    pool: TaskPool, single: Processes, tmp_path: Path
) -> None:
    directory = shared_directory(single)

    def make_when(consumer_is_queued: str) -> Block:
        until(Path(consumer_is_queued).exists)
        return block()

    marker = str(tmp_path / "queued")
    made = [pool.submit(block), *(pool.submit(make_when, marker) for _ in range(10))]
    count = pool.submit(lambda _: len(matching(directory, "*/r*")), made[0])
    wait(made[:1])
    single.wait_status(lambda status: status["queued"] == 10)
    Path(marker).touch()
    assert count.result(TIMEOUT_S) < 10
    wait(made)


def test_a_result_of_another_client_outlives_that_client(pool: TaskPool, single: Processes) -> None:
    gate = Future[int]()
    with TaskPool(single.spec) as other:
        large = other.submit(block)
        dependant = pool.submit(lambda one, _: len(one.data), large, gate)
    assert [path.name[0] for path in results_in_files(single)] == ["i"]
    gate.set_result(0)
    assert dependant.result(TIMEOUT_S) == LARGE
    assert pool.submit(change, large).result(TIMEOUT_S)[0] == b"xxx"


def test_a_done_callback_may_wait_for_a_dependant_on_another_client(pool: TaskPool, single: Processes) -> None:
    first, second, results = Future(), Future(), Future()
    with TaskPool(single.spec) as other:
        dependant = other.submit(abs, pool.submit(same, second))

        def wait_for_dependant(_: Any) -> None:
            second.set_result(-2)
            results.set_result(dependant.result(TIMEOUT_S))

        pool.submit(same, first).add_done_callback(wait_for_dependant)
        first.set_result(1)
        assert results.result(TIMEOUT_S) == 2


def test_a_graph_goes_on_while_a_map_reads_its_generator(pool: TaskPool) -> None:
    def items() -> Iterator[int]:
        future = pool.submit(abs, pool.submit(abs, -1))
        assert wait([future], TIMEOUT_S).done  # unlike `result`, this leaves the connection to another thread
        yield future.result()

    assert list(pool.map(str, items())) == ["1"]


def test_dependants_share_one_copy_of_a_large_result_of_another_future(pool: TaskPool, single: Processes) -> None:
    large, approval = Future(), Future()
    before = set(matching(shared_directory(single), "*/a*"))
    dependants = [pool.submit(operator.getitem, large, approval) for _ in range(5)]
    large.set_result(b"x" * LARGE)
    (copy,) = set(matching(shared_directory(single), "*/a*")) - before
    approval.set_result(0)
    assert [one.result(TIMEOUT_S) for one in dependants] == [ord("x")] * 5
    until(lambda: not copy.exists())


def test_a_class_that_a_task_has_made_keeps_its_generated_code(pool: TaskPool) -> None:
    made = pool.submit(lambda: namedtuple("Point", "x y")(1, 2))
    assert pool.submit(same, made).result(TIMEOUT_S)._replace(x=3) == (3, 2)
    assert made.result(TIMEOUT_S).y == 2


def test_an_input_survives_the_removal_of_all_files(pool: TaskPool, single: Processes) -> None:
    gc.collect()
    until(lambda: not results_in_files(single))
    large = pool.submit(block)
    large.result(TIMEOUT_S).data[:3] = b"own"
    (path,) = results_in_files(single)
    path.unlink()
    assert pool.submit(change, large).result(TIMEOUT_S)[0] == b"xxx"
    shutil.rmtree(path.parent)
    assert pool.submit(change, large).result(TIMEOUT_S)[0] == b"xxx"
    path.parent.mkdir(0o700)


@pytest.mark.parametrize("lacking", ["directory", "mappings"])
def test_large_inputs_without_shared_memory(single: Processes, monkeypatch: pytest.MonkeyPatch, lacking: str) -> None:
    if lacking == "directory":
        monkeypatch.setattr(shared_files, "find_directory", lambda *_: None)
    else:
        monkeypatch.setattr(shared_files, "MAPPINGS_MAX", 0)
    with TaskPool(single.spec) as pool:
        large = pool.submit(block)
        both = pool.submit(lambda *blocks: [change(one)[0] for one in blocks], large, block(), pool.submit(block))
        assert both.result(TIMEOUT_S) == [b"xxx"] * 3


def add_length(total: int, chunk: bytes) -> int:
    return total + len(chunk)


@pytest.mark.parametrize("size", [LARGE, 20_000], ids=["in files", "in the payload"])
def test_a_fold_is_held_back_while_its_arguments_wait(
    pool: TaskPool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, size: int
) -> None:
    monkeypatch.setattr(waiting, "WAITING_BYTES_MAX", 3 * size)
    calls, peaks = link_of(pool).waiting.calls, []

    def fold(total: Any) -> Any:
        for _ in range(20):
            total = pool.submit(add_length, total, bytes(size))
            peaks.append(len(calls))
        return total

    first = pool.submit(lambda: until((tmp_path / "go").exists) or 0)
    with ThreadPoolExecutor(1) as thread:
        folding = thread.submit(fold, first)
        until(lambda: len(calls) >= 3)
        independent = pool.submit(int)  # is not held back
        (tmp_path / "go").touch()
        assert folding.result(TIMEOUT_S).result(TIMEOUT_S) == 20 * size
    assert (max(peaks), independent.result(TIMEOUT_S), link_of(pool).waiting.size_bytes) == (3, 0, 0)


def test_a_fold_behind_the_programs_own_future_is_warned_and_not_blocked(
    pool: TaskPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "WAITING_BYTES_MAX", 3 * LARGE)
    total = first = Future()
    with pytest.warns(RuntimeWarning, match="`submit` does not block"):
        for _ in range(6):
            total = pool.submit(add_length, total, bytes(LARGE))
    first.set_result(0)
    assert total.result(TIMEOUT_S) == 6 * LARGE


def test_a_task_that_folds_is_held_back_without_a_deadlock_on_one_worker(single: Processes, pool: TaskPool) -> None:
    def fold(spec: Any) -> int:
        with pytest.MonkeyPatch.context() as patch, TaskPool(spec) as inner:
            patch.setattr(waiting, "WAITING_BYTES_MAX", 2 * LARGE)
            total = inner.submit(int)
            for _ in range(8):
                total = inner.submit(add_length, total, bytes(LARGE))
            return total.result()

    assert pool.submit(fold, single.spec).result(TIMEOUT_S) == 8 * LARGE


@pytest.mark.deep
def test_a_fan_in_of_large_results_takes_no_descriptors(pool: TaskPool) -> None:
    before = len(os.listdir("/dev/fd"))
    blocks = [pool.submit(block, 70_000) for _ in range(10_000)]
    assert pool.submit(lambda many: sum(len(one.data) for one in many), blocks).result(TIMEOUT_S) == 700_000_000
    assert len(os.listdir("/dev/fd")) < before + 10


SCRIPT = """
import dataclasses, sys
from concurrent.futures import Future
from zcluster.config import load_spec
from zcluster.tasks.client.pool import TaskPool

@dataclasses.dataclass
class Line:
    words: int
    def cost(self): return self.words * rate

def read(count): return [Line(n) for n in range(count)]
def call(method): return method()
def make_type(): return type("Made", (), {"x": 5})()
def same(value): return value
def price(value): return value * rate
def peek(): return hidden.result()

def main():
    global rate, hidden
    class Local:
        def answer(self): return 7
    # Each task gets a new runner, which has nothing that an earlier task has loaded.
    from zcluster.tasks.shipping.program import Program
    with TaskPool(load_spec(sys.argv[1]), Program(tasks_max=1)) as pool:
        rate, gate = 2, Future()
        costs = [pool.submit(lambda lines, _: lines[3].cost(), pool.submit(read, n), gate) for n in (4, 20_000)]
        costs.append(pool.submit(price, gate))
        rate = 100
        gate.set_result(1)
        print([cost.result() for cost in costs])
        print(pool.submit(lambda one: one.answer(), pool.submit(lambda: Local())).result())
        print(pool.submit(same, pool.submit(make_type)).result().x)
        hidden = costs[0]
        print("Pass it as an argument" in str(pool.submit(peek).exception()))
main()
"""


def test_results_with_classes_of_the_script_and_globals_as_of_the_submit(single: Processes, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, str(tmp_path / "script.py"), single.spec.directory]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert ended.stdout.splitlines() == ["[6, 6, 2]", "7", "5", "True"], ended.stderr


# -- kills ------------------------------------------------------------------------------------------------------------
@dataclass
class Node:
    """The result of a task in a graph. Half of them are large."""

    checksum: int
    padding: bytes


def mix(number: int, inputs: list[Node]) -> Node:
    checksum = hash((number, *(one.checksum + len(one.padding) for one in inputs)))
    return Node(checksum, bytes(LARGE * (number % 2)))


def test_whole_graphs_survive_random_kills(tmp_path: Path, short_directory: str) -> None:
    rng = random.Random(SEED)
    with Processes(tmp_path / "c", f"{short_directory}/k", attempts_max=100) as processes:
        processes.keep()
        with TaskPool(processes.spec) as pool:
            futures: list[Any] = []
            expected: list[Node] = []
            for victim in ["runner", "worker", "router"] * deep(1):
                processes.wait_status(lambda status: len(status["workers"]) == 2)
                start, gate = len(futures), Future[Node]()
                for number in range(start, start + 150):
                    edges = rng.sample(range(number), min(number, 3))
                    futures.append(pool.submit(mix, number, [gate, *(futures[edge] for edge in edges)]))
                    expected.append(mix(number, [Node(0, b""), *(expected[edge] for edge in edges)]))
                gate.set_result(Node(0, b""))
                wait([futures[start + rng.randrange(30)]], TIMEOUT_S)
                name = rng.choice(sorted(processes.workers))
                if victim != "runner":
                    processes.kill(processes.router if victim == "router" else processes.workers[name])
                    continue
                for runner in filter(None, map(processes.runner, processes.workers)):
                    with suppress(ProcessLookupError):
                        os.kill(runner, signal.SIGKILL)
            assert [future.result(TIMEOUT_S) for future in futures] == expected
            futures.clear()
            until(lambda: not matching(shared_directory(processes), "*/*"))
