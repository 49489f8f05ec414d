"""Dividing two figures that `bench` prints gives the ratio that it prints, however uneven the rounds were."""

from __future__ import annotations

import json
import random
import re
from pathlib import Path
from typing import Any

import pytest

from tests.unit.bench.fakes import quiet_machine
from tests.unit.bench.results import result
from tests.unit.cli.conftest import Run
from zcluster.bench.failover import Outage
from zcluster.bench.recorder import Summary
from zcluster.bench.rounds import Measured, Plan


@pytest.fixture(autouse=True, params=range(6))
def uneven_rounds(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Generate the rounds. With an odd seed, the first variant has a round that the others lack."""

    def run_rounds(plan: Plan, measured: list[Measured], watcher: Any) -> None:
        rng = random.Random(request.param)
        for variant in plan.variants:
            each = Measured(variant.label)
            for _ in range(3 + request.param + (request.param % 2 and not measured)):
                latency = Summary(1, p50=10, p99=rng.uniform(20, 90) * 10 ** (request.param // 2))
                each.results.append(result(per_s=rng.uniform(300, 3000), latency=latency))
                each.outages += [Outage(ms, result()) for ms in (0, rng.uniform(10, 90))[: plan.kills]]
            measured.append(each)

    quiet_machine(monkeypatch)
    monkeypatch.setattr("zcluster.bench.rounds.run_rounds", run_rounds)
    monkeypatch.setattr("signal.signal", lambda number, handler: None)


def assert_quotient(figure: str, divisor: str, ratio: str) -> None:
    """Allow for the rounding of two figures of at least two digits, and of the ratio."""

    def bounds(text: str) -> tuple[float, float]:
        assert len(text.replace(".", "").lstrip("0")) >= 2
        half_unit = 0.5 / 10 ** len(text.partition(".")[2])
        value = float(text.replace(",", ""))
        return value - half_unit, value + half_unit

    (low, high), (divisor_low, divisor_high), (ratio_low, ratio_high) = map(bounds, (figure, divisor, ratio))
    assert low / divisor_high <= ratio_high and ratio_low <= high / divisor_low, (figure, divisor, ratio)


def rows_of(table: str) -> list[list[str]]:
    return [re.split(r"  +", line) for line in table.partition("variant ")[2].splitlines()[1:]]


@pytest.mark.parametrize("words", ["--engine both", "--vary nodes=3,5", "--vary nodes=3,5,7"])
def test_tables_sentence_picture_and_json_have_one_ratio(run: Run, words: str) -> None:
    done = run("bench", "kv", *words.split(), "--failover", "2", "-o", "out.json", "--svg", "a.svg")
    *tables, ending = done.stdout.split("\n\n")
    assert len(tables) == 3 and ending.count("\n") == 1
    for first, *others in map(rows_of, tables):
        for row in others:
            assert_quotient(row[1].split()[0], first[1].split()[0], row[2])
    picture = Path("a.svg").read_text()
    variants = json.loads(Path("out.json").read_text())["variants"]
    rows = rows_of(tables[0])
    for (label, rate, *_), variant in zip(rows, variants, strict=True):
        assert f"{label}: {rate}/s" in picture and rate == f"{variant['geometric_mean_per_s']:,.0f}"
    assert [row[2] for row in rows[1:]] == [f"{variant['ratio']:.2f}" for variant in variants[1:]]
    assert re.findall(r"(\S+) times the throughput", picture) == [row[2] for row in rows[1:]]
    assert len(rows) > 2 or f"{rows_of(tables[2])[1][2]} times the outage" in ending


def test_verdicts_on_policies_divide_the_figures_of_their_table(run: Run) -> None:
    done = run("bench", "tasks", "--balance", "random,auto", "--rounds", "3")
    first, second = (line.split() for line in done.stdout.splitlines() if line.startswith(("random ", "auto ")))
    assert_quotient(second[1], first[1], re.findall(r"(\S+) times the throughput", done.stderr)[0])
    assert_quotient(second[4], first[4], re.findall(r"(\S+) times the p99", done.stderr)[0])


def test_variants_have_the_ratios_of_the_tables(run: Run) -> None:
    done = run("bench", "kv", "--engine", "both", "--failover", "2", "-o", "out.json")
    printed = [rows_of(table)[1][2] for table in done.stdout.split("\n\n")[:3]]
    paxos = json.loads(Path("out.json").read_text())["variants"][1]
    saved = (paxos["ratio"], paxos["ratios"]["p99"], paxos["ratios"]["recovery_ms"])
    assert [f"{value:.2f}" for value in saved] == printed


def test_top_level_ratio_divides_the_figures_of_the_engines(run: Run) -> None:
    found = json.loads(run("bench", "kv", "--engine", "both", "--failover", "2", "--json").stdout)

    def figures(of: dict[str, Any]) -> list[float]:
        return [of["throughput_per_s"], of["latency_us"]["p99"], of.get("failover", of)["recovery_ms"]]

    raft, paxos = (figures(found["engines"][engine]) for engine in ("raft", "paxos"))
    quotients = [after / before for before, after in zip(raft, paxos, strict=True)]
    assert figures(found["ratio"]) == pytest.approx(quotients, rel=1e-3)
