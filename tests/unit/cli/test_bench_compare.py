"""`bench compare` shows intervals and failover times. With --established, only a proven difference fails."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.unit.bench.results import result, step
from tests.unit.cli.conftest import Run
from zcluster.bench.failover import Outage
from zcluster.bench.rounds import Measured, to_json_of

STEADY = [990, 1000, 1010]
COMPARE = ("bench", "compare", "a", "b")


def save(name: str, rates: list[int], outages_ms: tuple[int, ...] = ()) -> None:
    measured = Measured(results=[step(1, rate) for rate in rates], outages=[Outage(ms, result()) for ms in outages_ms])
    Path(name).write_text(json.dumps(to_json_of(measured)))


def exit_codes(run: Run) -> list[int]:
    options = ("", "--tolerance 10%", "--established", "--established --tolerance 10%")
    return [run(*COMPARE, *words.split()).exit_code for words in options]


@pytest.mark.parametrize(
    ("rates", "verdict", "codes"),
    [
        ([495, 500, 505], "slower", [0, 8, 8, 8]),
        ([880, 890, 900], "slower", [0, 8, 8, 0]),
        ([400, 700, 1200], "undecided", [0, 8, 0, 0]),
        ([500], "undecided", [0, 8, 0, 0]),
        ([1980, 2000, 2020], "faster", [0, 0, 0, 0]),
    ],
)
@pytest.mark.medium
def test_verdict_and_exit_codes(run: Run, rates: list[int], verdict: str, codes: list[int]) -> None:
    save("a", STEADY)
    save("b", rates)
    assert exit_codes(run) == codes
    assert json.loads(run(*COMPARE, "--json").stdout)["runs"][0]["verdict"] == verdict
    assert ("one round cannot tell" in run(*COMPARE).stdout) == (len(rates) == 1)


@pytest.mark.medium
def test_no_success_is_established(run: Run) -> None:
    save("a", STEADY)
    save("b", [0, 0, 0])
    assert exit_codes(run) == [2, 8, 8, 8]


@pytest.mark.medium
def test_slow_failover(run: Run) -> None:
    save("a", STEADY, (99, 100, 101))
    save("b", STEADY, (1980, 2000, 2020))
    assert exit_codes(run) == [0, 0, 8, 8]
    text = " ".join(run(*COMPARE, "--tolerance", "10%").stdout.split())
    assert "recovery ms 100 2000 20.00 19.26 to 20.77 slower" in text  # 20 * exp(±4.604 * 0.01 * sqrt(2 / 3))
    assert "failover takes 20.00 times as long" in text
    save("b", STEADY, (2000,))
    assert "one kill cannot tell" in run(*COMPARE).stdout


def test_figures_are_called_medians(run: Run) -> None:
    save("a", STEADY)
    save("b", [100, 900, 1000])
    text = " ".join(run(*COMPARE).stdout.split())
    assert "operations/s 1,000 900 0.90" in text and "A and B are medians" in text
