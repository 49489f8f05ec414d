"""Seeded consumers with the habits of Kafka's users, judged by a list of uncommitted records for each partition.

A consumer commits through records, lingers, raises, edits what it got, and reopens its group. The pages of the stream,
the batches and the appends have sizes on both sides of each other. Two consumers share a client and a group.
"""

from __future__ import annotations

import asyncio
import gc
import random
import zlib
from collections import Counter
from contextlib import suppress
from unittest.mock import patch

import zcluster
from tests.unit.groups import memory
from zcluster.apps.consuming import MemberLoop
from zcluster.apps.parts import declaration_of
from zcluster.streams.groups import balance, member, partition

WATCHDOG_S = 30
KEYS = "abcde"


class Mishap(Exception):
    pass


class Model:
    """What the manual promises: each batch begins at its partition's first uncommitted record."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.options = {
            "partitions": rng.randint(1, 3),
            "batch_size": rng.choice((1, 2, 5, 256)),
            "linger": rng.choice((0, 0.001, 0.01)),
        }
        self.store = memory.Store()
        self.store.page_records = rng.choice((1, 4, 5, 6, 1_000))
        self.client = memory.Client(self.store)
        self.client.aio = memory.AsyncClient(self.store)
        self.waiting: list[list[int]] = [[] for _ in range(self.options["partitions"])]
        self.suspects: set[int] = set()
        self.billed: Counter[int] = Counter()
        self.has_named_records = False
        self.appends_left = 4
        self.append()

    def append(self) -> None:
        self.appends_left -= 1
        keys = self.rng.choices(KEYS, k=self.rng.choice((1, 4, 5, 6, 13)))
        offsets = self.client.stream("orders").append_all([(key, b"") for key in keys])
        for key, offset in zip(keys, offsets, strict=True):
            self.waiting[zlib.crc32(key.encode()) % len(self.waiting)].append(offset)

    @property
    def is_done(self) -> bool:
        while self.appends_left and (not any(self.waiting) or self.rng.random() < 0.2):
            self.append()
        return not any(self.waiting)

    def plan(self, batch, *, is_deployed: bool) -> tuple[list[tuple[str, int]], str]:
        """Check a batch, and choose its calls and its end. Each call is a kind and an index in the batch."""
        offsets = [record.offset for record in batch[:]]
        assert offsets == self.waiting[batch.partition][: len(offsets)]
        assert len(offsets) <= self.options["batch_size"]
        assert (batch.attempt > 1) == (offsets[0] in self.suspects)
        batch[:].clear()
        rng = self.rng
        indexes = sorted(rng.sample(range(len(batch)), rng.randint(0, min(3, len(batch)))))
        calls = [(rng.choice(("commit", "transaction", "commit twice")), index) for index in indexes]
        end = rng.choice(("return", "return", "commit", "transaction", "raise"))
        count = 0
        for kind, index in calls:
            if kind == "transaction":
                self.billed.update(offsets[count : index + 1])
            count = index + 1
        if count == len(offsets) and end == "transaction":
            end = "commit"
        if end == "transaction":
            self.billed.update(offsets[count:])
        self.has_named_records |= bool(calls)
        if end in ("commit", "transaction") or (end == "return" and is_deployed and not self.has_named_records):
            count = len(offsets)
        if end == "raise" or not (count or is_deployed):
            self.suspects.update(offsets[count:])
        del self.waiting[batch.partition][:count]
        return calls, end

    def check_end(self) -> None:
        stored = self.client.kv.list("billed/")
        assert {int(key.removeprefix("billed/")): int(value) for key, value in stored.items()} == self.billed
        assert self.client.stream("orders").group("billing").lag() == 0


def bill(step, records) -> None:
    for record in records:
        step.increment(f"billed/{record.offset}")


def handle(batch, calls, end) -> None:
    count = 0
    for kind, index in calls:
        if kind == "transaction":
            with batch.transaction(through=batch[index]) as step:
                bill(step, batch[count : index + 1])
        else:
            batch.commit(through=batch[index])
        if kind == "commit twice":
            batch.commit(through=batch[0])
        count = index + 1
    if end == "commit":
        batch.commit()
    elif end == "transaction":
        with batch.transaction() as step:
            bill(step, batch[count:])
    elif end == "raise":
        raise Mishap


async def handle_async(batch, calls, end) -> None:
    count = 0
    for kind, index in calls:
        if kind == "transaction":
            async with batch.transaction(through=batch[index]) as step:
                bill(step, batch[count : index + 1])
        else:
            await batch.commit(through=batch[index])
        if kind == "commit twice":
            await batch.commit(through=batch[0])
        count = index + 1
    if end == "commit":
        await batch.commit()
    elif end == "transaction":
        async with batch.transaction() as step:
            bill(step, batch[count:])
    elif end == "raise":
        raise Mishap


def run_blocking(model: Model) -> None:
    """One member at a time. The program sometimes closes and drops it."""
    group = None
    while not model.is_done:
        group = group or model.client.stream("orders").group("billing", **model.options)
        batch = group.next(WATCHDOG_S)
        calls, end = model.plan(batch, is_deployed=False)
        if end == "raise":
            with suppress(Mishap), group:
                handle(batch, calls, end)
            group = None
        else:
            handle(batch, calls, end)
        if end in ("commit", "transaction") and model.rng.random() < 0.1:
            group.close()
            group = batch = None
            gc.collect(0)
    if group is not None:
        group.close()


async def run_tasks(model: Model) -> None:
    """Two tasks share the client, and poll."""

    async def consume() -> None:
        while not model.is_done:
            with suppress(Mishap):
                async with model.client.aio.stream("orders").group("billing", **model.options) as group:
                    while not model.is_done:
                        with suppress(zcluster.Timeout):
                            batch = await group.next(0.02)
                            await handle_async(batch, *model.plan(batch, is_deployed=False))

    async with asyncio.timeout(WATCHDOG_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(consume())
        tasks.create_task(consume())


def run_deployed(model: Model, *, is_async: bool) -> None:
    findings = []

    def plan(batch):
        try:
            return model.plan(batch, is_deployed=True)
        except AssertionError as error:
            findings.append(error)
            raise

    def consume(batch) -> None:
        handle(batch, *plan(batch))

    async def consume_async(batch) -> None:
        await handle_async(batch, *plan(batch))

    def on_note(note) -> None:
        if note.event == "idle" or (note.event == "failed" and note.text != "Mishap"):
            findings.append(AssertionError(note))
        if note.event == "warnings" and note.text:
            findings.append(AssertionError(note))
        if note.event != "leaving" and (findings or (note.event in ("committed", "failed") and model.is_done)):
            loop.leave()

    function = zcluster.consumer("orders", group="billing", **model.options)(consume_async if is_async else consume)
    loop = MemberLoop(model.client, declaration_of(function), function, on_note, "a deploy")
    loop.run()
    if findings:
        raise findings[0]


def check_committing(seed: int) -> None:
    """Run the consumer of a seed, and raise AssertionError at the first broken promise."""
    model = Model(seed)
    with (
        patch.multiple(member, REFRESH_S=0.002, POLL_S=0),
        patch.object(partition, "BACKOFF_S", 0),
        patch.object(balance, "GRACE_S", 0.01),
        patch("zcluster.apps.consuming.IDLE_S", WATCHDOG_S),
    ):
        if seed % 4 == 0:
            run_blocking(model)
        elif seed % 4 == 1:
            asyncio.run(run_tasks(model))
        else:
            run_deployed(model, is_async=seed % 4 == 3)
    model.check_end()
