"""An application with planted faults: failing jobs, a slow and a failing consumer, and a slow method."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import time
from typing import Any

import zcluster

MARKUP = "<img src=x>\x1b[2J"


@zcluster.job
def charge(customer: Any, note: str = "") -> int:
    run = zcluster.current_job()
    print("asking the bank about", customer, MARKUP)
    logging.getLogger("shop").warning("the bank hesitates")
    if run.attempt == 1:
        raise ValueError(f"card expired {MARKUP}")
    print("paid", end="")
    return 12


@zcluster.job
def draw_progress() -> None:
    sys.stderr.write("\r0%")
    print("a,b", end="\r\n")
    sys.stderr.write("\r50%\r")
    sys.stderr.write("100%\n")
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)


@zcluster.job(hide_arguments=True)
def log_in(password: str) -> None:
    run = zcluster.current_job()
    run.step("echo", str, password)
    run.step("check the password", int, "x")


@zcluster.job(retries=1, backoff=3600)
def ship() -> None:
    if zcluster.current_job().attempt == 1:
        raise ConnectionError("the carrier is down")


@zcluster.job(queue="orders")
def order(customer: str) -> None:
    run = zcluster.current_job()
    run.step("reserve", reserve)
    run.enqueue("payment", charge, customer).result()
    run.receive("approval", timeout=3600)


def reserve() -> tuple[str, int]:
    time.sleep(0.05)
    return "shelf", 7


@zcluster.job(overlap=2)
async def greet(name: str) -> None:
    print(name, end=" ")
    await _both_greet.wait()
    print("was here", end="")


_both_greet = asyncio.Barrier(2)


@zcluster.job(rerun=False)
def crash() -> None:
    print("last words")
    os.kill(os.getpid(), signal.SIGKILL)


@zcluster.job(cron="@yearly")
def report() -> None:
    pass


@zcluster.consumer("clicks", group="index", batch_size=2)
def index(batch: Any) -> None:
    time.sleep(0.2 * len(batch))


@zcluster.consumer("refunds", group="books")
def book(batch: Any) -> None:
    raise KeyError("currency")


@zcluster.service
class Model:
    def say(self, text: str) -> None:
        print(text)

    def predict(self) -> None:
        time.sleep(1.2)
