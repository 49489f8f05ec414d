"""Seeded consumer functions, and the faults that they meet. Each function records what it did in a `Call`."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

SOURCES = {
    "batch": lambda batch: batch,
    "list": list,
    "sorted": lambda batch: sorted(batch, key=lambda record: -record.offset),
    "slice": lambda batch: batch[:],
    "indexes": lambda batch: (batch[index] for index in range(len(batch))),
    "generator": lambda batch: (record for record in batch),
}
BLOCKING_FORMS = ("loop", "catching loop", "threads")
ASYNC_FORMS = ("async loop", "gather", "catching gather", "task group")
PER_RECORD = ("transaction each", "sent transaction each")
FOR_ALL = ("one transaction", "prepared transaction")
STYLES = (*PER_RECORD, *FOR_ALL, "transaction each", "commit each", "commit first", "return")
THROUGH = "transaction through each"
POINTS = ("before", "inside", "after")
PAUSE_S = 0.0002


class Shape(NamedTuple):
    """One handler and its stream. `pauses` gives the turns that others get at an offset and a point."""

    source: str
    form: str
    style: str
    records: int
    batch_size: int
    partitions: int
    pauses: dict[tuple[int, str], int]

    def __str__(self) -> str:
        return f"{self.form} over {self.source}, {self.style}, {self.records} records in batches of {self.batch_size}"


class Fault(NamedTuple):
    """A "bad record" raises each time. An "error", a "death" and a "lost answer" of the store happen once.

    A "busy" handler returns at the record three times. With the point "after", its member dies in between.
    """

    kind: str
    offset: int = -1
    point: str = ""


class Busy(Exception):
    """Makes the handler return."""


@dataclass
class Call:
    """One call of a handler. `transactions` counts the blocks that it has entered."""

    offsets: list[int]
    transactions: int = 0
    mailed: list[int] = field(default_factory=list)


def draw_shape(rng: random.Random) -> Shape:
    form = rng.choice(BLOCKING_FORMS + ASYNC_FORMS)
    # The group cannot see a caught error unless it has passed through a transaction.
    style = rng.choice(PER_RECORD if "catching" in form else STYLES)
    source = rng.choice(list(SOURCES))
    if form in ("loop", "async loop") and source != "sorted" and rng.random() < 0.5:
        style = THROUGH
    records = rng.randint(2, 6)
    pauses = {(offset, point): rng.choice((0, 0, 0, 1, 4)) for offset in range(records) for point in POINTS}
    return Shape(source, form, style, records, rng.choice((2, 3, 256)), rng.randint(1, 2), pauses)


def draw_faults(shape: Shape, rng: random.Random) -> Iterator[Fault]:
    yield Fault("none")
    points = ("inside",) if "catching" in shape.form else POINTS
    for offset in range(shape.records):
        yield Fault("error", offset, rng.choice(points))
        yield Fault("death", offset, rng.choice(POINTS))
        yield Fault(rng.choice(("bad record", "lost answer")), offset, "inside")
        if shape.style == THROUGH and offset:  # before the first commit with `through`, a return commits the batch
            yield Fault("busy", offset, rng.choice(("before", "after")))


class Handler:
    """Handles one batch. A record's effect is an increment in a transaction, or else a mail."""

    def __init__(self, shape: Shape, batch, call: Call, reach: Callable[[int, str], None]) -> None:
        self.shape = shape
        self.batch = batch
        self.call = call
        self.reach = reach

    def through(self, record):
        return record if self.shape.style == THROUGH else ...

    def apply(self, record, step) -> None:
        if step is None:
            self.call.mailed.append(record.offset)
        else:
            step.increment(f"billed/{record.offset}")


class BlockingHandler(Handler):
    def run(self) -> None:
        if self.shape.style == "commit first":
            self.batch.commit()
        if self.shape.style == "prepared transaction":
            list(self.batch)
        if self.shape.style in FOR_ALL:
            with self.batch.transaction() as step:
                self.call.transactions += 1
                self.handle_all(step)
            self.pass_point(self.batch[-1], "after")
        else:
            self.handle_all(None)

    def handle_all(self, step) -> None:
        records = SOURCES[self.shape.source](self.batch)
        if self.shape.form == "threads":
            threads = 3 if step is None else 1  # a transaction is not thread-safe
            with ThreadPoolExecutor(threads) as pool:
                list(pool.map(lambda record: self.handle(record, step), records))
            return
        caught = (Exception,) if self.shape.form == "catching loop" else ()
        for record in records:
            with suppress(*caught):
                self.handle(record, step)

    def handle(self, record, step) -> None:
        self.pass_point(record, "before")
        if self.shape.style in (*PER_RECORD, THROUGH):
            with self.batch.transaction(through=self.through(record)) as own:
                self.call.transactions += 1
                self.pass_point(record, "inside")
                self.apply(record, own)
                if self.shape.style == "sent transaction each":
                    own.commit()
        else:
            self.pass_point(record, "inside")
            self.apply(record, step)
        if self.shape.style == "commit each":
            self.batch.commit()
        if step is None:
            self.pass_point(record, "after")

    def pass_point(self, record, point: str) -> None:
        if self.shape.form == "threads":
            time.sleep(PAUSE_S * self.shape.pauses[record.offset, point])
        self.reach(record.offset, point)


class AsyncHandler(Handler):
    async def run(self) -> None:
        if self.shape.style == "commit first":
            await self.batch.commit()
        if self.shape.style == "prepared transaction":
            list(self.batch)
        if self.shape.style in FOR_ALL:
            async with self.batch.transaction() as step:
                self.call.transactions += 1
                await self.handle_all(step)
            await self.pass_point(self.batch[-1], "after")
        else:
            await self.handle_all(None)

    async def handle_all(self, step) -> None:
        records = SOURCES[self.shape.source](self.batch)
        if self.shape.form == "async loop":
            for record in records:
                await self.handle(record, step)
        elif self.shape.form == "task group":
            async with asyncio.TaskGroup() as tasks:
                for record in records:
                    tasks.create_task(self.handle(record, step))
        else:
            branches = [self.handle(record, step) for record in records]
            await asyncio.gather(*branches, return_exceptions=self.shape.form == "catching gather")

    async def handle(self, record, step) -> None:
        await self.pass_point(record, "before")
        if self.shape.style in (*PER_RECORD, THROUGH):
            async with self.batch.transaction(through=self.through(record)) as own:
                self.call.transactions += 1
                await self.pass_point(record, "inside")
                self.apply(record, own)
                if self.shape.style == "sent transaction each":
                    await own.commit()
        else:
            await self.pass_point(record, "inside")
            self.apply(record, step)
        if self.shape.style == "commit each":
            await self.batch.commit()
        if step is None:
            await self.pass_point(record, "after")

    async def pass_point(self, record, point: str) -> None:
        for _ in range(self.shape.pauses[record.offset, point]):
            await asyncio.sleep(0)
        self.reach(record.offset, point)
