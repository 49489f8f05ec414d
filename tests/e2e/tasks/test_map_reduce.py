"""`client.map_reduce` on a cluster: results, failures, kills, and that nothing is left behind."""

from __future__ import annotations

import asyncio
import itertools
import json
import operator
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import psutil
import pytest

import zcluster
from tests.depth import SEED, deep
from tests.polling import until
from zcluster.mapreduce import result as results
from zcluster.mapreduce import scratch as scratches
from zcluster.transport.liveness import start_ticks


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=2) as started:
        yield started


@pytest.fixture(scope="module")
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    """A directory for scratch files and output. After the test, no hidden directory and no guard may be left."""
    directory = tmp_path / "place"
    directory.mkdir()
    yield directory
    assert list(directory.glob(".*")) == []
    assert guards(psutil.Process()) == []


def guards(program: psutil.Process) -> list[psutil.Process]:
    return [child for child in program.children() if "zcluster-scratch-guard" in child.cmdline()]


def words(line):
    for word in line.split():
        yield word, 1


def by_digit(number):
    yield number % 10, 1


def total(key, values):
    return sum(values)


def read_output(directory: Path) -> list[tuple[object, ...]]:
    lines = zcluster.lines(directory)
    return sorted(tuple(map(json.loads, line.split("\t"))) for line in lines)


@pytest.mark.medium(guide="map-reduce.md")
def test_words_of_files_are_counted_into_the_result_and_the_output(client, place: Path, monkeypatch) -> None:
    text = "".join(f"w{number % 7} é w{number % 50}\n" for number in range(3_000))
    (place / "in.txt").write_text(text, "utf-8")
    monkeypatch.chdir(place)

    result = client.map_reduce(
        words,
        total,
        zcluster.lines("in.txt"),
        combine=total,
        partitions=3,
        output="new/out",
        scratch=".",
        progress=True,
    )

    expected = Counter(text.split())
    assert (dict(result), dict(result), len(result)) == (expected, expected, len(expected))
    assert sorted(os.listdir("new/out")) == ["_SUCCESS", "part-00000", "part-00001", "part-00002"]
    assert read_output(place / "new/out") == sorted(expected.items())


def test_a_fold_needs_no_reducer_and_may_have_one(client, place: Path) -> None:
    text = ["to be or", "not to be"]
    counts = client.map_reduce(words, text, fold=operator.add, output=place / "out", scratch=place)
    assert sorted(counts) == read_output(place / "out") == [("be", 2), ("not", 1), ("or", 1), ("to", 2)]
    for reducer in (None, total):
        assert dict(client.map_reduce(words, reducer, text, fold=lambda a, b: a + b)) == dict(counts)
    assert dict(client.map_reduce(words, inputs=text, fold=operator.add)) == dict(counts)


def test_no_input_gives_an_empty_result_and_empty_parts(client, place: Path) -> None:
    assert list(client.map_reduce(words, total, iter(()), partitions=1, output=place / "out", scratch=place)) == []
    assert {path.name: path.read_text() for path in (place / "out").iterdir()} == {"_SUCCESS": "", "part-00000": ""}


@pytest.mark.medium
def test_values_arrive_in_input_order_although_tasks_finish_in_another(client, place: Path) -> None:
    def first_waits_for_last(number):
        if number == 0:
            until((place / "last").exists)
        if number == 30:
            (place / "last").touch()
        yield "k", number

    assert dict(client.map_reduce(first_waits_for_last, lambda key, values: values, range(31))) == {"k": [*range(31)]}


def test_an_existing_output_is_never_replaced(client, place: Path) -> None:
    def create_output(number):
        (place / "out").mkdir()
        (place / "out" / "mine").touch()
        yield 1, 1

    for mapper in (create_output, lambda number: 1 / 0):  # during the run, and before any work
        with pytest.raises(zcluster.Conflict, match="already exists"):
            client.map_reduce(mapper, total, [1], output=place / "out", scratch=place)
        assert os.listdir(place / "out") == ["mine"]


def test_a_mapper_s_exception_names_the_file_and_line(client, place: Path) -> None:
    (place / "in.json").write_text("[1]\n" * 900 + "[oops\n" + "[1]\n" * 100)
    with pytest.raises(json.JSONDecodeError) as raised:
        client.map_reduce(lambda line: [(1, json.loads(line))], total, zcluster.lines(place / "in.json"), scratch=place)
    assert raised.value.__notes__ == [f"while mapping {place}/in.json, line 901"]


