"""A load with a number of requests sends exactly that many after its warm-up. The requests count themselves."""

from __future__ import annotations

import asyncio
import math
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import FakeClient, as_processes
from zcluster.bench.caveats import caveats_of, has_kept_up
from zcluster.bench.loops import ANSWER_S, Interrupted, Load, Result, run_blocking, run_load
from zcluster.bench.quota import fit_keys
from zcluster.bench.report import stall_warning, table
from zcluster.bench.rounds import median_result
from zcluster.bench.series import SLICES_MAX
from zcluster.bench.workload import KvWork, run_kv, run_settings
from zcluster.errors import InvalidInput, Unknown

LOOPS = {
    "closed": {"callers": 3},
    "blocking": {"callers": 1},
    "processes": {"callers": 3, "in_processes": True},
    "open": {"callers": 3, "rate": 7.3},
    "overloaded": {"callers": 3, "rate": 500},
}


def measure(
    clock: Clock, loop: str, call_s: float, fails_from: float = math.inf, **options: Any
) -> tuple[Result, list[float]]:
    """Return the result, and the time at which each request was sent."""
    load = Load(**LOOPS[loop] | options)
    sent: list[float] = []

    def answer() -> None:
        if len(sent) >= fails_from:
            raise Unknown("planted")

    def call() -> None:
        sent.append(clock.seconds)
        clock.sleep(call_s)
        answer()

    async def request() -> None:
        sent.append(clock.seconds)
        await asyncio.sleep(call_s)
        answer()

    if loop == "processes":
        return as_processes(clock, load, [call] * load.callers), sent
    if loop == "blocking":
        return run_blocking("tasks", load, call, run_settings(None, load), None), sent
    return run_load("tasks", load, request, run_settings(None, load)), sent


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("requests", [3, 4, 100])
@pytest.mark.parametrize("warmup_s", [0, 1])
def test_exactly_that_many_follow_the_warm_up(clock: Clock, loop: str, requests: int, warmup_s: int) -> None:
    result, sent = measure(clock, loop, 0.07, requests=requests, warmup_s=warmup_s)
    assert sum(moment >= warmup_s for moment in sent) == result.operations == result.latency.count == requests
    assert (len(sent) > requests) == bool(warmup_s)


@pytest.mark.parametrize("loop", LOOPS)
def test_failed_requests_count(clock: Clock, loop: str) -> None:
    result, sent = measure(clock, loop, 0.07, fails_from=10, requests=20, warmup_s=0)
    assert len(sent) == result.operations + result.errors == 20 and result.errors


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.medium
def test_run_lasts_as_long_as_it_needs(clock: Clock, loop: str) -> None:
    result, sent = measure(clock, loop, 6, requests=60, warmup_s=0)
    assert len(sent) == result.operations == sum(each.count for each in result.slices) == 60
    assert len(result.slices) <= SLICES_MAX


@pytest.mark.parametrize(
    ("loop", "seconds"),
    [("closed", 0.97), ("blocking", 2.91), ("processes", 0.97), ("open", 0.97 + 2 / 7.3), ("overloaded", 0.974)],
)
def test_throughput_is_the_requests_over_their_time(clock: Clock, loop: str, seconds: float) -> None:
    result, _ = measure(clock, loop, 0.97, requests=3, warmup_s=0.9)
    assert result.throughput_per_s == 3 / result.seconds
    assert result.seconds == pytest.approx(seconds)


@pytest.mark.parametrize(("rate", "requests", "warmup_s"), [(0.5, 2, 1), (1, 1, 0.1)])
def test_low_rate_is_the_throughput(clock: Clock, rate: float, requests: int, warmup_s: float) -> None:
    result, _ = measure(clock, "open", 0.001, rate=rate, requests=requests, warmup_s=warmup_s)
    assert (result.throughput_per_s, result.seconds) == pytest.approx((rate, requests / rate))


@pytest.mark.parametrize("loop", LOOPS)
def test_no_figure_has_a_request_of_the_warm_up(clock: Clock, loop: str) -> None:
    load = Load(**LOOPS[loop] | {"callers": 1}, requests=1, warmup_s=0.1)

    def call_s() -> float:
        return 2 if clock.seconds < 0.1 else 0.01

    if loop == "processes":
        result = as_processes(clock, load, [lambda: clock.sleep(call_s())])
    elif loop == "blocking":
        result = run_blocking("tasks", load, lambda: clock.sleep(call_s()), {}, None)
    else:
        result = run_load("tasks", load, lambda: asyncio.sleep(call_s()), {})
    assert result.latency.max == pytest.approx(10_000)
    assert (sum(each.count for each in result.slices), result.stall_s) == (1, 0)


@pytest.mark.parametrize(("callers", "expected"), [(100, True), (2, False)])
def test_wait_for_the_last_answer_is_no_shortfall(clock: Clock, callers: int, expected: bool) -> None:
    result, _ = measure(clock, "open", 0.1, rate=100, callers=callers, requests=10)
    assert has_kept_up(result) == expected


def test_printed_time_gives_the_printed_throughput(clock: Clock) -> None:
    rounds = [measure(clock, "blocking", call_s, requests=1, warmup_s=0)[0] for call_s in (0.0004, 0.001, 0.1)]
    assert "throughput 2,500/s" in table(rounds[0]) and "1 request in 0.000400 s" in table(rounds[0])
    assert "completed" not in table(median_result(rounds))


@pytest.mark.parametrize("loop", ["closed", "blocking", "processes", "overloaded"])
def test_run_without_successes_gives_up(clock: Clock, loop: str) -> None:
    result, _ = measure(clock, loop, 1, fails_from=5, requests=200, warmup_s=0)
    assert ANSWER_S <= result.seconds < ANSWER_S + 7


def test_requests_that_hang_end_the_run_with_a_warning(clock: Clock, tmp_path: Path) -> None:
    result, _ = measure(clock, "closed", 1000, requests=200, warmup_s=0)
    assert (result.seconds, result.errors_by_type) == (ANSWER_S, {"Timeout": 3})
    assert list(caveats_of(result, tmp_path, [])) == ["the run ended before all 200 requests were sent"]


def test_stall_is_reported_without_a_duration(clock: Clock) -> None:
    result, _ = measure(clock, "closed", 2, requests=3, warmup_s=0)
    assert stall_warning(result) == "a stall: no request succeeded for 2.0 s; the longest wait was 2000 ms"


def test_ctrl_c_drops_the_backlog_of_an_open_loop() -> None:
    client = FakeClient()
    client.aio.kv.interrupt_at = 20
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(Interrupted):
            run_kv(client, Load(callers=1, rate=5000, requests=10_000, warmup_s=0))
    finally:
        signal.signal(signal.SIGINT, before)
    assert len(client.aio.kv.puts) <= 21


@pytest.mark.parametrize("requests", [0, -1, 20.5, "20", 10**10, 15])
def test_impossible_numbers_are_refused(requests: Any) -> None:
    with pytest.raises(InvalidInput, match="requests"):
        run_kv(FakeClient(), Load(requests=requests))


def test_quota_counts_the_requests() -> None:
    work = KvWork(key_space=10**6)
    assert fit_keys(work, Load(rate=1000, requests=100, warmup_s=0), 1 << 20, may_use_fewer=False) == work
    with pytest.raises(InvalidInput, match="50,010 keys"):
        fit_keys(work, Load(rate=10, requests=50_000), 1 << 20, may_use_fewer=False)
