"""An engine comparison merges the rounds of each engine, and shows them as a table and as JSON."""

from __future__ import annotations

from tests.unit.bench.results import measured_as, result
from zcluster.bench.engines import both_to_json, rounds_line
from zcluster.bench.loops import Load
from zcluster.bench.recorder import Summary
from zcluster.bench.report import PROMISED
from zcluster.bench.rounds import Measured, Plan, median_result, to_json_of
from zcluster.bench.variants import Variant
from zcluster.bench.verdicts import conclusion, variants_table
from zcluster.bench.workload import KvWork
from zcluster.config import Settings


def a_plan(rounds: int) -> Plan:
    return Plan([Variant(name, {}, Settings(engine=name), Load(duration_s=0.1), KvWork()) for name in BOTH], rounds)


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
    assert variants_table(list(BOTH.values())) == [
        "variant  operations/s  ratio  99% interval  verdict    p50 ms  max ms  errors",
        "raft     997           -      -             -          2.00    10.0    0",
        "paxos    897           0.90   0.62 to 1.31  undecided  3.00    15.0    0",
        "",
        "variant  p99 ms  ratio  99% interval  verdict",
        "raft     6.00    -      -             -",
        "paxos    9.00    1.50   1.49 to 1.52  slower",
        "",
        "variant  recovery ms          ratio  99% interval  verdict",
        "raft     5.65 (4.00 to 9.00)  -      -             -",
        "paxos    5.52 (4.00 to 7.00)  0.98   0.22 to 4.28  undecided",
        "",
    ]
    assert (
        rounds_line(a_plan(rounds=3), BOTH)
        == "3 rounds of 0.1s each; temporary clusters, taking turns; geometric means"
    )


def test_json_per_engine_and_round() -> None:
    found = both_to_json(BOTH)
    assert (found["kind"], list(found["engines"])) == ("kv", ["raft", "paxos"])
    for engine, each in found["engines"].items():
        assert {"mode", "callers", "seconds", "operations", "errors", "throughput_per_s", "latency_us"} <= set(each)
        assert each["settings"]["engine"] == engine
        assert [one["throughput_per_s"] for one in each["rounds"]] == [
            each["throughput_per_s"] * factor / 10 for factor in (9, 10, 11)
        ]
    assert found["engines"]["raft"]["failover"] == {
        "definition": "kill_to_first_write",
        "unrecovered": 0,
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
    found = both_to_json(BOTH)
    raft = found["engines"]["raft"]
    assert {key: found[key] for key in PROMISED} == {key: raft[key] for key in PROMISED}
    only_paxos = both_to_json({"paxos": BOTH["paxos"]})
    assert only_paxos["settings"]["engine"] == "paxos"


def test_partial_measurement_has_no_ratio() -> None:
    plan, part = a_plan(rounds=4), {"raft": BOTH["raft"]}
    assert both_to_json(part)["ratio"]["throughput_per_s"] is None
    assert conclusion([BOTH["raft"]]) == "The median outage is 5.00 ms."
    assert rounds_line(plan, part).startswith("complete rounds of 0.1s: 3 of raft;")
    without_kills = Measured()
    without_kills.results = BOTH["raft"].results
    assert "failover" not in to_json_of(without_kills)
    assert all("recovery ms" not in line for line in variants_table([without_kills]))
