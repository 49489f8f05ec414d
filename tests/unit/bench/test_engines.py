"""An engine comparison alternates between the engines, merges their rounds, and keeps finished rounds on Ctrl-C."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.unit.bench.fakes import FakeClient
from tests.unit.bench.results import measured_as, result
from zcluster.bench.engines import (
    Measured,
    Plan,
    both_to_json,
    conditions_line,
    engine_table,
    make_plan,
    median_result,
    run_rounds,
    to_json_of,
)
from zcluster.bench.failover import Outage
from zcluster.bench.loops import Load, Progress, Result
from zcluster.bench.recorder import Summary
from zcluster.bench.report import PROMISED
from zcluster.bench.workload import KvWork
from zcluster.config import Settings
from zcluster.errors import InvalidInput

SHORT = Load(callers=2, duration_s=0.1, warmup_s=0.0)
"""Long enough for a machine so busy that we miss some of it."""


class FakeCluster:
    """A cluster whose leader can be killed."""

    def __init__(self, world: World, engine: str) -> None:
        self._world = world
        self._engine = engine
        self._client = FakeClient()

    @contextmanager
    def connect(self) -> Iterator[Any]:
        yield self._client

    def wait_leader(self) -> FakeCluster:
        return self

    def kill(self) -> None:
        self._world.story.append(f"{self._engine} killed")

    def start(self) -> None:
        self._world.story.append(f"{self._engine} started again")

    def wait_healthy(self) -> None:
        self._world.story.append(f"{self._engine} healthy")


class World:
    """Starts clusters, and is told how it goes on."""

    def __init__(self) -> None:
        self.story: list[str] = []
        self.settings: list[Settings] = []
        self.interrupt_at = 0

    @contextmanager
    def start(self, settings: Settings) -> Iterator[Any]:
        self.settings.append(settings)
        if len(self.settings) == self.interrupt_at:
            raise KeyboardInterrupt
        try:
            yield FakeCluster(self, settings.engine)
        finally:
            self.story.append(f"{settings.engine} gone")

    def starts(self, number: int, engine: str) -> Any:
        self.story.append(f"round {number} {engine}")

        def on_progress(progress: Progress) -> None:
            pass

        return on_progress

    def measured(self, number: int, engine: str, result: Result, seconds: float) -> None:
        assert result.operations > 0 and seconds > 0

    def killed(self, number: int, engine: str, kill: int, outage: Outage) -> None:
        self.story.append(f"kill {kill} told")


def a_plan(**changes: Any) -> Plan:
    return make_plan("both", {"nodes": None, "durability": None}, load=SHORT, **changes)


def test_engines_alternate() -> None:
    world, measured = World(), dict[str, Measured]()
    run_rounds(a_plan(rounds=3), measured, world, world.start)
    assert [line for line in world.story if line.startswith("round")] == [
        "round 1 raft",
        "round 1 paxos",
        "round 2 paxos",
        "round 2 raft",
        "round 3 raft",
        "round 3 paxos",
    ]
    assert {engine: len(each.results) for engine, each in measured.items()} == {"raft": 3, "paxos": 3}


def test_each_round_has_its_own_cluster() -> None:
    world = World()
    plan = make_plan("paxos", {"nodes": 5, "durability": "none", "transport": "tcp"}, load=SHORT, rounds=2)
    run_rounds(plan, {}, world, world.start)
    assert world.story == ["round 1 paxos", "paxos gone", "round 2 paxos", "paxos gone"]
    assert world.settings == [Settings(nodes=5, workers=0, engine="paxos", durability="none", transport="tcp")] * 2


def test_leader_is_killed_under_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.failover.BEFORE_S", 0.02)
    monkeypatch.setattr("zcluster.bench.failover.AFTER_S", 0.02)
    world, measured = World(), dict[str, Measured]()
    plan = make_plan("raft", {}, load=SHORT, kills=2)
    run_rounds(plan, measured, world, world.start)
    once = ["raft killed", "raft started again", "raft healthy"]
    assert world.story == ["round 1 raft", *once, "kill 1 told", *once, "kill 2 told", "raft gone"]
    assert len(measured["raft"].outages) == 2


def test_complete_rounds_survive_interrupt() -> None:
    world, measured = World(), dict[str, Measured]()
    world.interrupt_at = 3
    with pytest.raises(KeyboardInterrupt):
        run_rounds(a_plan(rounds=2), measured, world, world.start)
    assert {engine: len(each.results) for engine, each in measured.items()} == {"raft": 1, "paxos": 1}


@pytest.mark.parametrize(
    ("given", "rest", "said"),
    [
        ({"nodes": 10}, {}, "nodes must be"),
        ({"durability": "maybe"}, {}, "durability 'maybe'"),
        ({}, {"rounds": 0}, "rounds must be from 1"),
        ({}, {"kills": -1}, "fail-overs must be from 0"),
        ({"nodes": 2}, {"kills": 1}, "needs 3 nodes or more"),
        ({}, {"work": KvWork(value_size=2 << 20)}, "value_bytes_max"),
        ({}, {"load": Load(callers=0)}, "callers must be"),
    ],
)
def test_bad_plan_is_refused(given: dict[str, Any], rest: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidInput, match=said):
        make_plan("both", given, **rest)


def test_rounds_are_merged() -> None:
    rounds = [
        result(
            operations=operations, errors=1, errors_by_type={"Unknown": 1}, latency=Summary(10, p50=p50, max=largest)
        )
        for operations, p50, largest in ((5_000, 10.0, 40.0), (50_000, 30.0, 90.0), (10_000, 20.0, 50.0))
    ]
    one = median_result(rounds)
    assert (one.operations, one.errors, one.seconds) == (65_000, 3, 15.0)
    assert one.errors_by_type == {"Unknown": 3}
    assert (one.throughput_per_s, one.latency.p50, one.latency.max, one.latency.count) == (2000.0, 20.0, 90.0, 30)
    assert one.service is None
    assert median_result(rounds[:1]) is rounds[0]


BOTH = {
    "raft": measured_as("raft", 1000, 2000.0, (4.0, 5.0, 9.0)),
    "paxos": measured_as("paxos", 900, 3000.0, (4.0, 6.0, 7.0)),
}


def test_engine_table() -> None:
    plan = a_plan(rounds=3)
    assert engine_table(plan, BOTH) == [
        ["", "RAFT", "PAXOS", "PAXOS/RAFT"],
        ["operations/s", "1,000", "900", "0.90"],
        ["  lowest to highest", "900 to 1,100", "810 to 990", ""],
        ["p50 ms", "2.00", "3.00", "1.50"],
        ["p90 ms", "4.00", "6.00", "1.50"],
        ["p99 ms", "6.00", "9.00", "1.50"],
        ["p99.9 ms", "8.00", "12.0", "1.50"],
        ["max ms", "10.0", "15.0", "1.50"],
        ["errors", "0", "0", ""],
        ["load generator CPU", "38%", "38%", ""],
        ["recovery ms", "5.00 (4.00 to 9.00)", "6.00 (4.00 to 7.00)", "1.20"],
    ]
    first, second = conditions_line(plan, BOTH).splitlines()
    assert first.startswith("raft and paxos n=3 · durability fsync")
    assert second == "3 rounds of 0.1s each; temporary clusters, taking turns; medians"


def test_json_per_engine_and_round() -> None:
    found = both_to_json(a_plan(rounds=3), BOTH)
    assert (found["kind"], list(found["engines"])) == ("kv", ["raft", "paxos"])
    for engine, each in found["engines"].items():
        assert {"mode", "callers", "seconds", "operations", "errors", "throughput_per_s", "latency_us"} <= set(each)
        assert each["settings"]["engine"] == engine
        assert [one["throughput_per_s"] for one in each["rounds"]] == [
            each["throughput_per_s"] * factor / 10 for factor in (9, 10, 11)
        ]
    assert found["engines"]["raft"]["failover"] == {
        "kills": 3,
        "recovery_ms": 5.0,
        "each_ms": [4.0, 5.0, 9.0],
        "errors": 0,
    }
    assert found["ratio"] == {
        "of": "paxos/raft",
        "throughput_per_s": 0.9,
        "latency_us": dict.fromkeys(("p50", "p90", "p99", "p999", "max"), 1.5),
        "recovery_ms": 1.2,
    }


def test_json_has_promised_keys_on_top() -> None:
    found = both_to_json(a_plan(rounds=3), BOTH)
    raft = found["engines"]["raft"]
    assert {key: found[key] for key in PROMISED} == {key: raft[key] for key in PROMISED}
    only_paxos = both_to_json(a_plan(rounds=3), {"paxos": BOTH["paxos"]})
    assert only_paxos["settings"]["engine"] == "paxos"


def test_partial_measurement_has_no_ratio() -> None:
    plan, part = a_plan(rounds=4), {"raft": BOTH["raft"]}
    assert both_to_json(plan, part)["ratio"]["throughput_per_s"] is None
    assert engine_table(plan, part)[0] == ["", "RAFT", ""]
    assert conditions_line(plan, part).splitlines()[1].startswith("complete rounds of 0.1s: 3 of raft;")
    without_kills = Measured()
    without_kills.results = BOTH["raft"].results
    assert "failover" not in to_json_of(without_kills)
    assert all(row[0] != "recovery ms" for row in engine_table(plan, {"raft": without_kills}))
