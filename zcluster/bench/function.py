"""A user's own function as the task of a benchmark, and the plain loop that it is compared with."""

import asyncio
import copy
import inspect
import math
import os
import reprlib
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, redirect_stdout
from typing import Any, Final, NamedTuple

import cloudpickle
from msgspec.structs import replace

from zcluster.base.default_cluster import DIRECTORY_VARIABLE, NAME_VARIABLE
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import shorten
from zcluster.bench.loops import UNDER_WAY_BYTES_MAX, Interrupted, Load, OnProgress, Result, drive, run_load
from zcluster.bench.workload import run_settings, start_runners
from zcluster.errors import Error, InvalidInput
from zcluster.host.guest.leaving import open_clients

TRIES: Final = 3
MESSAGE_CHARACTERS_MAX: Final = 300
PLAIN_S: Final = 1.0
QUEUED_S: Final = 10.0
"""An open loop keeps at most this much work under way, so that the run can wait for it."""


class FunctionWork(NamedTuple):
    """Calls of `function(*arguments)`. `name` is its `module:function`.

    For temporary clusters, `function` is None until `prepare` has called `load`. `first_per_s` is the plain loop's
    rate on the first of them, which has to do for the others if the module `keeps_client`.
    """

    name: str
    function: Callable[..., Any] | None
    arguments: tuple[Any, ...] = ()
    load: Callable[[str], Callable[..., Any]] | None = None
    first_per_s: float = 0
    keeps_client: bool = False


class TaskRaised(Error):
    """The user's function has raised an exception, which counts as a failed request."""


def _refusal(work: FunctionWork, place: str, error: BaseException | None) -> InvalidInput:
    call = f"{work.name}({', '.join(map(reprlib.repr, work.arguments))})"
    return InvalidInput(f"{call} failed {place}: {type(error).__name__}: {error}; mend it, or check --arg")


@contextmanager
def _dropping_output() -> Iterator[None]:
    """Keep what the function or its subprocesses print out of the result."""
    sys.stdout.flush()
    kept = os.dup(1)
    try:
        with open(os.devnull, "w", encoding="utf-8") as nowhere, redirect_stdout(nowhere):
            os.dup2(nowhere.fileno(), 1)
            yield
    finally:
        os.dup2(kept, 1)
        os.close(kept)


def connecting_to(directory: str) -> AbstractContextManager[None]:
    """Make a plain `zcluster.connect()` in this process reach the cluster in `directory`, as it does in its tasks."""
    return with_variables({DIRECTORY_VARIABLE: directory, NAME_VARIABLE: directory})


@contextmanager
def with_variables(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables during the block."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value


def kept_clients(own: Any) -> list[Any]:
    """Return the other open clients of the same cluster, which a function or its module has kept."""
    from zcluster.api import Client

    return [one for one in open_clients() if isinstance(one, Client) and one is not own and one.address == own.address]


def plain_rate(work: FunctionWork, seconds: float) -> float:
    """Return the successful calls per second in this process. The first call may load things, and does not count."""
    assert work.function is not None
    calls = successes = 0
    spent_s = 0.0
    end = math.inf
    failure = None
    with asyncio.Runner() as runner:
        while time.perf_counter() < end or (not successes and calls < TRIES):
            arguments = copy.deepcopy(work.arguments)
            began = time.perf_counter()
            try:
                if inspect.iscoroutine(returned := work.function(*arguments)):
                    runner.run(returned)
                successes += 1
            except (Exception, SystemExit) as error:
                failure = error
            spent_s += time.perf_counter() - began
            calls += 1
            if calls == 1:
                successes, spent_s, end = 0, 0.0, time.perf_counter() + seconds
    if not successes:
        raise _refusal(work, "in a plain loop", failure) from failure
    return successes / max(spent_s, 1e-9)


def prepare(client: Any, load: Load, work: FunctionWork) -> FunctionWork:
    """Import the function while the first temporary cluster is up. Many a module cannot be imported twice."""
    assert work.load is not None
    with redirect_stdout(sys.stderr), connecting_to(client.address):
        work = work._replace(function=work.load(work.name))
    with _dropping_output(), connecting_to(client.address):
        first_per_s = _plain_rate_or_first(work, load)
    return work._replace(first_per_s=first_per_s, keeps_client=bool(kept_clients(client)))


def _plain_rate_or_first(work: FunctionWork, load: Load) -> float:
    """Measure the plain loop, unless it needs a client of the first cluster, or what the import has stored there."""
    try:
        return work.first_per_s if work.keeps_client else plain_rate(work, min(PLAIN_S, load.duration_s / 4))
    except InvalidInput:
        if not work.first_per_s:
            raise
        return work.first_per_s


def _try_on_workers(client: Any, work: FunctionWork, workers: int) -> int:
    """Let the workers import the function. Return the size of a call's arguments and result."""
    for _ in range(TRIES):
        futures = [client.submit(work.function, *work.arguments) for _ in range(workers)]
        if results := [future.result() for future in futures if future.exception() is None]:
            return len(cloudpickle.dumps((work.arguments, results[0])))
    raise _refusal(work, "on a worker", futures[0].exception())


def function_settings(client: Any, load: Load, work: FunctionWork) -> dict[str, Any]:
    return run_settings(client, load, task=work.name, arguments=list(work.arguments))


def run_function(client: Any, load: Load, work: FunctionWork, on_progress: OnProgress | None = None) -> Result:
    """Measure the plain loop, and then the workers. The function has no wrapper, so it reports no placement.

    Raises:
        InvalidInput: All of the first calls fail. Other failures are counted.
    """
    first_error = ""

    async def call() -> None:
        nonlocal first_error
        try:
            await client.aio.submit(work.function, *work.arguments)
        except (Exception, SystemExit) as error:
            first_error = first_error or escape(shorten(f"{type(error).__name__}: {error}", MESSAGE_CHARACTERS_MAX))
            if isinstance(error, Error):
                raise
            raise TaskRaised(str(error)) from None

    workers = client.spec.settings.workers * client.spec.settings.nodes
    with _dropping_output(), connecting_to(client.address):
        plain_per_s = _plain_rate_or_first(work, load)
        start_runners(client)
        call_bytes = _try_on_workers(client, work, workers)
        load = load.limited_to(max(2 * workers, min(int(QUEUED_S * plain_per_s), UNDER_WAY_BYTES_MAX // call_bytes)))
        load = replace(load, backlog_s=max(load.callers, load.under_way_max) / plain_per_s)
        settings = function_settings(client, load, work)
        if load.warmup_s * plain_per_s > 1:  # a run of its own, or long calls would reach into the measured one
            asyncio.run(
                drive("tasks", replace(load, duration_s=load.warmup_s, warmup_s=0, requests=None), call, settings)
            )
        first_error = ""  # the failures of the warm-up do not count
        try:
            result = run_load("tasks", replace(load, warmup_s=0), call, settings, on_progress)
        except Interrupted as interrupt:
            raise Interrupted(_beside_plain_loop(interrupt.result, plain_per_s, first_error)) from None
    return _beside_plain_loop(result, plain_per_s, first_error)


def _beside_plain_loop(result: Result, plain_per_s: float, first_error: str) -> Result:
    """Add the plain loop's rate and the first error. The length of a call is no stall."""
    stall_s = result.stall_s if result.stall_s > 2 / plain_per_s else 0
    return replace(result, stall_s=stall_s, first_error=first_error, rates={"plain_loop_per_s": round(plain_per_s, 3)})
