"""Run a handler in the real loop of a deployed member, on a store in memory.

A death cuts the member off from the store and the log, and ends its lease. A new member then takes over. An operator
resumes each partition that stops, after undoing or completing the writes of the records that it names.
"""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

import zcluster
from tests.generated.consumers.handlers import ASYNC_FORMS, AsyncHandler, BlockingHandler, Busy, Call, Fault, Shape
from tests.unit.groups import memory
from zcluster.apps import consuming
from zcluster.apps.parts import declaration_of
from zcluster.base import wire
from zcluster.jobs.workflow import event_loop
from zcluster.streams.groups import blame, member, partition

REQUESTS_MAX = 2_000
"""A run that has not ended after this many requests to the store never will."""


@dataclass
class Stop:
    """A stopped partition: the records that it names and its later ones, and the group's lag and bills at that time."""

    named: list[int]
    later: list[int]
    lag: int
    billed: list[int]


@dataclass
class History:
    """What a user could see of a run. `warnings` is the text for `status`, as a restarted member reports it."""

    calls: list[Call] = field(default_factory=list)
    billed: list[int] = field(default_factory=list)
    dead_letters: list[int] = field(default_factory=list)
    stops: list[Stop] = field(default_factory=list)
    lag: int = 0
    warnings: str = ""


class Run:
    def __init__(self, shape: Shape, fault: Fault) -> None:
        self.shape = shape
        self.fault = fault
        self.history = History()
        self.store = memory.Store()
        self.observer = memory.Client(self.store)
        self.group = self.observer.stream("orders").group("billing")
        self.is_dead = False
        self.loses_answer = False
        self.is_idle = False
        self.requests = self.busy_calls = 0

    def billed(self) -> list[int]:
        return [int(self.observer.kv.get(f"billed/{offset}") or 0) for offset in range(self.shape.records)]

    def resume_stopped(self) -> None:
        for blocked in self.group.info().blocked:
            found = re.match(r"offsets (\d+) to (\d+)", blocked.error)
            if found is None:
                continue
            own = range(int(found[1]), self.shape.records, self.shape.partitions)
            named = [offset for offset in own if offset <= int(found[2])]
            self.history.stops.append(Stop(named, list(own[len(named) :]), self.group.lag(), self.billed()))
            repeat = bool(sum(self.shape.pauses.values()) % 2)
            for offset in named:
                self.observer.kv.put(f"billed/{offset}", b"0" if repeat else b"1")
            assert self.group.resume(blocked.partition, repeat=repeat) == len(named)

    def be_busy(self) -> None:
        self.busy_calls += 1
        if self.busy_calls == 2 and self.fault.point == "after":
            self.is_dead = True
            self.loop.leave()
        if self.busy_calls <= 3:
            raise Busy

    def reach(self, offset: int, point: str) -> None:
        if self.is_dead:
            raise zcluster.Closed("dead")
        fault = self.fault
        if (fault.kind, fault.offset, point) == ("busy", offset, "before"):
            self.be_busy()
        if fault.kind == "busy" or (offset, point) != (fault.offset, fault.point):
            return
        if fault.kind != "bad record":
            self.fault = Fault("none")
        if fault.kind == "lost answer":
            self.loses_answer = True
            return
        if fault.kind == "death":
            self.is_dead = True
            self.loop.leave()
        raise ConnectionError(fault.kind)

    def apply(self, apply, operation):
        if self.is_dead:
            raise zcluster.Closed("dead")
        self.requests += 1
        if self.is_idle:
            self.resume_stopped()
        if self.requests > REQUESTS_MAX or (self.is_idle and not self.group.lag()):
            self.loop.leave()  # no note follows a dead letter
        answer = apply(operation)
        if self.loses_answer and operation[0] == wire.OP_TRANSACT:
            self.loses_answer = False
            raise zcluster.Unknown("the answer was lost")
        return answer

    def on_note(self, note: consuming.Note) -> None:
        if note.event != "warnings":
            self.is_idle = note.event == "idle"
        else:
            self.history.warnings = note.text
        is_between_batches = note.event in ("idle", "committed", "failed", "problem")
        if is_between_batches and not self.group.lag():
            self.loop.leave()

    def make_function(self):
        def begin(batch) -> Call:
            """Note the call, without a read that would count as the function's."""
            self.history.calls.append(Call([record.offset for record in batch._records]))
            return self.history.calls[-1]

        def consume(batch):
            with suppress(Busy):
                BlockingHandler(self.shape, batch, begin(batch), self.reach).run()

        async def consume_async(batch):
            with suppress(Busy):
                await AsyncHandler(self.shape, batch, begin(batch), self.reach).run()

        return consume_async if self.shape.form in ASYNC_FORMS else consume

    def run_member(self) -> None:
        """Run one member until it dies or the group has no lag."""
        client = memory.Client(self.store)
        client.aio = memory.AsyncClient(self.store)
        for backend in (client.kv.backend, client.aio.kv.backend):
            backend._apply = partial(self.apply, backend._apply)
        options = {"partitions": self.shape.partitions, "batch_size": self.shape.batch_size, "dead_letters": "dead"}
        function = zcluster.consumer("orders", group="billing", **options)(self.make_function())
        self.is_dead = self.is_idle = False
        self.history.warnings = ""
        self.loop = consuming.MemberLoop(client, declaration_of(function), function, self.on_note, "a deploy")
        with patch.object(blame, "_HOSTS", {}), suppress(zcluster.Closed):
            self.loop.run()
        event_loop.run(_wait_for_other_tasks())
        for lease in list(self.store.leases):
            self.store.end(lease)


async def _wait_for_other_tasks() -> None:
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)


def run_handler(shape: Shape, fault: Fault) -> History:
    run = Run(shape, fault)
    client = run.observer
    client.stream("orders").append_all([b"%d" % offset for offset in range(shape.records)])
    with (
        patch.multiple(logging.getLogger("zcluster"), handlers=[logging.NullHandler()], propagate=False),
        patch.multiple(member, REFRESH_S=0.001, POLL_S=0),
        patch.object(partition, "BACKOFF_S", 0),
        patch.object(consuming, "IDLE_S", 0),
        patch.object(memory.SeparateStreams, "notify_of_record", lambda *arguments: False),  # an idle member polls
    ):
        run.run_member()
        run.run_member()
    history = run.history
    history.billed = run.billed()
    history.dead_letters = [int(record.value) for record in client.stream("dead").read()]
    history.lag = run.group.lag()
    return history
