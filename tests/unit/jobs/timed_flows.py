"""Workflows with a time limit. The samples `timers-RELEASE.json` hold their stored state, so keep their calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import anyio

import zcluster
from zcluster import current_job

DAY = 86_400
effects: list[str] = []


async def work(name: str, seconds: float) -> str:
    await asyncio.sleep(seconds)
    effects.append(name)
    return name


def step(name: str, seconds: float = 1) -> Any:
    return current_job().step(name, work, name, seconds)


@zcluster.job(name="timed:echo")
def echo(text: str) -> str:
    return text


# -- limits -----------------------------------------------------------------------------------------------------------
async def wait_for(body: Awaitable[Any], seconds: float) -> None:
    await asyncio.wait_for(body, seconds)


async def timeout(body: Awaitable[Any], seconds: float) -> None:
    async with asyncio.timeout(seconds):
        await body


async def timeout_at(body: Awaitable[Any], seconds: float) -> None:
    async with asyncio.timeout_at(asyncio.get_running_loop().time() + seconds):
        await body


async def call_later(body: Awaitable[Any], seconds: float) -> None:
    task = asyncio.ensure_future(body)
    timer = asyncio.get_running_loop().call_later(seconds, task.cancel)
    await asyncio.wait([task])
    timer.cancel()
    if task.cancelled():
        raise TimeoutError
    task.result()


async def watchdog(body: Awaitable[Any], seconds: float) -> None:
    task, dog = asyncio.ensure_future(body), asyncio.create_task(asyncio.sleep(seconds))
    await asyncio.wait([task, dog], return_when=asyncio.FIRST_COMPLETED)
    dog.cancel()
    if task.cancel():
        raise TimeoutError
    task.result()


async def fail_after(body: Awaitable[Any], seconds: float) -> None:
    with anyio.fail_after(seconds):
        await body


async def move_on_after(body: Awaitable[Any], seconds: float) -> None:
    with anyio.move_on_after(seconds) as scope:
        await body
    if scope.cancelled_caught:
        raise TimeoutError


LIMITS = (wait_for, timeout, timeout_at, call_later, watchdog, fail_after, move_on_after)


def limited(limit: Callable[..., Any], body: Callable[[], Awaitable[Any]], seconds: float) -> Callable[..., Any]:
    """Return a job function that tells whether the body has ended in time."""

    @zcluster.job(name="timed:limited")
    async def flow() -> str:
        try:
            await limit(body(), seconds)
        except TimeoutError:
            return "late"
        return "in time"

    return flow


# -- bodies -----------------------------------------------------------------------------------------------------------
async def nap(name: str, seconds: float) -> None:
    await current_job().sleep(name, seconds)


async def approvals() -> None:
    await step("ask", 60)
    current_job().receive("first", DAY)
    current_job().receive("second", DAY)
    await step("pay", 60)


async def naps() -> None:
    await step("ask")
    await nap("first", DAY)
    await nap("second", DAY)
    await step("pay")


async def nap_first() -> None:
    await nap("first", DAY)
    await nap("second", DAY)
    await step("pay")


async def approval_first() -> None:
    current_job().receive("first")
    await nap("second", DAY)
    await step("pay")


async def nap_and_approvals() -> None:
    await nap("nap", 30)
    current_job().receive("first", DAY)
    current_job().receive("second", DAY)
    await step("pay", 60)
    await step("mail", 60)


async def approval_and_nap() -> None:
    current_job().receive("first", 30)
    await nap("nap", DAY)
    await step("pay")


async def approval_beside_a_step() -> None:
    async def approval() -> None:
        current_job().receive("first", DAY)

    await asyncio.gather(step("slow", 200), approval())
    await step("pay", 60)
