"""The gateway's budget of memory, with senders and readers that are coroutines."""

from __future__ import annotations

import asyncio
import json
import random
import tracemalloc

import msgspec
import pytest

pytest.importorskip("starlette")

from zcluster.gateway import memory as limits
from zcluster.gateway.memory import Holding, Memory
from zcluster.gateway.problems import Problem
from zcluster.gateway.values import decoded_bytes

MIB = 1 << 20
BUDGET = 32 * MIB
BODY = 4 * MIB


def run(scenario):
    """Run a scenario with an empty budget, and check that it leaves that empty."""

    async def main():
        memory = Memory(lambda: BUDGET)
        async with asyncio.timeout(60):
            await scenario(memory)
        assert (memory.held.total, memory.promised.total, memory.queued.total, memory.transfers) == (0, 0, 0, {})

    asyncio.run(main())


async def occupy(memory, count, token="web"):
    """Return holdings of the largest size, which do not wait for their callers."""
    holdings = [Holding(memory, token) for _ in range(count)]
    for holding in holdings:
        await holding.grow(BODY)
    return holdings


def release(holdings):
    for holding in holdings:
        holding.hold(0)


async def stall(holding):
    with pytest.raises(TimeoutError):
        await holding.transfer(asyncio.Event().wait())


@pytest.mark.parametrize("seed", range(5))
def test_half_arrived_bodies_all_finish_within_the_budget(seed):
    chance = random.Random(seed)

    async def request(memory):
        holding = Holding(memory, chance.choice("abc"))
        size = chance.randrange(MIB, BODY)
        for arrived in range(0, size, 200_000):
            await holding.grow(arrived, size)
            assert memory.held.total <= 3 * BUDGET
            await asyncio.sleep(0)
        await holding.grow(chance.choice([size, 3 * size]))  # it is decoded
        await asyncio.sleep(0)
        holding.hold(0)

    run(lambda memory: asyncio.gather(*(request(memory) for _ in range(150))))


def test_only_arrived_bytes_count():
    async def scenario(memory):
        slow = [Holding(memory, "web") for _ in range(100)]
        assert all(holding.try_grow(100_000, BODY) for holding in slow)
        assert (memory.held.total, memory.promised.total) == (10_000_000, 0)
        release(slow)

    run(scenario)


def test_a_full_share_stops_neither_small_requests_nor_other_tokens(monkeypatch):
    monkeypatch.setattr(limits, "ROOM_S", 0)

    async def scenario(memory):
        busy = await occupy(memory, 8)
        with pytest.raises(Problem) as refusal:
            await occupy(memory, 1)
        assert (refusal.value.body.status, refusal.value.body.outcome) == (429, "not_applied")
        assert Holding(memory, "web").try_grow(limits.SMALL_BYTES)
        release(busy + await occupy(memory, 2, "other"))

    run(scenario)


def test_a_request_larger_than_the_budget_gets_its_turn():
    async def scenario(memory):
        first, second = Holding(memory, "web"), Holding(memory, "web")
        await first.grow(3 * BUDGET)
        waiting = asyncio.create_task(second.grow(3 * BUDGET))
        await asyncio.sleep(0)
        assert memory.held.total == 3 * BUDGET
        first.hold(0)
        await waiting
        second.hold(0)

    run(scenario)


def test_a_full_queue_refuses_its_last_and_a_smaller_request_overtakes(monkeypatch):
    monkeypatch.setattr(limits, "OVERTAKING_S", 3600)

    async def scenario(memory):
        busy = await occupy(memory, 8)
        holdings = [Holding(memory, "web") for _ in range(3)]
        first, last, small = (
            asyncio.create_task(holding.grow(size, uncounted_bytes=12 * MIB))
            for holding, size in zip(holdings, [BODY, BODY, MIB], strict=True)
        )
        with pytest.raises(Problem):
            await last
        busy.pop().hold(0)
        await small
        first.cancel()
        await asyncio.wait([first])
        assert holdings[0].size_bytes == 0
        release(busy + holdings)

    run(scenario)


def test_slow_callers_yield_only_as_much_as_waiting_requests_need(monkeypatch):
    monkeypatch.setattr(limits, "SLOW_S", 0)

    async def scenario(memory):
        slow = await occupy(memory, 8) + await occupy(memory, 1, "modest")
        transfers = [asyncio.create_task(stall(holding)) for holding in slow]
        await asyncio.sleep(2 * limits.CHECK_S)
        assert not any(holding.is_evicted for holding in slow)
        release(await occupy(memory, 1))
        assert (slow[-1].is_evicted, 0 < sum(holding.is_evicted for holding in slow) < 8) == (False, True)
        for transfer in transfers:
            transfer.cancel()
        await asyncio.wait(transfers)
        release(slow)

    run(scenario)


def test_unread_answers_beyond_the_budget_are_cut():
    async def scenario(memory):
        answers = [Holding(memory, "web") for _ in range(10)]
        for holding in answers:
            holding.is_sending = True
            holding.hold(BODY)
        transfers = [asyncio.create_task(stall(holding)) for holding in answers]
        while memory.held.total > BUDGET:
            await asyncio.wait([task for task in transfers if not task.done()], return_when="FIRST_COMPLETED")
        assert memory.held.total == BUDGET
        for transfer in transfers:
            transfer.cancel()
        await asyncio.wait(transfers)
        release(answers)

    run(scenario)


@pytest.mark.parametrize("item", [[], [[1]], {}, {"a": {"b": 1}}, 0.5, 1000, "ab", "x" * 99 + "😀"])
def test_the_estimate_covers_decoded_json(item):
    text = json.dumps([item] * 5_000, separators=(",", ":")).encode()
    tracemalloc.start()
    try:
        msgspec.json.decode(text)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes <= decoded_bytes(text)
