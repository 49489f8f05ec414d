"""The load loops count operations and measure latency from the right moment. A fake client answers immediately."""

from __future__ import annotations

import asyncio
import itertools
import time
from concurrent.futures import Future

import pytest

from tests.unit.bench.fakes import SHORT, FakeClient
from zcluster.bench import loops, workload
from zcluster.bench.loops import Load, Progress, Result, drive
from zcluster.bench.workload import KvWork, run_kv, run_tasks
from zcluster.errors import InvalidInput, Unknown


async def with_a_stall(load: Load, seconds: float, request: int = 1) -> Result:
    """Run the load on a client that stalls for `seconds` at the request with this number."""
    kv = FakeClient().aio.kv
    kv.hang_on = request
    task = asyncio.create_task(drive("kv", load, lambda: kv.put("k", b"v"), {}))
    while len(kv.puts) < request:
        if task.done():  # on a busy machine a short run can end before that request
            await task
            return await with_a_stall(load, seconds, request)
        await asyncio.sleep(0)
    asyncio.get_running_loop().call_later(seconds, kv.release.set)
    return await task


def test_closed_loop_counts_window_only() -> None:
    client = FakeClient()
    result = run_kv(client, SHORT, KvWork(value_size=100, key_space=50))
    kv = client.aio.kv
    assert kv.outstanding_max == 4
    assert result.mode == "closed"
    assert result.kind == "kv"
    assert 0 < result.operations < len(kv.puts)
    assert result.operations == result.latency.count
    assert result.errors == 0
    assert result.seconds >= SHORT.duration_s
    assert result.service is None
    assert 0 < result.latency.p50 <= result.latency.p99 <= result.latency.max
    assert {len(value) for _, value in kv.puts} == {100}
    assert not kv.gets
    assert not client.closed


def test_unanswered_request_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(task: object) -> None:
        await asyncio.Event().wait()

    client = FakeClient()
    for module in (loops, workload):
        monkeypatch.setattr(module, "ANSWER_S", 0.01)
    monkeypatch.setattr(client.aio, "submit", never)
    result = run_tasks(client, SHORT)
    assert (result.operations, result.errors_by_type) == (0, {"Timeout": 4})
    monkeypatch.setattr(client, "submit", lambda task: Future())
    result = run_tasks(client, Load(callers=1, duration_s=0.05, warmup_s=0))
    assert (result.operations, set(result.errors_by_type)) == (0, {"TimeoutError"})


def test_failed_requests_are_counted_by_type() -> None:
    client = FakeClient()
    client.aio.kv.fail_every = 3
    result = run_kv(client, SHORT)
    assert result.errors > 0
    assert result.errors_by_type == {"Unknown": result.errors}
    assert result.operations > 0


def test_unexpected_error_ends_the_run() -> None:
    async def broken() -> None:
        raise ZeroDivisionError

    async def run() -> None:
        await drive("kv", SHORT, broken, {})

    with pytest.raises(ZeroDivisionError):
        asyncio.run(run())


def test_last_request_is_measured() -> None:
    async def run() -> float:
        result = await with_a_stall(Load(callers=1, duration_s=0.02, warmup_s=0), 0.06)
        assert result.operations >= 1
        return result.latency.max

    assert asyncio.run(run()) >= 50_000


def test_open_loop_latency_from_intended_time() -> None:
    async def run() -> None:
        result = await with_a_stall(Load(callers=1, rate=1000, duration_s=0.06, warmup_s=0), 0.05)
        assert result.service is not None
        # One stall of 50 ms in a run of 60 ms: most requests were meant to be sent during it and waited for it,
        # whether or not there was time left to send them.
        assert result.latency.count == 60
        assert result.latency.p50 >= 15_000
        assert result.latency.max >= 45_000

    asyncio.run(run())


def test_open_loop_sends_at_the_rate() -> None:
    client = FakeClient()
    result = run_kv(client, Load(callers=8, rate=500, duration_s=0.2, warmup_s=0.02))
    assert result.mode == "open"
    assert result.operations + result.unsent == 100
    assert result.operations > 0
    assert len(client.aio.kv.puts) + result.unsent == 110


def test_unsent_requests_count_with_their_wait() -> None:
    async def run() -> None:
        result = await with_a_stall(Load(callers=1, rate=1000, duration_s=0.05, warmup_s=0), 0.08)
        assert (result.operations, result.unsent) == (1, 49)
        assert result.latency.count == 50
        assert 20_000 < result.latency.p50 < 30_000
        assert result.throughput_per_s < 20

    asyncio.run(run())


def test_gaps_are_reported() -> None:
    async def run() -> None:
        before = time.perf_counter_ns()
        result = await with_a_stall(Load(callers=2, duration_s=0.02, warmup_s=0, gap_ms=20), 0.06, request=3)
        begin, end = max(result.gaps, key=lambda gap: gap[1] - gap[0])
        assert before < begin < end < time.perf_counter_ns()
        assert end - begin >= 50_000_000

    asyncio.run(run())


def test_unfinished_gap_is_reported() -> None:
    async def failing() -> None:
        raise Unknown("planted")

    async def run() -> None:
        load = Load(callers=1, duration_s=0.03, warmup_s=0, gap_ms=20)
        result = await drive("kv", load, failing, {})
        assert (result.operations, len(result.gaps)) == (0, 1)

    asyncio.run(run())


def test_progress_is_reported_while_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.loops._PROGRESS_NS", 20_000_000)
    monkeypatch.setattr("zcluster.bench.loops._TICK_S", 0.005)
    seen: list[Progress] = []
    result = run_kv(FakeClient(), Load(callers=2, duration_s=1.0, warmup_s=0), on_progress=seen.append)
    assert len(seen) >= 2
    assert [each.elapsed_s for each in seen] == sorted(each.elapsed_s for each in seen)
    assert 0 < seen[0].operations <= result.operations
    assert all(each.throughput_per_s > 0 and each.p50_us <= each.p99_us <= each.max_us for each in seen)


def test_generator_cpu_of_window(monkeypatch: pytest.MonkeyPatch) -> None:
    readings = itertools.chain([100.0, 103.0], itertools.repeat(103.5))  # made, warm-up over, end
    monkeypatch.setattr(time, "process_time", lambda: next(readings))
    result = run_kv(FakeClient(), SHORT)
    assert result.generator_cpu == pytest.approx(0.5 / result.seconds)


@pytest.mark.parametrize(
    "load",
    [Load(callers=0), Load(rate=0), Load(rate=-1.0), Load(duration_s=0), Load(warmup_s=-1), Load(callers=10**9)],
)
def test_impossible_loads_are_refused(load: Load) -> None:
    with pytest.raises(InvalidInput):
        run_kv(FakeClient(), load)