def test_a_failure_stops_the_other_tasks_and_the_reading_of_inputs(client, place: Path) -> None:
    def hang_or_fail(number):
        if number == 0:
            (place / "new").write_text(str(os.getpid()))
            (place / "new").rename(place / "pid")
            threading.Event().wait()
        until((place / "pid").exists)
        raise KeyError(number)

    endless = itertools.count()
    with pytest.raises(KeyError):
        client.map_reduce(hang_or_fail, total, endless, output=place / "new/out", scratch=place)
    assert next(endless) < 10
    assert os.listdir(place) == ["pid"]
    until(lambda: not psutil.pid_exists(int((place / "pid").read_text())))


def test_a_retried_task_is_counted_once(client, place: Path) -> None:
    def fail_once(name):
        if not (place / name).exists():
            (place / name).touch()
            raise OSError("once")

    def mapper(number):
        yield from by_digit(number)
        if number == 150:
            fail_once("map")

    def reducer(key, values):
        if key == 5:
            fail_once("reduce")
        return sum(values)

    client.options(retries=1).map_reduce(mapper, reducer, range(200), output=place / "out", scratch=place)
    assert read_output(place / "out") == [(digit, 20) for digit in range(10)]


def test_random_kills_cost_only_their_tasks(cluster, client, place: Path) -> None:
    """Each victim waits to be killed in the middle of a task: a map task after it has spilled, or a reduce task."""
    choose = random.Random(SEED)
    victims = {f"map{number}" for number in choose.sample(range(400), deep(2))} | {f"reduce{choose.randrange(10)}"}
    (place / "waiting").mkdir()

    def step(name):
        with open(place / "calls", "a") as calls:
            calls.write(name + "\n")
        if name in victims and not (place / name).exists():
            (place / name).touch()
            (place / "waiting" / f"{name} {zcluster.worker_number()} {os.getpid()}").touch()
            threading.Event().wait()

    def mapper(number):
        from zcluster.mapreduce import job

        yield number % 10, 1
        if f"map{number}" in victims:
            yield "ballast", "x" * job.BUFFER_BYTES
        step(f"map{number}")

    def reducer(key, values):
        step(f"reduce{key}")
        return len(values)

    def kill_victims():
        for _ in victims:
            until(lambda: os.listdir(place / "waiting"))
            mark = next((place / "waiting").iterdir())
            mark.unlink()
            runner = int(mark.name.split()[2])
            if choose.random() < 0.5:
                os.kill(runner, signal.SIGKILL)
            else:
                cluster.workers[int(mark.name.split()[1])].kill()

    killer = threading.Thread(target=kill_victims)
    killer.start()
    try:
        result = client.map_reduce(mapper, reducer, range(400), output=place / "out", scratch=place)
    finally:
        killer.join()
    assert dict(result) == {**dict.fromkeys(range(10), 40), "ballast": len(victims) - 1}
    assert sum(len(path.read_text().splitlines()) for path in (place / "out").iterdir()) == 11
    calls = Counter((place / "calls").read_text().split())
    assert all(calls[name] >= 2 for name in victims)
    assert sum(calls.values()) <= 411 + 50 * len(victims)  # a task has at most 50 items


def test_a_task_that_always_dies_names_its_items(client, place: Path) -> None:
    with pytest.raises(zcluster.WorkerDied) as raised:
        client.map_reduce(lambda item: os._exit(1), total, ["poison"], scratch=place)
    assert raised.value.__notes__ == ["in the map task for item 0 of the inputs, 'poison'"]


def test_every_worker_may_run_a_map_reduce_of_its_own(client, place: Path) -> None:
    def inner(name, other):
        (place / name).touch()
        until((place / other).exists)
        with zcluster.connect() as own:
            return own.map_reduce(by_digit, total, range(100), scratch=place)

    futures = [client.submit(inner, "a", "b"), client.submit(inner, "b", "a")]
    assert [dict(future.result(60)) for future in futures] == [dict.fromkeys(range(10), 10)] * 2


