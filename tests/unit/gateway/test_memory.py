"""The gateway's budget of memory, with senders and readers that are coroutines."""

from __future__ import annotations

import asyncio
import json
import random
import tracemalloc
from types import SimpleNamespace

import msgspec
import pytest

pytest.importorskip("starlette")

from starlette.requests import ClientDisconnect

from zcluster.gateway import exchange as exchanges
from zcluster.gateway import memory as limits
from zcluster.gateway import sending, uploads
from zcluster.gateway.memory import Holding, Memory
from zcluster.gateway.problems import Problem
from zcluster.gateway.values import decoded_bytes

pytestmark = pytest.mark.medium

MIB = 1 << 20
BUDGET = 32 * MIB
BODY = 4 * MIB


def run(scenario):
    """Run a scenario with an empty budget, and check that it leaves that empty."""

    async def main():
        memory = Memory(lambda: BUDGET)
        async with asyncio.timeout(60):
            await scenario(memory)
        assert (memory.held.total, memory.promised.total, memory.transfers) == (0, 0, {})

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

    async def send(memory):
        holding = Holding(memory, chance.choice("abc"))
        size = chance.randrange(MIB, BODY)
        for arrived in range(0, size, 200_000):
            await holding.grow(arrived, size)
            assert memory.held.total <= 3 * BUDGET
            await asyncio.sleep(0)
        await holding.grow(chance.choice([size, 3 * size]))  # it is decoded
        await asyncio.sleep(0)
        holding.hold(0)

    run(lambda memory: asyncio.gather(*(send(memory) for _ in range(150))))


def test_only_arrived_bytes_count():
    async def scenario(memory):
        slow = [Holding(memory, "web") for _ in range(100)]
        assert all(holding.try_grow(100_000, BODY) for holding in slow)
        assert (memory.held.total, memory.promised.total) == (10_000_000, 0)
        release(slow)

    run(scenario)


def test_a_full_share_stops_neither_small_requests_nor_other_tokens():
    async def scenario(memory):
        busy = await occupy(memory, 8)
        assert not Holding(memory, "web").try_grow(BODY)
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


def test_a_smaller_request_overtakes(monkeypatch):
    monkeypatch.setattr(limits, "OVERTAKING_S", 3600)

    async def scenario(memory):
        busy = await occupy(memory, 8)
        holdings = [Holding(memory, "web") for _ in range(2)]
        first = asyncio.create_task(holdings[0].grow(BODY))
        small = asyncio.create_task(holdings[1].grow(MIB))
        await asyncio.sleep(0)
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


def test_stalled_readers_are_cut_only_while_a_call_is_held_back(monkeypatch, caplog):
    monkeypatch.setattr(limits, "STALLED_S", 0)

    async def scenario(memory):
        answers = [Holding(memory, "web") for _ in range(12)]
        for holding in answers:
            holding.is_sending = True
            holding.hold(BODY)
        transfers = [asyncio.create_task(stall(holding)) for holding in answers]
        await asyncio.sleep(2 * limits.CHECK_S)
        assert memory.held.total == 12 * BODY
        assert (memory.is_overdrawn("web"), memory.is_overdrawn("other")) == (True, False)
        await request(Memory(lambda: BUDGET), [], answers=memory).wait_for_readers()
        assert memory.held.total == BUDGET + BODY
        for transfer in transfers:
            transfer.cancel()
        await asyncio.wait(transfers)
        release(answers)

    run(scenario)
    assert caplog.text.count("cut off a stalled reader of the token 'web'") == 1


@pytest.mark.parametrize(
    ("is_sending", "step_bytes", "step_s", "is_slow"),
    [(False, 10_000, 0.1, False), (False, 1_000, 1, True), (True, 1_500_000, 15, False), (True, 0, 15, True)],
)
def test_steady_callers_are_not_slow(monkeypatch, is_sending, step_bytes, step_s, is_slow):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(limits, "monotonic", lambda: clock.now)

    async def step(holding):
        clock.now += step_s
        return holding.is_slow()

    async def scenario(memory):
        holding = Holding(memory, "web")
        holding.is_sending = is_sending
        holding.hold(10 * BUDGET)
        verdicts = []
        for _ in range(100):
            verdicts.append(await holding.transfer(step(holding)))
            holding.note_moved(step_bytes)
        assert any(verdicts) == is_slow
        holding.hold(0)

    run(scenario)


