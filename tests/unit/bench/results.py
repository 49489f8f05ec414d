"""Made-up benchmark results for the tests of reports, sweeps and comparisons."""

from __future__ import annotations

from typing import Any

from zcluster.bench.failover import Outage
from zcluster.bench.loops import Result
from zcluster.bench.recorder import Summary
from zcluster.bench.rounds import Measured

SETTINGS: dict[str, Any] = {
    "engine": "raft",
    "nodes": 3,
    "workers": 1,
    "durability": "fsync",
    "balance": "round_robin",
    "transport": "ipc",
    "rate": None,
    "duration_s": 5.0,
    "warmup_s": 1.0,
    "read_ratio": 0.0,
    "value_size": 256,
    "key_space": 10_000,
    "cores": 2,
    "python": "3.11.7",
    "libzmq": "4.3.5",
}


def result(**changes: Any) -> Result:
    values: dict[str, Any] = {
        "kind": "kv",
        "mode": "closed",
        "callers": 64,
        "seconds": 5.0,
        "operations": 140_000,
        "errors": 0,
        "latency": Summary(140_000, 2200.0, 2100.0, 2900.0, 5100.0, 9800.0, 14_200.0),
        "settings": SETTINGS,
        "generator_cpu": 0.38,
    }
    return Result(**(values | changes))


def step(callers: int, rate: int, p50_us: float = 1000.0) -> Result:
    latency = Summary(rate, p50_us, p50_us, p50_us, 3 * p50_us, 4 * p50_us, 5 * p50_us) if rate else Summary()
    return result(callers=callers, seconds=1.0, operations=rate, latency=latency)


CURVE = [step(1, 100, 1000.0), step(2, 190, 1050.0), step(4, 300, 1300.0), step(8, 310, 2600.0), step(16, 290, 5500.0)]
"""The power, throughput / latency: 0.1, 0.18, 0.23, 0.12, 0.05."""


def measured_as(engine: str, per_s: int, p50: float, outages_ms: tuple[float, ...] = ()) -> Measured:
    measured = Measured(engine)
    settings = result().settings | {"engine": engine}
    for factor in (9, 10, 11):
        measured.results.append(
            result(
                settings=settings,
                operations=per_s * factor // 2,
                latency=Summary(1, p50, p50, p50 * 2, p50 * 3, p50 * 4, p50 * 5),
            )
        )
    measured.outages = [Outage(ms, result()) for ms in outages_ms]
    return measured