def test_a_large_result_stays_on_disk_until_it_is_closed_or_dropped(client, place: Path, monkeypatch) -> None:
    monkeypatch.setattr(results, "IN_MEMORY_BYTES_MAX", 0)
    run = partial(client.map_reduce, by_digit, total, range(10), scratch=place)
    with run() as result:
        assert {path.name.partition("-")[0] for path in place.glob(".*/*")} == {"lock", "result"}
        copy, begun = pickle.loads(pickle.dumps(result)), iter(result)
        next(begun)
    assert os.listdir(place) == []
    assert dict(copy) == dict.fromkeys(range(10), 1)
    for closed in (result, begun):
        with pytest.raises(zcluster.Closed):
            list(closed)

    pairs = iter(run())
    next(pairs)
    assert len(os.listdir(place)) == 1
    del pairs
    assert os.listdir(place) == []


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"inputs": "log.txt"}, zcluster.WrongType, "zcluster.lines"),
        ({"output": "x" * 300}, zcluster.TooLarge, "255 bytes"),
        ({"output": "a\0"}, zcluster.InvalidInput, "must be the path"),
        ({"partitions": 10**5_000}, zcluster.InvalidInput, "at most 100,000"),
        ({"inputs": 5}, zcluster.WrongType, "iterable"),
        ({"mapper": [1]}, zcluster.WrongType, "mapper must be a function"),
        ({"reducer": by_digit}, zcluster.WrongType, "not yield"),
        ({"combine": True}, zcluster.WrongType, "combine must be a function"),
        ({"reducer": None}, zcluster.WrongType, "reducer must be a function.*fold="),
        ({"fold": 0}, zcluster.WrongType, "fold must be a function"),
        ({"fold": max, "combine": total}, zcluster.InvalidInput, "leave out combine"),
        ({"fold": max, "inputs": None}, zcluster.WrongType, "inputs must be an iterable"),
        ({"partitions": 0}, zcluster.InvalidInput, "at least 1"),
        ({"partitions": 2.0}, zcluster.WrongType, "whole number"),
        ({"output": "s3://bucket/out"}, zcluster.InvalidInput, "local or mounted"),
        ({"scratch": "/dev/null/nowhere"}, zcluster.StorageError, "could not create a directory in /dev/null/nowhere"),
    ],
)
def test_bad_arguments_are_refused(client, place: Path, arguments, error: type[Exception], text: str) -> None:
    good = {"mapper": by_digit, "reducer": total, "inputs": [1], "output": place / "out", "scratch": place}
    with pytest.raises(error, match=text):
        client.map_reduce(**good | arguments)
    assert os.listdir(place) == []


def test_the_default_scratch_directory_is_not_in_memory(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(scratches.tempfile, "tempdir", str(tmp_path))
    for in_memory, expected in (([], tmp_path), ([tmp_path], scratches.ON_DISK)):
        monkeypatch.setattr(scratches, "file_system", lambda path, paths=in_memory: "tmpfs" if path in paths else "xfs")
        assert scratches.default_place() == expected


def test_only_directories_of_dead_programs_are_swept(place: Path) -> None:
    living, dead, young = scratches.Scratch(place), *(place / f"{scratches.PREFIX}-{name}" for name in "ab")
    dead.mkdir()
    young.mkdir()
    for path in (living.path, dead):
        os.utime(path, (0, 0))
    scratches.Scratch(place).remove()
    assert set(place.iterdir()) == {living.path, young}
    living.remove()
    young.rmdir()


PROGRAM = """
import collections, dataclasses, enum, os, sys, threading, warnings, zcluster

Kind = enum.Enum("Kind", "EVEN ODD")
Sum = collections.namedtuple("Sum", "total")

@dataclasses.dataclass(frozen=True)
class Key:
    kind: Kind

def mapper(number):
    yield Key(Kind(number % 2 + 1)), Sum(number)

def add(key, sums):
    return Sum(sum(each.total for each in sums))

def hang(key, sums):
    print(os.getpid(), flush=True)
    threading.Event().wait()

def inputs():
    yield from range(10)
    warnings.simplefilter("ignore")
    if os.fork() == 0:  # a child that outlives the program
        sys.stdin.read()
        os._exit(0)

client, place = zcluster.connect(sys.argv[1]), sys.argv[2]
result = dict(client.map_reduce(mapper, add, range(10), combine=add, scratch=place))
assert result == {Key(Kind.EVEN): (20,), Key(Kind.ODD): (25,)} and type(result[Key(Kind.ODD)]) is Sum
client.map_reduce(mapper, hang, inputs(), partitions=1, output=place + "/out", scratch=place)
"""


@pytest.mark.deep(keep=["SIGKILL"])
@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT], ids=lambda ending: ending.name)
@pytest.mark.medium(only=["SIGKILL"])
def test_a_program_that_is_killed_leaves_nothing(cluster, place: Path, tmp_path: Path, ending: signal.Signals) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "program.py", cluster.spec.directory, place]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as program:
        try:
            runner = int(program.stdout.readline())
            watching = guards(psutil.Process(program.pid))
            assert len(watching) == len(os.listdir(place)) == 2
            for guard in watching:  # as when a service is stopped
                guard.terminate()
        finally:
            program.send_signal(ending)
        assert program.wait(60) == -ending
        until(lambda: not os.listdir(place))
        until(lambda: not psutil.pid_exists(runner))
        until(lambda: all(start_ticks(guard.pid) is None for guard in watching))


