"""A comparison of two result files pairs their runs, lists the differences, and detects regressions."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.unit.bench.results import CURVE, SETTINGS, result, step
from zcluster.bench.comparison import (
    Run,
    comparison_table,
    comparison_to_json,
    difference_lines,
    differences,
    find_worse,
    pair_runs,
    read_saved,
)
from zcluster.bench.loops import Result
from zcluster.bench.report import to_json
from zcluster.bench.sweep import curve_to_json
from zcluster.errors import InvalidInput


@pytest.fixture
def read(tmp_path: Path) -> Any:
    """Write what `bench -o` would, and read it back."""

    def call(encoded: dict[str, Any]) -> list[Run]:
        path = tmp_path / "result.json"
        path.write_text(json.dumps({"version": 1, **encoded}))
        return read_saved(path).runs

    return call


def single(**changes: Any) -> dict[str, Any]:
    return to_json(result(**changes))


def of_engine(engine: str, **changes: Any) -> dict[str, Any]:
    return single(settings=SETTINGS | {"engine": engine}, **changes)


def both(**changes: Any) -> dict[str, Any]:
    return single() | {"engines": {engine: of_engine(engine, **changes) for engine in ("raft", "paxos")}}


def callers(pairs: Any) -> list[tuple[str, int, str, int]]:
    return [(a.engine, a.callers, b.engine, b.callers) for a, b in pairs]


def test_runs_that_are_most_alike_are_compared(read: Any) -> None:
    sweep = read(curve_to_json(CURVE))
    longer = read(curve_to_json([*CURVE, step(32, 280)]))
    assert [a.callers for a, _ in pair_runs(sweep, longer)] == [1, 2, 4, 8, 16]
    assert callers(pair_runs(read(single(callers=4)), sweep)) == [("raft", 4, "raft", 4)]
    assert callers(pair_runs(read(of_engine("paxos", callers=4)), sweep)) == [("paxos", 4, "raft", 4)]
    assert callers(pair_runs(read(single(callers=4)), read(single(callers=5)))) == [("raft", 4, "raft", 5)]
    assert callers(pair_runs(read(both()), read(both(callers=5)))) == [
        ("raft", 64, "raft", 5),
        ("paxos", 64, "paxos", 5),
    ]
    with pytest.raises(InvalidInput, match="A was measured with 64 callers, B with 1, 2, 4, 8, 16"):
        pair_runs(read(single()), sweep)


def test_differing_settings_forbid_judgement(read: Any) -> None:
    changed = SETTINGS | {"durability": "none", "python": "3.12.1"}
    pairs = pair_runs(read(single()), read(single(settings=changed, callers=32)))
    found = differences(pairs)
    assert found == {"callers": (64, 32), "durability": ("fsync", "none"), "python": ("3.11.7", "3.12.1")}
    assert difference_lines(found) == [
        "NOT COMPARABLE, the settings differ (A / B): callers 64 / 32, durability fsync / none",
        "also different (A / B): python 3.11.7 / 3.12.1",
    ]
    assert comparison_to_json(pairs)["alike"] is False
    with pytest.raises(InvalidInput, match=r"the settings differ \(callers, durability\)"):
        find_worse(pairs, 0.1)


@pytest.mark.parametrize("change", [{"engine": "paxos", "workers": 0}, {"nodes": 5}, {"balance": "random"}])
def test_one_setting_of_the_cluster_may_differ(read: Any, change: dict[str, Any]) -> None:
    name = next(iter(change))
    kind = {"balance": "tasks"}.get(name, "kv")
    pairs = pair_runs(read(single(kind=kind)), read(single(kind=kind, settings=SETTINGS | change, operations=70_000)))
    assert difference_lines(differences(pairs)) == [f"compared (A / B): {name} {SETTINGS[name]} / {change[name]}"]
    assert find_worse(pairs, 0.1) == ["raft operations/s: 0.50 of A's"]
    assert comparison_to_json(pairs)["compared"] == name


def test_two_settings_of_the_cluster_may_not_differ(read: Any) -> None:
    pairs = pair_runs(read(single()), read(single(settings=SETTINGS | {"engine": "paxos", "nodes": 5})))
    with pytest.raises(InvalidInput, match=r"the settings differ \(engine, nodes\)"):
        find_worse(pairs, 0.1)


def test_each_policy_of_a_file_is_judged(read: Any) -> None:
    def policies(**operations: int) -> dict[str, Any]:
        runs = {
            name: single(kind="tasks", settings=SETTINGS | {"balance": name}, operations=count)
            for name, count in operations.items()
        }
        return single() | {"policies": runs}

    pairs = pair_runs(read(policies(round_robin=10, random=10)), read(policies(random=5, round_robin=10)))
    assert find_worse(pairs, 0.1) == ["random operations/s: 0.50 of A's"]


def test_differing_versions_are_judged(read: Any) -> None:
    pairs = pair_runs(read(single()), read(single(settings=SETTINGS | {"python": "3.12.1"})))
    assert find_worse(pairs, 0.1) == []
    assert comparison_to_json(pairs)["alike"] is True


@pytest.mark.parametrize(
    ("rate", "p50_us", "worse"),
    [
        (1000, 1000.0, []),
        (910, 1090.0, []),
        (2000, 500.0, []),
        (890, 1000.0, ["raft operations/s: 0.89 of A's"]),
        (1000, 1110.0, ["raft p50 ms: 1.11 of A's", "raft p99 ms: 1.11 of A's"]),
        (0, 0.0, ["raft operations/s: 0.00 of A's"]),
    ],
)
def test_worse_throughput_or_latency(read: Any, rate: int, p50_us: float, worse: list[str]) -> None:
    pairs = pair_runs(read(to_json(step(1, 1000))), read(to_json(step(1, rate, p50_us))))
    assert find_worse(pairs, 0.1) == worse


def test_sweeps_are_judged_by_median(read: Any) -> None:
    def halved(steps: list[Result], count: int) -> list[Result]:
        return [step(s.callers, s.operations // 2, s.latency.p50) for s in steps[:count]] + steps[count:]

    a = read(curve_to_json(CURVE))
    assert find_worse(pair_runs(a, read(curve_to_json(halved(CURVE, 2)))), 0.1) == []
    assert find_worse(pair_runs(a, read(curve_to_json(halved(CURVE, 3)))), 0.1) == ["raft operations/s: 0.50 of A's"]
    slower = both()
    slower["engines"]["paxos"] = of_engine("paxos", operations=70_000)
    assert find_worse(pair_runs(read(both()), read(slower)), 0.1) == ["paxos operations/s: 0.50 of A's"]


def test_failed_requests_make_a_fast_run_worse(read: Any) -> None:
    pairs = pair_runs(read(single(operations=900)), read(single(operations=900, errors=100)))
    assert find_worse(pairs, 0.2) == ["raft failed requests: 10.0%, against 0.0% of A's"]


def test_no_judgement_without_success(read: Any) -> None:
    with pytest.raises(InvalidInput, match="no request succeeded in A"):
        find_worse(pair_runs(read(to_json(step(1, 0))), read(to_json(step(1, 10)))), 0.1)


def test_comparison_table(read: Any) -> None:
    one = comparison_table(pair_runs(read(to_json(step(1, 1000))), read(to_json(step(1, 1500, 500.0)))))
    assert one[:3] == [
        ["1 CALLER", "A", "B", "B/A"],
        ["operations/s", "1,000", "1,500", "1.50"],
        ["p50 ms", "1.00", "0.50", "0.50"],
    ]
    sweep = read(curve_to_json(CURVE))
    header, first, *_, last = comparison_table(pair_runs(sweep, sweep))
    assert (header[0], first[:4], last[:4]) == ("CALLERS", ["1", "100", "100", "1.00"], ["median", "", "", "1.00"])


@pytest.mark.parametrize(
    "text", ["", "nonsense", "[]", "{}", "\x01", '{"version": 1, "error": {}}', '{"version": 1, "settings": {}}']
)
def test_a_file_that_is_no_result_is_named(tmp_path: Path, text: str) -> None:
    path = tmp_path / "other.json"
    path.write_text(text)
    with pytest.raises(InvalidInput, match=r"other\.json is not a benchmark result .*zcluster bench kv -o FILE"):
        read_saved(path)


def test_a_byte_order_mark_is_read_over(tmp_path: Path) -> None:
    path = tmp_path / "edited.json"
    path.write_text(json.dumps(single() | {"version": 1}), encoding="utf-8-sig")
    assert [run.callers for run in read_saved(path).runs] == [64]


def test_a_result_of_another_version_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "newer.json"
    path.write_text(json.dumps(single() | {"version": 2}))
    with pytest.raises(InvalidInput, match="has format version 2"):
        read_saved(path)
