"""The load loops count operations and measure latency from the right moment. The clock is virtual."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import Awaitable
from concurrent.futures import Future

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import SHORT, FakeClient
from zcluster.bench import loops, workload
from zcluster.bench.caveats import limit_of
from zcluster.bench.loops import Interrupted, Load, Progress, Result, drive, run_blocking, run_load
from zcluster.bench.report import table, to_json
from zcluster.bench.workload import KvWork, run_kv, run_tasks
from zcluster.cli.shared.signals import on_termination
from zcluster.errors import InvalidInput

pytestmark = pytest.mark.medium


async def with_a_stall(load: Load, seconds: float, request: int = 1) -> Result:
    """Run the load on a client that stalls for `seconds` at the request with this number."""
    numbers = itertools.count(1)

    def operation() -> Awaitable[None]:
        return asyncio.sleep(seconds if request <= next(numbers) < request + load.callers else 0.0001)

    return await drive("kv", load, operation, {})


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
    monkeypatch.setattr(workload, "FIRST_ANSWER_S", 0)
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
    assert (result.operations, result.unsent) == (100, 0)
    assert len(client.aio.kv.puts) + result.unsent == 110


def test_unsent_requests_count_with_their_wait() -> None:
    async def run() -> None:
        result = await with_a_stall(Load(callers=1, rate=1000, duration_s=0.05, warmup_s=0), 0.08)
        assert (result.operations, result.unsent) == (1, 49)
        assert result.latency.count == 50
        assert result.latency.p50 == 55_000, "due after 25 ms, and still unsent after 80"
        assert result.throughput_per_s < 20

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


def test_generator_cpu_of_window(clock: Clock) -> None:
    async def operation() -> None:
        clock.compute(0.03 if clock.seconds < 0.9 else 0.005)
        await asyncio.sleep(0.015)

    assert run_load("kv", Load(callers=1, duration_s=2), operation, {}).generator_cpu == pytest.approx(0.25, abs=0.01)


@pytest.mark.parametrize(
    "load",
    [Load(callers=0), Load(rate=0), Load(rate=-1.0), Load(duration_s=0), Load(warmup_s=-1), Load(callers=10**9)],
)
def test_impossible_loads_are_refused(load: Load) -> None:
    with pytest.raises(InvalidInput):
        run_kv(FakeClient(), load)


def test_backlog_of_the_warm_up_is_dropped() -> None:
    result = asyncio.run(with_a_stall(Load(callers=1, rate=100, duration_s=1, warmup_s=1), 1.001))
    assert (result.operations, result.unsent) == (100, 0)
    assert result.throughput_per_s == 100, "never more than was offered"


def test_huge_rate_takes_bounded_work() -> None:
    client = FakeClient()
    client.aio.kv.write_s = 5
    result = run_kv(client, Load(rate=1e7, duration_s=9, warmup_s=0, under_way_max=50))
    assert (client.aio.kv.outstanding_max, result.operations) == (50, 100)
    assert result.operations + result.unsent == result.latency.count == sum(result.histogram.values()) == 90_000_000
    assert (result.latency.p50, result.latency.mean) == pytest.approx((5.5e6, 5.5e6), rel=0.01)
    assert to_json(result)["offered_per_s"] == 1e7
    assert "offered    10,000,000/s · completed 100 of 90,000,000 requests" in table(result)


@pytest.mark.parametrize(
    ("send_s", "serve_s", "under_way_max", "per_s", "said"),
    [
        (0, 0, 4096, 200, "None"),
        (0, 0, 0, 100, "the limit of 4 requests under way"),
        (0, 0.01, 4096, 100, "the cluster completed fewer than the 200"),
        (0, 0.01, 20, 100, "the cluster completed fewer than the 200"),
        (0.01, 0, 4096, 100, "the load generator was the limit"),
    ],
)
def test_limit_of_an_open_loop_is_named(
    clock: Clock, send_s: float, serve_s: float, under_way_max: int, per_s: int, said: str
) -> None:
    server = asyncio.Lock()

    async def request() -> None:
        clock.compute(send_s)
        if serve_s:
            async with server:
                await asyncio.sleep(serve_s)
        await asyncio.sleep(0.04)

    load = Load(callers=4, rate=200, duration_s=2, warmup_s=0.1, under_way_max=under_way_max)
    result = run_load("kv", load, request, workload.run_settings(None, load))
    assert result.throughput_per_s == pytest.approx(per_s, rel=0.1)
    assert said in str(limit_of(result))


@pytest.mark.parametrize("of_sigint", [signal.SIG_IGN, signal.default_int_handler], ids=["background", "foreground"])
@pytest.mark.parametrize("length", [{"duration_s": 600}, {"requests": 12_000}], ids=["duration", "requests"])
def test_sigterm_ends_an_open_loop_as_ctrl_c_does(of_sigint: signal.Handlers, length: dict[str, int]) -> None:
    sent = itertools.count(1)

    async def request() -> None:
        if next(sent) == 40:
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0.12)

    before = signal.signal(signal.SIGINT, of_sigint)
    try:
        with on_termination(loops.interrupt), pytest.raises(Interrupted) as caught:
            run_load("kv", Load(rate=20, warmup_s=0, **length), request, {})
    finally:
        signal.signal(signal.SIGINT, before)
    result = caught.value.result
    assert (result.operations, result.unsent, result.errors) == (40, 0, 0), "those under way are awaited"


@pytest.mark.parametrize(("warmup_s", "raised"), [(0, Interrupted), (5, KeyboardInterrupt)])
def test_interrupt_has_a_result_after_the_warm_up(clock: Clock, warmup_s: int, raised: type[BaseException]) -> None:
    def call() -> None:
        clock.sleep(1)
        if clock.seconds > 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        run_blocking("kv", Load(callers=1, warmup_s=warmup_s), call, {}, None)
    assert caught.type is raised


@pytest.mark.parametrize("wait_s", [0, 0.1])
def test_closed_loop_names_a_generator_without_idle_time(clock: Clock, wait_s: float) -> None:
    async def request() -> None:
        clock.compute(0.001)
        await asyncio.sleep(wait_s)

    assert ("generator was the limit" in str(limit_of(run_load("kv", SHORT, request, {})))) == (wait_s == 0)