def request(bodies, parts, *, answers=None, has_left=False):
    """Return an exchange that takes its body out of the list `parts`."""

    async def receive():
        if parts:
            return {"type": "http.request", "body": parts.pop(0), "more_body": bool(parts)}
        if not has_left:
            await asyncio.Event().wait()
        return {"type": "http.disconnect"}

    terms = SimpleNamespace(upload_bytes_max=BODY)
    budget = SimpleNamespace(bodies=bodies, answers=answers or Memory(lambda: BUDGET), terms=lambda: terms)
    caller = SimpleNamespace(name="web", budget=budget, is_removed=False, waits=set(), calls=set())
    headers = {b"content-length": b"%d" % sum(map(len, parts))}
    exchange = exchanges.Exchange(None, caller, {"method": "POST"}, receive, None, headers)
    exchange.query = SimpleNamespace(file=False)
    return exchange


def test_neither_a_small_body_nor_an_answer_waits_for_running_calls():
    async def scenario(memory):
        busy = await occupy(memory, 8)
        exchange = request(memory, [json.dumps([[]] * 15_000).encode()])
        assert len(await exchange.read_json(list)) == 15_000
        assert exchange.unread.try_grow(BODY)
        release([*busy, exchange.holding])

    run(scenario)


def test_a_burst_waits_unread_and_only_an_upload_is_refused(monkeypatch):
    monkeypatch.setattr(uploads, "ROOM_S", 0)

    async def put(memory, parts):
        exchange = request(memory, parts)
        assert len(await exchange.read_body(BODY)) == 600_000
        exchange.drop_body()

    async def scenario(memory):
        busy = await occupy(memory, 8)
        bodies = [[bytes(300_000)] * 2 for _ in range(300)]
        puts = asyncio.gather(*(put(memory, parts) for parts in bodies))
        with pytest.raises(Problem) as refusal:
            async with uploads.receive(request(memory, [bytes(MIB)])):
                pass
        assert (refusal.value.body.status, refusal.value.body.outcome) == (429, "not_applied")
        await asyncio.sleep(2 * exchanges.LISTEN_AFTER_S)
        assert all(len(parts) == 2 for parts in bodies)
        release(busy)
        await puts

    run(scenario)


def test_a_wait_ends_with_its_caller_and_counts_as_a_wait_of_its_token():
    async def scenario(memory):
        exchange = request(memory, [bytes(MIB)], has_left=True)
        await exchange.read_body(BODY)
        busy = await occupy(memory, 7)
        with pytest.raises(ClientDisconnect):
            await exchange.make_room(BUDGET)
        exchange.caller.waits.update(range(exchanges.WAITS_MAX))
        with pytest.raises(Problem, match="which is the limit"):
            await exchange.make_room(BUDGET)
        release([*busy, exchange.holding])

    run(scenario)


def test_a_byte_order_mark_makes_an_upload_a_file():
    async def scenario(memory):
        async with uploads.receive(request(memory, [b"\xef\xbb\xbf{}"])) as arguments:
            assert arguments.args == [[b"\xef\xbb\xbf{}"]]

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


def test_only_the_method_that_fills_the_budget_is_held_back_and_goes_on_in_steps():
    async def scenario(memory):
        streams = Holding(memory, "web")
        streams.source = "export"
        streams.hold(2 * BUDGET)
        assert (memory.is_overdrawn("web", "export"), memory.is_overdrawn("web", "quote")) == (True, False)
        calls = asyncio.gather(*(memory.hold_back("web", "export") for _ in range(limits.RELEASED_MAX + 1)))
        await asyncio.sleep(0)
        streams.hold(0)
        memory._check()
        assert len(memory._held_back["web", "export"]) == 1
        await calls

    run(scenario)


def test_an_answer_stays_in_memory_without_room_on_disk(monkeypatch, tmp_path):
    assert sending._spool(b"answer", SimpleNamespace(spooled_bytes=1 << 70)) is None
    monkeypatch.setattr(sending, "default_place", lambda: tmp_path / "absent")
    assert sending._spool(b"answer", SimpleNamespace(spooled_bytes=0)) is None
