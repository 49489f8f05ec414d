"""Made-up sweeps that are hard to draw."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from tests.unit.bench.results import CURVE, step
from zcluster.bench.loops import Result
from zcluster.bench.other_work import busy_warning
from zcluster.bench.plot import to_svg
from zcluster.bench.sweep import Curve
from zcluster.config import BALANCERS


class Plot(NamedTuple):
    curves: list[Curve]
    conditions: str = "raft n=3 · durability fsync · ipc · 256 B values · 0% reads · 10,000 keys · 2 cores"
    warnings: tuple[str, ...] = ()

    def svg(self) -> str:
        return to_svg(self.curves, "Throughput and latency: zcluster kv", self.conditions, self.warnings)


def saturating(capacity: float, half_at: float = 30, count: int = 13) -> list[Result]:
    """Return the steps of a system that reaches half of its capacity with `half_at` callers."""
    rates = {2**power: capacity * 2**power / (2**power + half_at) for power in range(count)}
    return [step(callers, round(rate), callers / rate * 1e6) for callers, rate in rates.items()]


def of_tasks(steps: list[Result], lends: bool) -> list[Result]:
    return [
        replace(each, kind="tasks", direct_tasks=each.operations // each.callers if lends and each.callers < 8 else 0)
        for each in steps
    ]


LONG_NAME = "my_company.scheduling.policies.WEIGHTED_WORKLOAD_MIX:" + "prefer_the_worker_with_warm_memory_" * 2
PLOTS = {
    "one curve": Plot([Curve("", saturating(60_000))]),
    "one point": Plot([Curve("", [step(1, 1000, 1000.0)])]),
    "equal curves": Plot([Curve("raft", CURVE), Curve("paxos", CURVE)]),
    "nearly equal curves": Plot([Curve(f"{nodes} nodes", saturating(50_000 - 300 * nodes)) for nodes in range(2, 8)]),
    "nearly equal steps": Plot([Curve("", [step(2**power, 990 + power, 1000.0 + power) for power in range(13)])]),
    "policies": Plot(
        [
            Curve(name, of_tasks(saturating(1150 - 120 * number, 3, 8), lends=number == 0))
            for number, name in enumerate(BALANCERS)
        ]
    ),
    "wide ranges": Plot([Curve("", [step(1, 1, 3e8), step(1024, 3000, 900.0), step(65_536, 4_900_000, 8.0)])]),
    "long names and warnings": Plot(
        [
            Curve(f"paxos, 5 nodes, durability interval:10ms, {LONG_NAME}", [replace(CURVE[0], errors=12_345)], "x"),
            Curve("負荷分散:" + "方針" * 40, CURVE),
            Curve("broken", [step(1, 0)]),
        ],
        conditions=f"raft/paxos n=3/5 · durability fsync/interval:10ms/none · mixed tasks · {LONG_NAME} · 2 cores",
        warnings=(
            "raft, 4 callers: a stall: no request succeeded for 4.0 s, including any wait",
            str(busy_warning(500.0)),
            "the policy failed: ValueError: <b>\x1b[2J\x00 & " + "W" * 900,
        ),
    ),
}
