"""Run several generated jobs at once on one client, from threads and coroutines, and judge them by their models.

The judge also counts the calls of each function, expects no notice, and looks for files that are left.
"""

from __future__ import annotations

import asyncio
import gc
import io
import json
import pickle
import random
from collections.abc import Iterable
from contextlib import redirect_stderr
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import zcluster
from tests.generated.mapreduce.jobs import LOSING, Job, edit, generate_job, number_of

JOBS = 5
WATCHDOG_S = 120
INPUTS = ("range", "generator", "lines", "csv", "jsonl")
USES = ("reads twice", "drops it while reading", "pickles and closes it", "reads in two threads")


@dataclass(frozen=True)
class Call:
    job: Job
    inputs: str
    use: str
    is_async: bool


def generate(seed: int, directory: Path) -> list[Call]:
    choose = random.Random(seed)
    calls = []
    for number in range(JOBS):
        job = replace(generate_job(choose, f"job{number}"), log=directory / f"log{number}")
        calls.append(Call(job, choose.choice(INPUTS), choose.choice(USES), choose.random() < 0.5))
    return calls


def inputs_of(call: Call, directory: Path) -> Iterable[Any]:
    numbers = range(call.job.count)
    path = directory / f"{call.job.name}.{call.inputs}"
    match call.inputs:
        case "generator":
            return (number for number in numbers)
        case "lines":
            path.write_text("".join(f"{number}\n" for number in numbers))
            return zcluster.lines(path)
        case "csv":
            path.write_text("note,number\n" + "".join(f'"two\nlines",{number}\n' for number in numbers))
            return zcluster.rows(path)
        case "jsonl":
            path.write_text("".join(json.dumps({"number": number}) + "\n" for number in numbers))
            return zcluster.rows(path)
    return numbers


def read_and_edit(pairs: Iterable[tuple[str, list[Any]]]) -> dict[str, list[int]]:
    """Return the numbers of each key, and spoil what was read."""
    found = {}
    for key, values in pairs:
        assert key not in found
        found[key] = list(map(number_of, values))
        for value in values:
            edit(value)
        values.clear()
    return found


async def readings(client: zcluster.Client, call: Call, directory: Path) -> list[Any]:
    """Run a job, and return what each reading of its result has found."""
    job = call.job
    arguments = job.mapper, job.reducer, inputs_of(call, directory)
    options = {**job.options(), "scratch": directory / "scratch"}

    def run_blocking() -> Any:
        try:
            return client.map_reduce(*arguments, **options)
        except StopIteration as error:
            raise LookupError from error

    if call.is_async:
        result = await client.aio.map_reduce(*arguments, **options)
    else:
        result = await asyncio.to_thread(run_blocking)
    match call.use:
        case "drops it while reading":
            pairs = iter(result)
            del result
            gc.collect(1)
            return [read_and_edit(pairs)]
        case "pickles and closes it":
            with result:
                data = pickle.dumps(result)
            return [read_and_edit(pickle.loads(data))]
        case "reads in two threads":
            return await asyncio.gather(*[asyncio.to_thread(read_and_edit, result) for _ in range(2)])
    return [read_and_edit(result), read_and_edit(result)]


async def outcome(client: zcluster.Client, call: Call, directory: Path) -> Any:
    """Return the readings, or the type of the exception with that of its cause."""
    try:
        return await readings(client, call, directory)
    except Exception as error:
        return type(error), type(error.__cause__)


async def run_all(client: zcluster.Client, calls: list[Call], directory: Path) -> list[Any]:
    tasks = [asyncio.create_task(outcome(client, call, directory)) for call in calls]
    _, hanging = await asyncio.wait(tasks, timeout=WATCHDOG_S)
    assert not hanging
    return [task.result() for task in tasks]


def judge(call: Call, found: Any) -> str | None:
    """Return what is wrong with the outcome of a call, if anything is."""
    job = call.job
    try:
        expected = job.model()
    except StopIteration:
        if found != (RuntimeError if call.is_async else LookupError, StopIteration):
            return f"the reducer raises StopIteration, but the outcome is {found!r:.300}"
        return None
    if job.habit in LOSING and isinstance(found, tuple) and found[0] is zcluster.NotSupported:
        return None
    if isinstance(found, tuple):
        return f"it raised {found}"
    if any(reading != found[0] for reading in found):
        return "two readings differ"
    if found[0].keys() != expected.keys():
        return "the keys differ"
    wrong = [key for key in expected if found[0][key] != expected[key]]
    if wrong:
        return f"the results of {wrong[:3]} are wrong"
    job.log.touch()
    calls = [f"map {number}" for number in range(job.count)] + [f"reduce {key}" for key in expected]
    if sorted(job.log.read_text().splitlines()) != sorted(calls):
        return "a function was not called once for each item or key"
    return None


def check_seed(client: zcluster.Client, seed: int, directory: Path) -> list[str]:
    """Run a seed's program in an empty directory, and return what went wrong. The client's runners are spoiled."""
    calls = generate(seed, directory)
    scratch = directory / "scratch"
    scratch.mkdir()
    with redirect_stderr(io.StringIO()) as errors:
        outcomes = asyncio.run(run_all(client, calls, directory))
    lines = errors.getvalue().splitlines()
    findings = [f"seed {seed} printed {line!r}" for line in lines]
    for call, found in zip(calls, outcomes, strict=True):
        problem = judge(call, found)
        if problem:
            findings.append(f"seed {seed}: {problem}: {call}")
    gc.collect()
    return findings + [f"seed {seed} left {path.name}" for path in scratch.iterdir()]
