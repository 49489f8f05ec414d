"""Seeded bulk consumers with `retry="split"`, judged by a model that predicts each batch and each effect.

Some records always raise or kill their member. Any batch may meet a passing error, an outage or a kill, also just after
its commit. A kill cuts the member off from the store and ends its lease, and a new member takes over.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import zcluster
from tests.unit.groups import memory
from zcluster.apps.consuming import MemberLoop
from zcluster.apps.parts import declaration_of
from zcluster.streams.groups import balance, blame, member, partition

WATCHDOG_S = 30
FATES = {"commit": 20, "raise": 3, "kill": 2, "outage": 2, "commit and kill": 2}


class Mishap(Exception):
    pass


@dataclass
class Piece:
    """Records that must come as one batch, and the attempts that they have used."""

    offsets: list[int]
    attempts: int = 0


class Model:
    """What the manual promises for one partition whose records are all there. The last record is good."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.options = {"batch_size": rng.choice((2, 7, 16, 256)), "attempts": rng.randint(1, 4)}
        self.options |= {"retry": "split", "dead_letters": "dead"}
        self.store = memory.Store()
        self.observer = memory.Client(self.store)
        self.waiting = list(range(rng.choice((5, 16, 45))))
        self.observer.stream("orders").append_all([b"%d" % offset for offset in self.waiting])
        self.bad = {offset: rng.choice(("raise", "kill")) for offset in self.waiting[:-1] if rng.random() < 0.06}
        self.last = self.waiting[-1]
        self.pieces: list[Piece] = []
        self.billed: list[int] = []
        self.dead: list[int] = []
        self.is_killed = False
        self.findings: list[str] = []

    @property
    def is_over(self) -> bool:
        return bool(self.is_killed or self.findings or not (self.pieces or self.waiting))

    def new_client(self):
        """Return the client of a new process. Those before it must no longer be in use."""

        def apply_unless_killed(apply, operation):
            if self.is_killed:
                raise zcluster.Closed("killed")
            return apply(operation)

        for lease in list(self.store.leases):
            self.store.end(lease)
        self.is_killed = False
        client = memory.Client(self.store)
        client.aio = memory.AsyncClient(self.store)
        for backend in (client.kv.backend, client.aio.kv.backend):
            backend._apply = partial(apply_unless_killed, backend._apply)
        return client

    def _next_piece(self) -> Piece:
        if self.pieces:
            return self.pieces.pop(0)
        offsets = self.waiting[: self.options["batch_size"]]
        del self.waiting[: len(offsets)]
        return Piece(offsets)

    def plan(self, batch) -> str:
        """Check a batch, choose its fate, and note what must follow."""
        piece = self._next_piece()
        seen = [record.offset for record in batch._records], batch.attempt  # no read of the function
        if seen != (piece.offsets, piece.attempts + 1):
            self.findings.append(f"expected {piece}, but got {seen} with {self.options}")
        fate = self.rng.choices(list(FATES), FATES.values())[0]
        if piece.offsets == [self.last]:  # so that the run ends with a batch
            fate = "commit"
        fate = next((self.bad[offset] for offset in piece.offsets if offset in self.bad), fate)
        if fate.startswith("commit"):
            self.billed += piece.offsets
            if fate == "commit and kill" and not self.pieces and self.waiting:  # the group cannot tell when it died
                self._fail(self._next_piece(), is_known=False)
        elif fate == "outage":
            self.pieces.insert(0, piece)
        else:
            self._fail(piece, is_known=fate == "raise" or piece.attempts > 0)
        return fate

    def _fail(self, piece: Piece, *, is_known: bool) -> None:
        """`is_known` is false if the store does not show that the piece was handed out."""
        offsets = piece.offsets
        if len(offsets) > 1:
            self.pieces[:0] = [Piece(offsets[: len(offsets) // 2], 1), Piece(offsets[len(offsets) // 2 :], 1)]
        elif is_known and piece.attempts + 1 >= self.options["attempts"]:
            self.dead += offsets
        else:
            self.pieces.insert(0, Piece(offsets, piece.attempts + 1))

    def bill(self, step, batch, fate: str) -> None:
        for record in batch:
            step.increment(f"billed/{record.offset}")
        self.is_killed = fate == "kill"
        if fate == "outage":
            raise zcluster.NoQuorum
        if not fate.startswith("commit"):
            raise Mishap

    def handle(self, batch) -> None:
        fate = self.plan(batch)
        with batch.transaction() as step:
            self.bill(step, batch, fate)
        self.is_killed = fate == "commit and kill"

    async def handle_async(self, batch) -> None:
        fate = self.plan(batch)
        async with batch.transaction() as step:
            self.bill(step, batch, fate)
        self.is_killed = fate == "commit and kill"

    def check_end(self) -> None:
        assert not self.findings, self.findings[0]
        self.is_killed = False
        assert self.observer.kv.list("billed/") == {f"billed/{offset}": b"1" for offset in self.billed}
        assert [int(record.value) for record in self.observer.stream("dead").read()] == self.dead
        assert set(self.bad) <= set(self.dead)
        assert self.observer.stream("orders").group("billing").lag() == 0


def run_blocking(model: Model, client) -> None:
    """An exception ends the group's block, so the next batch has a new member."""
    with suppress(Mishap, zcluster.NoQuorum), client.stream("orders").group("billing", **model.options) as group:
        while not model.is_over:
            model.handle(group.next(WATCHDOG_S))


async def run_task(model: Model, client) -> None:
    async with client.aio.stream("orders").group("billing", **model.options) as group:
        while not model.is_over:
            with suppress(Mishap, zcluster.NoQuorum):
                await model.handle_async(await group.next(WATCHDOG_S))


def run_deployed(model: Model, client, *, is_async: bool) -> None:
    def consume(batch) -> None:
        model.handle(batch)

    async def consume_async(batch) -> None:
        await model.handle_async(batch)

    def on_note(note) -> None:
        if note.event == "idle":
            model.findings.append("no batch came")
        if note.event in ("committed", "failed", "idle") and model.is_over:
            loop.leave()

    function = zcluster.consumer("orders", group="billing", **model.options)(consume_async if is_async else consume)
    loop = MemberLoop(client, declaration_of(function), function, on_note, "a deploy")
    loop.run()


def check_splitting(seed: int) -> None:
    """Run the consumer of a seed, and raise AssertionError if it breaks a promise."""
    model = Model(seed)
    with (
        patch.multiple(member, REFRESH_S=0.002, POLL_S=0),
        patch.object(partition, "BACKOFF_S", 0),
        patch.object(balance, "GRACE_S", 0.01),
        patch("zcluster.apps.consuming.IDLE_S", WATCHDOG_S),
    ):
        while not model.findings and (model.pieces or model.waiting):
            client = model.new_client()
            with patch.object(blame, "_HOSTS", {}), suppress(zcluster.Closed):
                if seed % 4 == 0:
                    run_blocking(model, client)
                elif seed % 4 == 1:
                    asyncio.run(run_task(model, client))
                else:
                    run_deployed(model, client, is_async=seed % 4 == 3)
    model.check_end()