def test_rows_of_a_divided_file_arrive_once_and_an_error_names_the_line(client: zcluster.Client, place: Path) -> None:
    path = place / "orders.csv"
    path.write_text("shop;note;units\n" + "".join(f'{number % 2};"a;b;c\nd;e;f";{number}\n' for number in range(500)))

    def units(row):
        yield row["shop"], int(row["units"])

    expected = {"0": sum(range(0, 500, 2)), "1": sum(range(1, 500, 2))}
    assert dict(client.map_reduce(units, total, zcluster.rows(path), scratch=place)) == expected
    records = path.read_text()
    path.write_text(records + "Total;;124750\n")
    with pytest.raises(zcluster.InvalidInput, match=r"line 1002 .* may be a row of totals"):
        client.map_reduce(units, total, zcluster.rows(path), scratch=place)
    assert dict(client.map_reduce(units, total, zcluster.rows(path, drop_totals=True), scratch=place)) == expected
    path.write_text(records + "1;;many\n")
    with pytest.raises(ValueError, match="many") as error:
        client.map_reduce(units, total, zcluster.rows(path), scratch=place)
    assert error.value.__notes__ == [f"while mapping {path}, line 1002"]


def test_a_coroutine_gets_the_result_or_the_failure(client) -> None:
    result = asyncio.run(client.aio.map_reduce(by_digit, range(100), fold=operator.add))
    assert dict(result) == dict.fromkeys(range(10), 10)
    with pytest.raises(ZeroDivisionError):
        asyncio.run(client.aio.map_reduce(by_digit, lambda key, values: 1 / 0, range(10)))


def test_cancelling_the_coroutine_stops_the_tasks_and_leaves_no_file(client, place: Path, tmp_path: Path) -> None:
    started = tmp_path / "started"

    def never_ending(number):
        started.touch()
        threading.Event().wait()

    async def cancel_once_started() -> None:
        call = client.aio.map_reduce(never_ending, total, range(100), output=place / "out", scratch=place)
        task = asyncio.create_task(call)
        await asyncio.to_thread(until, started.exists)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert list(place.iterdir()) == []

    asyncio.run(cancel_once_started())
    assert client.submit(pow, 2, 3).result(60) == 8  # the workers are free again


class Exhausted(StopIteration):
    """A subclass must not pass for the result either."""


@pytest.mark.medium
@pytest.mark.parametrize("kind", [StopIteration, Exhausted])
def test_a_coroutine_gets_stop_iteration_as_the_cause_of_an_error(client: zcluster.Client, kind: type) -> None:
    def find(key, values):
        raise kind

    async def run() -> BaseException | None:
        task = asyncio.create_task(client.aio.map_reduce(words, find, ["a"]))
        await asyncio.wait([task], timeout=60)
        return task.exception()

    with closing(asyncio.new_event_loop()) as loop:  # `asyncio.run` would wait for a task that hangs
        error = loop.run_until_complete(run())
    assert type(error) is RuntimeError and isinstance(error.__cause__, kind)
    assert error.__cause__.__notes__[-1] == "while reducing the key 'a'"


# -- the copies of the functions --------------------------------------------------------------------------------------
def draw(generator, item):
    yield generator.random(), 1


def draw_with_a_seed(generator, item):
    generator.seed(item)
    yield generator.random(), 1


def closure_of(generator):
    return lambda item: draw(generator, item)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("mapper", "repeats"),
    [
        (closure_of(random.Random()), True),
        (partial(draw, np.random.default_rng(7)), True),
        (partial(draw, np.random.RandomState()), True),
        (partial(draw_with_a_seed, random.Random()), False),
        (partial(lambda unused, item: [(item, 1)], random.Random()), False),
        (partial(lambda each, item: draw(each[item], item), [random.Random(n) for n in range(12)]), False),
    ],
    ids=["closure", "NumPy", "legacy NumPy", "seeded for each item", "unused", "one for each item"],
)
def test_tasks_that_repeat_random_numbers_give_one_notice(client: zcluster.Client, mapper, repeats, capsys) -> None:
    different = len(client.map_reduce(mapper, total, range(12)))
    assert (different < 12, capsys.readouterr().err.count("random generator")) == (repeats, int(repeats))


class RemembersSeed(random.Random):
    def __init__(self) -> None:
        super().__init__()
        vars(self)["seed"] = 7

    def __setattr__(self, name, value) -> None:
        if name != "gauss_next":
            raise AttributeError(name)
        super().__setattr__(name, value)


def test_a_generator_of_the_mapper_keeps_its_own_attributes(client: zcluster.Client) -> None:
    mapper = partial(lambda generator, item: [("seed", generator.seed)], RemembersSeed())
    assert dict(client.map_reduce(mapper, total, range(2))) == {"seed": 14}


def test_a_reducer_that_repeats_random_numbers_gives_a_notice(client: zcluster.Client, capsys) -> None:
    generator = random.Random(1)
    client.map_reduce(lambda item: [(item, 1)], lambda key, values: generator.random(), range(12))
    assert capsys.readouterr().err.count("random generator") == 1
