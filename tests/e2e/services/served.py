"""The module that the tests of services deploy. Files in the working directory steer it."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import zcluster
from zcluster.jobs import on_start

VERSION = Path("version").read_text()
started_in: asyncio.AbstractEventLoop | None = None


@on_start
async def note_loop() -> None:
    global started_in
    started_in = asyncio.get_running_loop()


def note(file: str, text: object) -> None:
    with open(file, "a") as lines:
        lines.write(f"{text}\n")


@zcluster.service(replicas=2)
class Model:
    def __init__(self) -> None:
        if VERSION == "broken" or os.path.exists("broken"):
            raise LookupError("the weights are missing")

    def identify(self) -> tuple[str, int]:
        return VERSION, os.getpid()

    def hold(self, gate: str) -> int:
        note(f"{gate}.begun", os.getpid())
        while not os.path.exists(gate):
            time.sleep(0.01)
        return os.getpid()

    def record(self, token: str) -> str:
        note("begun", f"{token} {os.getpid()}")
        time.sleep(0.01)
        return token

    @zcluster.batched(size=3)
    def record_all(self, tokens: list[str]) -> list[str]:
        return [self.record(token) for token in tokens]

    def ask_after(self, gate: str, service: str) -> str:
        """Ask for the version that `service` has seen. In portable mode its own VERSION is read when it starts."""
        self.hold(gate)
        return zcluster.connect().service(service).version_of_model().result()

    def count(self, end: int) -> Iterator[tuple[str, int]]:
        for number in range(end):
            yield VERSION, number

    def run(self, function: Any, *args: Any) -> Any:
        return function(*args)


@zcluster.service(replicas=(0, 2), idle=1, calls_per_replica=1, max_calls=8, name="elastic")
class Elastic(Model):
    def __init__(self) -> None:
        self.version = zcluster.connect().service("Model").identify().result()[0]

    def version_of_model(self) -> str:
        return self.version


@zcluster.service
class Parser:
    @zcluster.batched(size=3, wait=600)
    def parse(self, texts: list[str], base: list[int] = 10) -> list[tuple[int, int]]:  # type: ignore[assignment]
        return [(int(text, radix), len(texts)) for text, radix in zip(texts, base, strict=True)]

    @zcluster.batched(size=2, wait=600)
    def lose_one(self, items: list[int]) -> list[int]:
        return items[1:]

    @zcluster.batched(wait=0.01)
    def double(self, numbers: list[int]) -> list[int]:
        return [2 * number for number in numbers]

    @zcluster.batched(size=3, wait=600)
    def explode(self, texts: list[str]) -> list[str]:
        if "bomb" in texts:
            os.kill(os.getpid(), signal.SIGKILL)
        return texts

    @zcluster.batched(size=2, wait=600)
    def halve(self, arrays: list[Any]) -> list[float]:
        for array in arrays:
            array /= 2
        return [float(array[0]) for array in arrays]

    def ping(self) -> str:
        return asyncio.run(asyncio.sleep(0, "pong"))


@zcluster.service(replicas=(0, 1), timeout=1)
class Sleeper:
    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


@zcluster.service
class AsyncParser:
    @zcluster.batched(size=3, wait=600)
    async def parse(self, texts: list[str], base: list[int] = 10) -> list[tuple[int, int]]:  # type: ignore[assignment]
        await asyncio.sleep(0)
        return Parser().parse(texts, base)

    lose_one, double = Parser.lose_one, Parser.double

    async def ping(self) -> str:
        return "pong" if asyncio.get_running_loop() is started_in else "another loop"

    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number


@zcluster.service(replicas=(0, 1), max_ongoing=2, threads=1)
class Limited:
    def __init__(self) -> None:
        self.ongoing = 0

    async def overlap(self) -> int:
        self.ongoing += 1
        await asyncio.sleep(0.01)
        seen = self.ongoing
        self.ongoing -= 1
        return seen

    async def call_itself(self, depth: int) -> None:
        if depth:
            await zcluster.connect().service(Limited).call_itself(depth - 1)

    count = AsyncParser.count
    run = Model.run


@zcluster.job
def ask() -> str:
    return str(zcluster.current_job().client.service(Model).identify().result()[0])
