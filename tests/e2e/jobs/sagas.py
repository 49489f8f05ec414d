"""Workflows with compensations, restarts and explicit waits. Each notes its effects in the store."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from contextlib import suppress

import zcluster
from zcluster import current_job
from zcluster.jobs.workflow import threads
from zcluster.transport import liveness


def note(tag: str, effect: str) -> int:
    kv = current_job().client.kv
    kv.append(f"effects/{tag}", f"{effect},".encode())
    return kv.get(f"effects/{tag}").decode().split(",").count(effect)


def die_once(tag: str) -> None:
    if note(tag, "dying") == 1:
        os.kill(os.getpid(), signal.SIGKILL)


def refuse(tag: str) -> None:
    note(tag, "refused")
    raise ConnectionError("the bank is closed")


def hang(tag: str) -> None:
    note(tag, "hanging")
    time.sleep(3600)


@zcluster.job(rerun=False)
def trip(tag: str, ending: str) -> None:
    run = current_job()
    run.undo("car", note, tag, "car undone")
    run.step("car", note, tag, "car")
    run.undo("hotel", {"crash": die_once, "stuck": refuse}.get(ending, len), tag)
    if ending == "wait":
        run.receive("never")
    elif ending == "hang":
        run.step("hang", hang, tag)
    elif ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    raise KeyError("flight")


def book_for_ever(tag: str) -> None:
    current_job().client.kv.put(f"pid/{tag}", b"%d" % os.getpid())
    hang(tag)


def release(tag: str) -> None:
    is_alive = liveness.start_ticks(int(current_job().client.kv.get(f"pid/{tag}"))) is not None
    note(tag, "too early" if is_alive else "released")


async def sell_out(tag: str) -> None:
    while not current_job().client.kv.get(f"effects/{tag}"):
        await asyncio.sleep(0.05)
    raise KeyError("flight")


@zcluster.job(overlap=2)
async def stuck_on_a_thread(tag: str, fails: bool) -> None:
    run = current_job()
    threads.PATIENCE_S = 0.2 if fails else 3600
    run.undo("hotel", release, tag)
    async with asyncio.TaskGroup() as group:
        group.create_task(run.step("hotel", asyncio.to_thread, book_for_ever, tag))
        if fails:
            group.create_task(run.step("flight", sell_out, tag))


@zcluster.job
async def impatient(tag: str) -> None:
    run = current_job()
    threads.PATIENCE_S = 0.2
    run.undo("hotel", release, tag)
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(run.step("hotel", asyncio.to_thread, book_for_ever, tag))
            group.create_task(run.step("flight", sell_out, tag))
    await run.aio.sleep("cool off", 0.5)
    run.step("ship", note, tag, "shipped")
    run.receive("never")


async def book_again(tag: str, number: int) -> None:
    await asyncio.to_thread(release if number else book_for_ever, tag)


@zcluster.job
async def insistent(tag: str) -> None:
    run = current_job()
    threads.PATIENCE_S = 0.2
    run.undo("hotel", note, tag, "undone")
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(run.step("hotel 0", book_again, tag, 0))
            group.create_task(run.step("flight", sell_out, tag))
    run.receive("again")
    await run.step("hotel 1", book_again, tag, 1)


def book_when_told(tag: str) -> None:
    while not current_job().client.kv.get(f"go/{tag}"):
        time.sleep(0.05)
    current_job().undo("hotel", note, tag, "hotel undone")


@zcluster.job
def late(tag: str) -> None:
    run = current_job()
    threads.PATIENCE_S = 3600
    run.undo("car", note, tag, "car undone")
    first = run.step("pid", os.getpid)
    with suppress(zcluster.TaskTimeout):
        run.options(timeout=0.01).step("hotel", book_when_told, tag)
    run.receive("go on")
    note(tag, "same process" if os.getpid() == first else "new process")
    raise KeyError("flight")


@zcluster.job
def patient(tag: str) -> None:
    current_job().options(retries=99, backoff=3600).step("charge", refuse, tag)


@zcluster.job
def follower(tag: str) -> None:
    note(tag, "follower")


@zcluster.job
def agency(tag: str) -> None:
    try:
        current_job().enqueue("trip", trip, tag, "crash").result()
    except zcluster.JobFailed:
        current_job().step("apologize", note, tag, "apologized")


@zcluster.job(keep=0)
def double(number: int) -> int:
    return 2 * number


@zcluster.job
async def collector(total: int) -> int:
    run = current_job()
    item, stop = asyncio.create_task(run.aio.receive("item")), asyncio.create_task(run.aio.receive("stop"))
    await asyncio.wait([item, stop], return_when=asyncio.FIRST_COMPLETED)
    if stop.done():
        return total
    run.restart(total + await run.aio.result(run.enqueue("double", double, item.result())))


@zcluster.job
def bloated(is_first: bool) -> int:
    run = current_job()
    if is_first:
        run.step("first", int)
        for page in range(120):  # as many keys as a long workflow has, in few writes
            with run.client.kv.pipeline() as keys:
                for number in range(100):
                    keys.put(f"{run._journal.data.steps}row {page} {number}", b"")
        run.restart(False)
    return run.step("row 0 0", int, "7")
