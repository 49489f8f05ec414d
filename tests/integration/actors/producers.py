"""The generators that the tests of items use. They are in a module of their own, so that processes start quickly."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import itertools
import os
import threading
from pathlib import Path

variable = contextvars.ContextVar("variable")


def give(items, error=None):
    yield from items
    if error is not None:
        raise error
    return "the value"


async def give_async(items, error=None):
    for item in give(items, error):
        await asyncio.sleep(0)
        yield item


def count(folder: Path, size: int = 0):
    """Count for ever. `made` has a byte for each item, and `closed` appears at the end."""
    try:
        with (folder / "made").open("ab", buffering=0) as made:
            for number in itertools.count():
                made.write(b".")
                yield number, bytes(size)
    finally:
        (folder / "closed").touch()


async def count_async(folder: Path, size: int = 0):
    items = count(folder, size)
    try:
        for item in items:
            yield item
    finally:
        await asyncio.sleep(0)  # a clean-up may await
        items.close()


async def stall(folder: Path):
    try:
        yield "first"
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0)
        (folder / "closed").touch()


def unpicklable(folder: Path):
    try:
        yield "first"
        yield threading.Lock()
    finally:
        (folder / "closed").touch()


def in_context(value):
    token = variable.set(value)
    for _ in range(100):
        yield variable.get()
    variable.reset(token)


def die_once(folder: Path, after: int):
    """Yield 0 to 4. The first run dies after some of them. `runs` has a byte for each run."""
    with (folder / "runs").open("ab", buffering=0) as runs:
        is_first = not runs.tell()
        runs.write(b".")
    for number in range(5):
        if is_first and number == after:
            os._exit(1)
        yield number


def sum_in_task(limit: int) -> int:
    import zcluster

    with zcluster.connect() as client:
        return sum(client.iterate(give, range(limit)))


def set_stall_s(seconds: float) -> None:
    from zcluster.actors import task_items

    task_items.STALL_S = seconds


def traced(method):
    @functools.wraps(method)
    def wrapper(*args):
        return method(*args)

    return wrapper


def as_list(method):
    return functools.wraps(method)(lambda *args: list(method(*args)))


class Producer:
    def run(self, function, *args):
        return function(*args)

    @traced
    def decorated(self):
        yield 1

    @as_list
    def listed(self):
        yield 1

    def relay(self, other):
        yield "first"
        yield other.run(os.getpid).result()

    def consume(self, other, own):
        return list(other.relay(own))


class AsyncProducer(Producer):
    async def words(self, text):
        for word in text.split():
            yield word
