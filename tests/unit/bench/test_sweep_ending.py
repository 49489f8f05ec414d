"""Noise does not end a sweep before its curve has peaked, and curves that are compared end together."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from random import Random
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from tests.unit.bench.results import step
from zcluster.bench.loops import Result
from zcluster.bench.plot import to_svg
from zcluster.bench.sweep import Curve, Measure, curve_to_json, run_steps, summary_lines

CALLERS_MAX = 16_384


def scripted(*rates: int | Sequence[int], p50_us: float = 1000, errors: int = 1) -> Measure:
    """Give each step its rate. A sequence has one for each measurement, and its last one stays.

    A step with the rate 0 has so many `errors`.
    """
    counts: Counter[int] = Counter()

    def measure(callers: int) -> Result:
        given = rates[min(callers.bit_length(), len(rates)) - 1]
        values = [given] if isinstance(given, int) else given
        counts[callers] += 1
        rate = values[min(counts[callers], len(values)) - 1]
        return replace(step(callers, rate, p50_us), errors=0 if rate else errors)

    return measure


def swept(*measures: Measure, callers_max: int = CALLERS_MAX, rounds: int = 1) -> list[Curve]:
    curves = [Curve("") for _ in measures]
    list(run_steps(list(zip(curves, measures, strict=True)), callers_max, rounds))
    return curves


def rates_of(curve: Curve) -> list[float]:
    assert [each.callers for each in curve.steps] == [2**number for number in range(len(curve.steps))]
    return [each.throughput_per_s for each in curve.steps]


def test_lucky_step_is_replaced_and_the_sweep_goes_on() -> None:
    (curve,) = swept(scripted(100, [400, 200], 300, 400, 800))
    assert rates_of(curve) == [100, 200, 300, 400, 800, 800, 800]


def test_each_new_best_step_is_measured_again_once() -> None:
    (curve,) = swept(scripted(100, [300, 201, 999], [290, 200, 999], 199))
    assert rates_of(curve) == [100, 201, 200, 199, 199]


def test_best_step_is_measured_again_at_the_most_callers() -> None:
    assert rates_of(*swept(scripted(100, [500, 200]), callers_max=3)) == [100, 200]


def test_all_curves_go_on_while_one_grows() -> None:
    flat, late = swept(scripted(100, 100, 100, 100, 100, 100, 900), scripted(100, 200, 300, 400, 500))
    assert rates_of(flat) == [100] * 6 + [900] * 3
    assert rates_of(late) == [100, 200, 300, 400] + [500] * 5


def test_flat_curve_ends_alone_if_its_requests_outlast_the_step() -> None:
    slow_us = 1.01e6 * step(1, 1).settings["duration_s"]
    slow, quick = swept(scripted(10, 20, p50_us=slow_us), scripted(100, 200, 300, 400, 500))
    assert (rates_of(slow), len(quick.steps)) == ([10, 20, 20, 20], 7)


def test_cluster_that_fails_at_a_repeat_keeps_its_other_steps() -> None:
    (curve,) = swept(scripted([100, 0], [200, 0], [190, 0], [190, 0]))
    assert (rates_of(curve), curve.failed_step.callers) == ([100, 0, 190, 190], 2)


def test_extra_steps_that_are_too_short_fail_nothing() -> None:
    flat, rising = swept(scripted([100, 0], 90, 90, 0, errors=0), scripted(100, 200, 300, 400))
    assert (rates_of(flat), flat.failed_step, len(rising.steps)) == ([100, 90, 90], None, 6)


def test_round_without_a_success_fails_its_step() -> None:
    assert rates_of(*swept(scripted(100, [200, 0, 200]), rounds=3)) == [100, 0]


def test_rounds_give_medians_and_are_drawn() -> None:
    (curve,) = swept(scripted([50, 100, 400], [900, 900, 900, 600, 800, 700]), callers_max=2, rounds=3)
    assert rates_of(curve) == [100, 700]
    assert [
        [each["throughput_per_s"] for each in found["rounds"]]
        for found in curve_to_json(curve.steps, curve.rounds)["steps"]
    ] == [
        [50, 100, 400],
        [600, 800, 700],
    ]
    bars = ElementTree.fromstring(to_svg([curve], "", "")).findall("{*}rect[@class='band curve0']")
    assert len(bars) == 6
    assert float(bars[0].get("height")) / float(bars[1].get("height")) == pytest.approx(350 / 200, rel=0.01)


@pytest.mark.parametrize(("luckiest", "falls"), [(45, True), (95, False)])
def test_fall_is_named_only_if_all_rounds_have_it(luckiest: int, falls: bool) -> None:
    curves = swept(scripted(100, 90, [40, luckiest, 40]), rounds=3)
    assert ("throughput falls to 40%" in summary_lines(curves)[0]) == falls


def true_rate(callers: int) -> float:
    """A curve like that of three nodes' writes on two cores: it reaches 80 % of its peak at 2,048 callers."""
    return 80_000 / (1 + 130 / callers**0.8)


def noisy(rng: Random) -> Measure:
    """Let the measurements vary by a third, which is the standard deviation of their factor's logarithm."""
    return lambda callers: step(callers, round(true_rate(callers) * math.exp(rng.gauss(0, 1 / 3))))


def last_callers_without_repeats(measure: Measure) -> int:
    """Apply a simpler rule, which ends a curve by itself, and trusts its best step."""
    callers, best, misses = 1, 0.0, 0
    while callers <= CALLERS_MAX and misses < 2:
        tries = [measure(callers).throughput_per_s for _ in range(3 if misses else 1)]
        rate = next((each for each in tries if each > 1.05 * best), tries[0])
        misses = 0 if rate > 1.05 * best else misses + 1
        best, callers = max(best, rate), 2 * callers
    return callers // 2


def test_noise_rarely_ends_a_sweep_early() -> None:
    def share_below_the_peak(last_callers: list[int]) -> float:
        return sum(true_rate(callers) < 0.8 * true_rate(CALLERS_MAX) for callers in last_callers) / len(last_callers)

    rng = Random(1)
    sweeps = range(400)
    before = share_below_the_peak([last_callers_without_repeats(noisy(rng)) for _ in sweeps])
    alone = share_below_the_peak([swept(noisy(rng))[0].steps[-1].callers for _ in sweeps])
    together = share_below_the_peak([swept(noisy(rng), noisy(rng))[0].steps[-1].callers for _ in sweeps])
    assert before > 0.04 and alone < before / 4 and together <= alone, (before, alone, together)
