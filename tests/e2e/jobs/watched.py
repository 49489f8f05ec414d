"""Job functions with `on_failure` hooks. Only job runner processes import this: hooks apply to a whole program."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import zcluster
from tests.e2e.jobs import shop
from zcluster.jobs import Abort, Retry, on_failure


@on_failure
def remember(info: zcluster.JobInfo) -> None:
    text = f"{info.state} {info.attempt} {len(info.args)} {info.error_type} {'Traceback' in info.traceback}"
    zcluster.current_job().client.kv.put(f"hooked/{info.id}", text.encode())


@on_failure
async def stumble(info: zcluster.JobInfo) -> None:
    await asyncio.sleep(0)
    run = zcluster.current_job()
    if run.attempt == 1:
        raise Retry(after=0)
    run.client.kv.put(f"stumbled/{info.id}", b"")


@zcluster.job(retries=2, retry_on=OSError, keep_failed=0)
def fail(how: str, padding: bytes = b"") -> None:
    if how == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    raise {"abort": Abort(), "listed": OSError(), "unlisted": ValueError()}[how]


@zcluster.job(retries=2, retry_on=ConnectionError, timeout=3)  # long enough for a new process to reach the function
def hang() -> None:
    time.sleep(3600)


@zcluster.job(overlap=8)
async def count_overlapping(place: str, number: int, pause_s: float) -> int:
    with suppress(FileNotFoundError):
        Path(place, "kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    with shop.alone(Path(place), str(number)):
        await asyncio.to_thread(_count_once, number)
        await asyncio.sleep(pause_s)
    return number


def _count_once(number: int) -> None:
    with zcluster.current_job().transaction("count") as step:
        step.increment(f"counted/{number}")
        step.increment("total")


@zcluster.job
def tick(place: str) -> None:
    run = zcluster.current_job()
    with shop.alone(Path(place), "tick"), run.transaction("count") as step:
        step.increment(f"ticked/{run.id}")
