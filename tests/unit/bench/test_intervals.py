"""Intervals agree with the tables of Student's t, rarely call noise a difference, and find a real one."""

from __future__ import annotations

import math
import random
from collections import Counter
from functools import cache

import pytest

from zcluster.bench import intervals
from zcluster.bench.intervals import paired_ratio, t_quantile, unpaired_ratio, verdict
from zcluster.bench.rounds import ROUNDS_TO_DECIDE

T_TABLE = {1: 63.657, 2: 9.925, 3: 5.841, 4: 4.604, 7: 3.499, 10: 3.169, 30: 2.750, 120: 2.617}
"""Two-sided, 99%, by degrees of freedom."""
NOISES = {
    "quiet": lambda rng, turn: 1,
    "drift": lambda rng, turn: 0.93**turn,
    "bursts": lambda rng, turn: 0.4 if rng.random() < 0.25 else 1,
    "one long burst": lambda rng, turn: 0.5 if 3 <= turn < 9 else 1,
    "heavy tails": lambda rng, turn: 1 / rng.paretovariate(1.5),
}


def exp(*logs: float) -> list[float]:
    return list(map(math.exp, logs))


@pytest.mark.parametrize("degrees", T_TABLE)
def test_quantiles(degrees: int) -> None:
    assert t_quantile(degrees) == pytest.approx(T_TABLE[degrees], rel=0.011 if degrees == 1 else 0.002)


def test_paired_interval() -> None:
    found = paired_ratio(exp(1, 2, 3, 4, 5, 99), exp(1.1, 2.2, 3.3, 4.4, 5.5))  # the last round has no partner
    margin = T_TABLE[4] * math.sqrt(0.025 / 5)
    assert [found.value, *found.interval] == pytest.approx(exp(0.3, 0.3 - margin, 0.3 + margin), rel=0.002)


@pytest.mark.parametrize(("a", "degrees", "variance"), [(exp(-0.1, 0, 0.1), 4, 0.02 / 3), ([1] * 9, 2, 0.01 / 3)])
def test_welch_interval(a: list[float], degrees: int, variance: float) -> None:
    margin = T_TABLE[degrees] * math.sqrt(variance)
    assert unpaired_ratio(a, exp(0.9, 1, 1.1)).interval == pytest.approx(exp(1 - margin, 1 + margin), rel=0.002)


@pytest.mark.parametrize(("a", "b"), [([1], [9]), ([], [1]), ([1] * 8, [0] + [9] * 7), ([1000] * 8, [1001] * 8)])
def test_too_little_evidence_is_undecided(a: list[float], b: list[float]) -> None:
    assert verdict(paired_ratio(a, b)) == verdict(unpaired_ratio(a, b)) == "undecided"


@pytest.mark.parametrize(
    ("noise", "factor", "expected"),
    [*((noise, 1, "undecided") for noise in NOISES), ("quiet", 1.5, "faster"), ("drift", 1 / 1.5, "slower")],
)
@pytest.mark.medium
def test_simulated_verdicts(monkeypatch: pytest.MonkeyPatch, noise: str, factor: float, expected: str) -> None:
    monkeypatch.setattr(intervals, "t_quantile", cache(t_quantile))
    rng = random.Random(1)
    verdicts: Counter[str] = Counter()
    for _ in range(300):
        rates = {"a": [], "b": []}
        for turn, side in enumerate("abba" * (ROUNDS_TO_DECIDE // 2)):
            rates[side].append(rng.lognormvariate(0, 0.1) * NOISES[noise](rng, turn))
        verdicts[verdict(paired_ratio(rates["a"], [factor * rate for rate in rates["b"]]))] += 1
    assert verdicts[expected] >= 291


def test_two_rounds_can_find_a_large_difference() -> None:
    assert verdict(paired_ratio([100, 104], [208, 200])) == "faster"
