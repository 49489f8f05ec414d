"""The ways in which a program makes calls. Each load takes a fraction of a second."""

from __future__ import annotations

import asyncio
import json
import time
from array import array
from concurrent.futures import Future
from functools import partial
from itertools import repeat

import zcluster
from tests.generated.runs import ledger
from tests.generated.runs.calls import (
    HOUR_S,
    Call,
    Performer,
    PlannedError,
    perform,
    perform_nested,
    perform_numbered,
    perform_row,
)
from tests.generated.runs.program import WAIT_S, Program
from tests.polling import until
from zcluster.tasks.client.futures import CANCEL_WAIT_S

APP = "tests.generated.runs.app"
CHUNK_SIZES = (None, None, None, 1, 2, 7, 50)
FORMS = ("range", "columns", "rows", "generator", "array", "view", "beside repeat", "bursts")


# -- submits ----------------------------------------------------------------------------------------------------------
def _submit(program: Program, calls: list[Call], **options) -> None:
    pool = program.client.options(**options)
    program.collect(calls, [pool.submit(perform, *call) for call in calls])


def _with_values(calls: list[Call], kind: type, size_bytes: int, copies: int) -> list[Call]:
    """Give each call an argument that no other has."""
    pattern = "%019d " if kind is str else b"%019d "
    return [call._replace(value=pattern % call.number * (size_bytes // 20), copies=copies) for call in calls]


def flood(program: Program) -> None:
    calls = program.draw(program.rng.randint(100, 1000))
    calls[::37] = [call._replace(manner="fail") for call in calls[::37]]
    _submit(program, calls)


def bursts(program: Program) -> None:
    """Short tasks are recalled from behind a slow one, and may come back to the same runner."""
    for _ in range(12):
        _submit(program, program.draw(100, "one slow"))


def one_at_a_time(program: Program) -> None:
    """Under `auto`, the program borrows a worker, and each slow task ends the loan."""
    for call in program.draw(300, "scattered"):
        program.collect([call], [program.client.submit(perform, *call)])


def loans_and_bursts(program: Program) -> None:
    for _ in range(5):
        for call in program.draw(30, "quick"):
            program.collect([call], [program.client.submit(perform, *call)])
        _submit(program, program.draw(program.rng.choice((2, 5, 40)), "one slow"))


def long_timeouts(program: Program, size: int = 2000) -> None:
    _submit(program, program.draw(size), timeout=HOUR_S)


def priorities(program: Program) -> None:
    pools = [program.client.options(priority=priority) for priority in (-1, 0, 0, 5)]
    calls = program.draw(400)
    program.collect(calls, [program.rng.choice(pools).submit(perform, *call) for call in calls])


def _cancel(future) -> bool:
    """Cancel a call. If `cancel()` has given up waiting for its answer, only the future's end tells."""
    began = time.monotonic()
    if future.cancel():
        return True
    if not isinstance(future, Future) or time.monotonic() - began < CANCEL_WAIT_S:
        return False
    until(future.done)
    return future.cancelled()


def _cancel_some(program: Program, calls: list[Call], futures: list) -> None:
    """Wait for one call, and cancel some of the next ones: in a row, or here and there."""
    first = program.rng.randrange(len(calls) // 2)
    futures[first].result(WAIT_S)
    chosen = list(range(first, len(calls), program.rng.choice((1, 3))))[: len(calls) // 4]
    if program.rng.random() < 0.5:
        chosen.reverse()
    cancelled = {index: ledger.now() for index in chosen if _cancel(futures[index])}
    for index, call in enumerate(calls):
        if index in cancelled:
            program.amend([call], must_run=False, may_run=False)
            program.history.answered[call.number] = cancelled[index]
        else:
            program.collect([call], [futures[index]])


def cancels(program: Program) -> None:
    for mix in ("one slow", "scattered", "slow run"):
        calls = program.draw(200, mix)
        _cancel_some(program, calls, [program.client.submit(perform, *call) for call in calls])


def without_reruns(program: Program) -> None:
    calls = program.draw(300, may_repeat=False)
    program.collect(calls, [program.client.submit(perform, *call, rerun=False) for call in calls])


def medium_submits(program: Program) -> None:
    _submit(program, _with_values(program.draw(40), program.rng.choice((str, bytes)), 100_000, 1))


def _nest(program: Program, form: str, size: int) -> None:
    families = [(parent, program.draw(size)) for parent in program.draw(program.rng.randint(1, 4), "quick")]
    futures = [program.client.submit(perform_nested, *family, form) for family in families]
    for (_, children), future in zip(families, futures, strict=True):
        for child, result in zip(children, future.result(WAIT_S), strict=True):
            program.compare(child, result)


def nested_submits(program: Program) -> None:
    _nest(program, "submit", 60)


def nested_timeouts(program: Program) -> None:
    _nest(program, "timeout", 2)


# -- maps -------------------------------------------------------------------------------------------------------------
def _in_bursts(rows, pauses: list[int]):
    """Yield the rows. Each pause is so long that the rows before it leave without the next."""
    for index, row in enumerate(rows):
        if index in pauses:
            time.sleep(0.015)
        yield row


def _start_map(program: Program, calls: list[Call], chunksize: int | None = None, form: str = "", pool=None):
    """Return the results' iterator. Each form of the input is read or pickled in another way."""
    start = partial((pool or program.client).map, chunksize=chunksize, timeout=WAIT_S)
    form = form or program.rng.choice(FORMS)
    if form in ("range", "array"):
        unusual = {call.number: tuple(call) for call in calls if call != Call(call.path, call.number)}
        numbers = range(calls[0].number, calls[-1].number + 1)
        function = partial(perform_numbered, program.path, unusual)
        return start(function, numbers if form == "range" else array("q", numbers))
    if form == "columns":
        return start(perform, *zip(*calls, strict=True))
    if form == "beside repeat":
        return start(perform, repeat(program.path), *list(zip(*calls, strict=True))[1:])
    rows = (list(call) for call in calls)
    if form == "view":
        return start(perform_row, dict(enumerate(rows)).values())
    if form == "bursts":
        return start(perform_row, _in_bursts(rows, program.rng.choices(range(len(calls)), k=4)))
    return start(perform_row, rows if form == "generator" else list(rows))


def _map(program: Program, calls: list[Call], chunksize: int | None = None, form: str = "", pool=None) -> None:
    for call, result in zip(calls, _start_map(program, calls, chunksize, form, pool), strict=True):
        program.compare(call, result)


def skewed_maps(program: Program, size: int = 3000, form: str = "") -> None:
    """The quick calls make the chunks large, so one chunk gets all the slow ones."""
    for mix in ("slow run", "slow run with the GIL"):
        _map(program, program.draw(size, mix), form=form)


def generator_map(program: Program) -> None:
    _map(program, program.draw(2000, "slow run"), form="generator")


def forms_of_input(program: Program) -> None:
    for form in FORMS:
        _map(program, program.draw(200, "one slow"), form=form)


def async_maps(program: Program) -> None:
    async def collect(calls: list[Call], form: str) -> list:
        return [result async for result in _start_map(program, calls, form=form, pool=program.client.aio)]

    for form in ("bursts", program.rng.choice(FORMS)):
        calls = program.draw(200, "one slow")
        for call, result in zip(calls, asyncio.run(collect(calls, form)), strict=True):
            program.compare(call, result)


def fixed_chunks(program: Program) -> None:
    for chunksize in (1, program.rng.choice((2, 7, 50))):
        _map(program, program.draw(400), chunksize)


def small_maps(program: Program) -> None:
    """Under `auto`, their chunks go to borrowed workers."""
    size = program.rng.choice((2, 8, 16, 60))
    for mix in (*["quick"] * 8, "one slow", *["quick"] * 8, "slow run"):
        _map(program, program.draw(size, mix), form="columns")


def map_with_timeouts(program: Program) -> None:
    _map(program, program.draw(300), pool=program.client.options(timeout=HOUR_S))


def executor_map(program: Program) -> None:
    with zcluster.Executor(program.client, rerun=True) as pool:
        _map(program, program.draw(1000), program.rng.choice(CHUNK_SIZES), pool=pool)


def large_results(program: Program) -> None:
    """Results of 1 MB follow many small ones."""
    calls = program.draw(1500)
    first = program.rng.randrange(500, 1400)
    large = slice(first, first + 20)
    calls[large] = _with_values(calls[large], program.rng.choice((str, bytes)), 20, 50_000)
    _map(program, calls)


def medium_maps(program: Program) -> None:
    for mix in ("quick", "quick", "one slow", "slow run"):
        calls = program.draw(program.rng.choice((16, 16, 70)), mix)
        calls = _with_values(calls, program.rng.choice((str, bytes)), 100_000, 1)
        _map(program, calls, program.rng.choice(CHUNK_SIZES), program.rng.choice(("columns", "rows", "generator")))


def _map_partly(program: Program, *, fails: bool) -> None:
    """End a map near its slow calls. The calls after that point may run or not."""
    calls = program.draw(1500, program.rng.choice(("slow run", "slow run with the GIL")))
    slow = program.rng.choice([index for index, call in enumerate(calls) if call.seconds])
    last = min(max(slow + program.rng.choice((-300, -20, 0, 0, 20)), 0), len(calls) - 1)
    if fails:
        calls[last::5] = [call._replace(manner="fail") for call in calls[last::5]]
    program.amend(calls[last + 1 :], must_run=False)
    _read_and_close(program, calls[: last + 1], _start_map(program, calls, program.rng.choice(CHUNK_SIZES)))


def _read_and_close(program: Program, calls: list[Call], results) -> None:
    for call in calls:
        try:
            program.compare(call, next(results))
        except PlannedError as error:
            program.compare(call, error)
    results.close()


def failing_map(program: Program) -> None:
    _map_partly(program, fails=True)


def closed_map(program: Program) -> None:
    _map_partly(program, fails=False)


def _draw_with_late_error(program: Program) -> tuple[list[Call], int]:
    """Return quick calls and then slower ones, and the index of the one among those that fails."""
    calls = program.draw(program.rng.randint(300, 600), "quick")
    calls[-40:] = [call._replace(seconds=0.003) for call in calls[-40:]]
    failing = len(calls) - program.rng.randint(25, 40)
    calls[failing] = calls[failing]._replace(manner="fail")
    return calls, failing


def error_after_quick_calls(program: Program) -> None:
    """The calls behind the error may run or not, but only once."""
    calls, failing = _draw_with_late_error(program)
    program.amend(calls[failing + 1 :], must_run=False)
    _read_and_close(program, calls[: failing + 1], _start_map(program, calls))


def unread_error_after_quick_calls(program: Program) -> None:
    """The consumer comes only after the executor has shut down, so the calls behind the error run too."""
    calls, failing = _draw_with_late_error(program)
    with zcluster.Executor(program.client, rerun=True) as pool:
        results = _start_map(program, calls, pool=pool)
    _read_and_close(program, calls[: failing + 1], results)


def nested_maps(program: Program) -> None:
    _nest(program, "map", 600)


# -- jobs, actors, services and consumers -----------------------------------------------------------------------------
def _enqueue(program: Program, function: str, calls: list[Call], **options) -> list:
    return program.client.jobs.options(**options).enqueue_many(f"{APP}:{function}", [(list(call),) for call in calls])


def jobs(program: Program) -> None:
    for mix in ("one slow", "one slow", ""):
        calls = program.draw(100, mix, is_deployed=True)
        queued = _enqueue(program, "plain", calls[:70])
        queued += _enqueue(program, "patient", calls[70:], queue="patient", priority=program.rng.randrange(2))
        program.collect(calls, queued)


def overlapping_jobs(program: Program) -> None:
    calls = program.draw(60, "slow run", is_deployed=True, is_routed=False)
    program.collect(calls, _enqueue(program, "overlapping", calls))


def jobs_without_reruns(program: Program) -> None:
    calls = program.draw(40, "slow run", is_deployed=True, may_repeat=False)
    program.collect(calls, _enqueue(program, "never_again", calls))


def cancelled_jobs(program: Program) -> None:
    calls = program.draw(100, "slow run", is_deployed=True)
    _cancel_some(program, calls, _enqueue(program, "plain", calls))


def workflows(program: Program) -> None:
    started = []
    for function in ("in_sequence", "in_branches") * 4:
        steps = program.draw(6, program.rng.choice(("quick", "one slow", "scattered")), is_deployed=True)
        if function == "in_sequence":
            program.history.sequences.append([step.number for step in steps])
        started.append((steps, program.client.jobs.enqueue(f"{APP}:{function}", [list(step) for step in steps])))
    for steps, job in started:
        for step, result in zip(steps, job.result(WAIT_S), strict=True):
            program.compare(step, result)


def actor(program: Program) -> None:
    calls = program.draw(200, "scattered", is_routed=False, may_repeat=False)
    handle = program.client.options(restarts=3).actor(Performer)
    program.collect(calls, [handle.perform(*call) for call in calls])


def retrying_actor(program: Program) -> None:
    calls = program.draw(200, "scattered", is_routed=False)
    handle = program.client.options(restarts=3, retries=3).actor(Performer)
    _cancel_some(program, calls, [handle.perform(*call) for call in calls])


def service(program: Program) -> None:
    calls = program.draw(200, "slow run", is_deployed=True, is_routed=False, may_repeat=False)
    handle = program.client.service("Once")
    program.collect(calls, [handle.perform(*call) for call in calls])


def retrying_service(program: Program) -> None:
    calls = program.draw(200, "slow run", is_deployed=True, is_routed=False)
    handle = program.client.service("Retrying")
    _cancel_some(program, calls, [handle.perform(*call) for call in calls])


def consumer(program: Program) -> None:
    calls = program.draw(120, "slow run", is_deployed=True, is_routed=False)
    stream = program.client.stream("calls")
    stream.append_all([json.dumps(call).encode() for call in calls])
    until(lambda: stream.group("performers").lag() == 0, WAIT_S)
    commits = program.client.kv.list("consumed/")
    for call in calls:
        times = int(commits.get(f"consumed/{call.number}", 0))
        program.compare(call, call.result() if times == 1 else f"{times} commits")


# -- many calls for little time ---------------------------------------------------------------------------------------
def huge_flood(program: Program) -> None:
    """It runs alone, because submits of one function with alternating options are several times slower."""
    long_timeouts(program, 33_000)


def huge_maps(program: Program) -> None:
    skewed_maps(program, 20_000, program.rng.choice(("columns", "rows", "generator")))


SUBMITS = (
    *(flood, bursts, one_at_a_time, loans_and_bursts, long_timeouts, priorities, cancels, without_reruns),
    *(medium_submits, nested_submits, nested_timeouts),
)
MAPS = (
    *(skewed_maps, generator_map, fixed_chunks, small_maps, map_with_timeouts, executor_map, large_results),
    *(medium_maps, failing_map, closed_map, nested_maps, forms_of_input, async_maps),
    *(error_after_quick_calls, unread_error_after_quick_calls),
)
ACTORS = (actor, retrying_actor)
DEPLOYED = (jobs, overlapping_jobs, jobs_without_reruns, cancelled_jobs, workflows, service, retrying_service, consumer)
GROUPS = {
    "submits": SUBMITS,
    "maps": MAPS,
    "tasks": SUBMITS + MAPS,
    "apps": ACTORS + DEPLOYED,
    "all": SUBMITS + MAPS + ACTORS + DEPLOYED,
    "bulk": SUBMITS + MAPS + (huge_flood,) * 5 + (huge_maps,) * 8,
}
LOADS = GROUPS | {load.__name__: (load,) for load in GROUPS["all"] + GROUPS["bulk"]}
"""The loads that each name stands for."""
