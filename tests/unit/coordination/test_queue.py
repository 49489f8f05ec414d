"""The queues under random interleavings: every request is a step, clocks disagree, and callers die at any point."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest

from tests.depth import deep
from tests.unit.coordination.memory import KV, Store
from zcluster.client.steps import Change, Sleep, Steps
from zcluster.coordination.queue import Queue, ReadWriteQueue, SemaphoreQueue

CALLERS = 14


class Caller:
    """Takes one turn, one step at a time."""

    def __init__(self, store: Store, queue: Queue, clock_ns: int) -> None:
        self.kv, self.queue, self.holds = KV(store), queue, False
        self._steps = self._turn(clock_ns)
        self.step = next(self._steps)

    def _turn(self, clock_ns: int) -> Steps[None]:
        pipeline = self.kv.pipeline()
        ticket = yield from self.queue.join(pipeline, pipeline.lease(10), "", clock_ns)
        if not ticket.admitted:
            yield from self.queue.wait(ticket)
        yield from self.queue.take(ticket)
        self.holds = True
        while True:
            yield Sleep(0)

    def can_advance(self) -> bool:
        step = self.step
        if not isinstance(step, Change):
            return True
        changes = [one for one in self.kv.store.history[step.since :] if one.key.startswith(step.prefix)]
        return step.seconds < float("inf") or any(one.value is None or not step.removal for one in changes)

    def advance(self) -> None:
        self.step = self._steps.send(self.step(self.kv, 10) if callable(self.step) else None)


def holders_over_time(seed: int, make_queue: Callable[[random.Random], Queue]) -> Iterator[list[Queue]]:
    draw, store = random.Random(seed), Store()
    callers = [Caller(store, make_queue(draw), draw.randrange(1, 100)) for _ in range(CALLERS)]
    while callers:
        ready = [caller for caller in callers if caller.can_advance()]
        assert ready, f"seed {seed}: all wait, and none holds"
        caller = draw.choice(callers if (dies := draw.random() < 0.01) else ready)
        if dies or (caller.holds and draw.random() < 0.2):
            caller.kv.backend.held[0].revoke()
            callers.remove(caller)
        else:
            caller.advance()
        yield [caller.queue for caller in callers if caller.holds]
    assert store.data == {}


@pytest.mark.medium
@pytest.mark.parametrize("limit", [None, 1, 3, 6])
def test_holders_reach_the_limit_and_never_exceed_it(limit: int | None) -> None:
    queue = Queue("lock", "x") if limit is None else SemaphoreQueue("x", limit)
    counts = [len(holders) for seed in range(deep(30)) for holders in holders_over_time(seed, lambda _: queue)]
    assert max(counts) == (limit or 1)


@pytest.mark.medium
def test_a_writer_is_always_alone() -> None:
    reader, writer = ReadWriteQueue("x", writes=False), ReadWriteQueue("x", writes=True)
    states = [
        holders
        for seed in range(deep(30))
        for holders in holders_over_time(seed, lambda draw: draw.choice((reader, reader, writer)))
    ]
    assert {len(holders) for holders in states if writer in holders} == {1}
    assert max(map(len, states)) > 2
