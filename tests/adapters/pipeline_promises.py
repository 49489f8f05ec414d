"""The promises of futures as arguments and of map-reduce. See `promises`."""

from __future__ import annotations

import enum
import gzip
import os
import tempfile
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.adapters.promises import POOLS, add, die_once, fail, hold_while_exists, once, promise
from tests.depth import DEPTH

LARGE = 5_000_000


def echo(value: Any) -> Any:
    return value


@promise("a future as an argument, also inside other values", POOLS)
def futures_as_arguments(client: zcluster.Client) -> None:
    two, letters = client.submit(add, 1), client.submit(list, "ab")
    assert client.submit(add, two, second=two).result(60) == 4
    nested = client.submit(echo, {"all": [letters, (two, letters)]}).result(60)["all"]
    assert nested == [["a", "b"], (2, ["a", "b"])]
    assert nested[0] is nested[1][1]
    letters.result().clear()
    assert client.submit(len, letters).result(60) == 2  # as the task returned it
    assert list(client.map(add, [two, 5, two], chunksize=3)) == [3, 6, 3]
    with pytest.raises(zcluster.Unpicklable, match="as an argument"):
        client.submit(partial(add, two))


@promise("… a dependant occupies no worker while it waits", POOLS)
def waiting_dependants(client: zcluster.Client) -> None:
    gate: Future[int] = Future()
    dependants = [client.submit(add, gate, number) for number in range(4 * client.pool.backend.count_workers())]
    assert client.submit(add, 1).result(60) == 2
    assert not any(dependant.done() for dependant in dependants)
    gate.set_result(0)
    assert client.gather(dependants) == list(range(len(dependants)))


@promise("… a failed input fails its dependants, after its retries", POOLS)
def failed_input(client: zcluster.Client) -> None:
    with tempfile.TemporaryDirectory() as directory:
        held, failing = client.submit(hold_while_exists, directory), Future()
        last = client.submit(add, held, failing)
        for _ in range(1_500):  # more than Python's recursion limit
            last = client.submit(add, last)
        failing.set_exception(LookupError("at once"))
        assert last.exception(60) is failing.exception()
    with pytest.raises(LookupError, match="nowhere"):
        client.submit(add, client.submit(fail, "nowhere")).result(60)
    with tempfile.TemporaryDirectory() as directory:
        retried = client.options(retries=1).submit(once, f"{directory}/count")
        assert client.submit(str.upper, retried).result(60) == "DONE"


@promise("… `cancel()` of a dependant that waits", POOLS)
def cancelled_input(client: zcluster.Client) -> None:
    gate: Future[int] = Future()
    first = client.submit(add, gate)
    second, sibling = client.submit(add, first), client.submit(add, gate)
    assert first.cancel()
    assert client.wait([second], 60).done == {second}
    assert second.cancelled()
    gate.set_result(1)
    assert sibling.result(60) == 2


@promise("… large results reach the program only in `result()`", POOLS)
def large_results(client: zcluster.Client) -> None:
    assert client.submit(add, 1, 2).result(60) == 3  # the first submit of a function reads the program's modules
    tracemalloc.start()
    try:
        part = client.submit(bytes, LARGE)
        doubled = client.submit(add, part, part)
        assert client.submit(len, doubled).result(60) == 2 * LARGE
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < LARGE
    assert doubled.result(60) == bytes(2 * LARGE)


@promise("large results survive the death of a worker", POOLS, notes={"dask": "their tasks run again"})
def large_input_of_dying_task(client: zcluster.Client) -> None:
    part = client.submit(bytes, LARGE)
    with tempfile.TemporaryDirectory() as directory:
        assert client.submit(die_once, f"{directory}/died", part).result(120) == LARGE
    assert len(part.result(120)) == LARGE


@promise("… long chains and wide fan-ins", POOLS)
def chain_and_fan_in(client: zcluster.Client) -> None:
    count, last = 10 if DEPTH == 1 else 10_000, 0
    for _ in range(count):
        last = client.submit(add, last)
    assert last.result(1_000) == count
    assert client.submit(sum, [client.submit(add, 0) for _ in range(count)]).result(1_000) == count


def words(line: str) -> Iterator[tuple[str, int]]:
    return ((word, 1) for word in line.split())


def total(key: object, values: Any) -> int:
    return sum(values)


SHARED = "all workers must see `scratch`, `output` and the input files"


@promise("`map_reduce`", POOLS, notes={"dask": SHARED, "ray": SHARED})
def map_reduce(client: zcluster.Client) -> None:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        (root / "scratch").mkdir()
        (root / "a.log").write_text("to be or\nnot to be\n")
        (root / "b.log.gz").write_bytes(gzip.compress(b"be\n"))
        run = partial(client.map_reduce, partitions=2, scratch=root / "scratch")
        counts = run(words, total, zcluster.lines(f"{root}/*.log*"), combine=total, output=root / "out")
        assert dict(counts) == {"to": 2, "be": 3, "or": 1, "not": 1}
        assert (root / "out" / "_SUCCESS").exists()
        assert dict(run(words, zcluster.lines(f"{root}/*.log*"), fold=lambda a, b: a + b)) == dict(counts)
        del counts
        with pytest.raises(AttributeError, match="split"):
            run(words, total, ["fine", None], output=root / "failed")
        assert not (root / "failed").exists()
        assert os.listdir(root / "scratch") == []


@promise("… with keys and values of the script's classes", POOLS)
def map_reduce_with_local_classes(client: zcluster.Client) -> None:
    class Parity(enum.Enum):
        EVEN, ODD = 0, 1

    @dataclass(frozen=True)
    class Box:
        content: Any

    def mapper(number: int) -> Iterator[tuple[Box, Box]]:
        yield Box(Parity(number % 2)), Box(number)

    sums = client.map_reduce(mapper, lambda _, boxes: Box(sum(box.content for box in boxes)), range(10), partitions=2)
    assert dict(sums) == {Box(Parity.EVEN): Box(20), Box(Parity.ODD): Box(25)}
