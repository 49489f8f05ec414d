"""Search with open loops for the highest rate that meets latency objectives.

    100  200  400  800  1,600  1,600  1,130  1,340  1,340  1,230  1,280  1,280
    met  met  met  met  miss   miss   met    miss   miss   met    met    met      rate_max is 1,280

The rate doubles until it is missed, and then the gap is halved. One measurement settles nothing. A rate that misses is
tried again, because one hiccup would end the search far too low. The answer must meet the objectives twice in a row.

A rate that the cluster does not keep up with is missed whatever its latency, because its backlog would grow for ever.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, Final

from zcluster.bench.caveats import GENERATOR_LIMIT, OVERLOAD, has_kept_up
from zcluster.bench.loops import Load, Result
from zcluster.bench.report import PROMISED, check_objectives, ms_text, rate_text, to_json, too_few_requests
from zcluster.bench.sweep import Curve, Measure, intensity, step_of, steps_to_json

FIRST_RATE: Final = 100
RATE_MAX: Final = 10_000_000
PRECISION: Final = 1.05
"""The search ends when a missed rate is at most this factor above a met one."""
STEP_DOWN: Final = 4
REQUESTS_MIN: Final = 10
STEP_S_MAX: Final = 20
"""At the lowest rate, a step has REQUESTS_MIN requests, or its number of requests takes STEP_S_MAX."""


def lowest_rate(load: Load) -> int:
    if load.requests:
        return math.ceil(load.requests / STEP_S_MAX)
    return min(RATE_MAX, math.ceil(REQUESTS_MIN / load.duration_s))


def run_search(turns: Sequence[tuple[Curve, Measure]], lowest: int, rounds: int = 1) -> Iterator[tuple[Curve, Result]]:
    """Search for the rate of each curve, in turns. Yield each new or repeated step as soon as its curve has it."""
    of_variants = [list(curve.caveats) for curve, _ in turns]
    of_steps: list[dict[int, list[str]]] = [{} for _ in turns]
    while any(rates := [_next_rate(curve, lowest) for curve, _ in turns]):
        for (curve, measure), rate, own, by_rate in zip(turns, rates, of_variants, of_steps, strict=True):
            if not rate:
                continue
            earlier = len(curve.caveats)
            results = [measure(rate) for _ in range(rounds)]
            by_rate[rate] = [caveat for caveat in curve.caveats[earlier:] if not caveat.startswith(OVERLOAD)]
            curve.misses.setdefault(rate, []).append(_why_missed(curve, results))
            step = curve.put(results)
            curve.caveats = own + [caveat for bound in _bounds(curve) for caveat in by_rate.get(bound, ())]
            if best := best_step(curve):
                curve.caveats += too_few_requests(curve.objectives, best.latency.count // rounds)
            yield curve, step


def _why_missed(curve: Curve, rounds: Sequence[Result]) -> str:
    """Say why the rounds of a step miss the objectives. The text is empty if they meet them."""
    step = step_of(rounds)
    if missed := check_objectives(step, list(curve.objectives)):
        return "; ".join(missed)
    if 2 * sum(map(has_kept_up, rounds)) <= len(rounds):
        return f"only {rate_text(step.throughput_per_s)}/s were completed"
    return ""


def _bounds(curve: Curve) -> tuple[int, int]:
    """Return the highest rate that was met and the lowest that was missed, each at its last try. 0 stands for none."""
    met = [rate for rate, tries in curve.misses.items() if not tries[-1]]
    return max(met, default=0), min(curve.misses.keys() - met, default=0)


def _next_rate(curve: Curve, lowest: int) -> int:
    """Return the rate to measure next, or 0 if the search has ended."""
    met, missed = _bounds(curve)
    if not curve.misses:
        return max(FIRST_RATE, lowest)
    if missed and len(curve.misses[missed]) == 1:
        return missed
    if not met:
        return max(lowest, missed // STEP_DOWN) if missed > lowest else 0
    if not missed and met < RATE_MAX:
        return min(2 * met, RATE_MAX)
    between = round(float(f"{math.sqrt(met * missed):.3g}"))
    if missed > PRECISION * met and met < between < missed:
        return between
    return 0 if rate_max(curve) == met else met


def rate_max(curve: Curve) -> int | None:
    """Return the highest rate that has met the objectives at its last two tries."""
    return max((rate for rate, tries in curve.misses.items() if tries[-2:] == ["", ""]), default=None)


def best_step(curve: Curve) -> Result | None:
    """Return the step at `rate_max`."""
    return next((step for step in curve.steps if intensity(step) == rate_max(curve)), None)


def answer_text(curve: Curve) -> str:
    """Say which rate meets the objectives, or why none does."""
    objectives = ", ".join(objective.text for objective in curve.objectives)
    met, missed = _bounds(curve)
    if met and met != rate_max(curve):
        return f"{met:,}/s has met {objectives}, but was not confirmed"
    if best := best_step(curve):
        reached = best.latency.percentiles()
        figures = ", ".join(f"{ms_text(reached[objective.percentile])} ms" for objective in curve.objectives)
        text = f"{met:,}/s meets {objectives}, with {figures}"
        if not missed or any(caveat.startswith(GENERATOR_LIMIT) for caveat in curve.caveats):
            return f"rate_max at least {text}"
        return f"rate_max {text}; {missed:,}/s does not"
    if missed:
        return f"no rate tried meets the objective, not even {missed:,}/s ({curve.misses[missed][-1]})"
    return "no step was completed"


def search_to_json(curve: Curve) -> dict[str, Any]:
    """Return the JSON form of one search. The top level has the figures at `rate_max`, or else at the lowest rate."""
    headline = to_json(best_step(curve) or curve.steps[0])
    encoded = {key: headline[key] for key in PROMISED}
    objectives = [objective.text for objective in curve.objectives]
    encoded["settings"] = encoded["settings"] | {"slo": ",".join(objectives)}
    encoded["rate_max"] = rate_max(curve)
    encoded["slo"] = {"objectives": objectives, "missed": [] if rate_max(curve) else [answer_text(curve)]}
    encoded["steps"] = steps_to_json(curve.steps, curve.rounds)
    for step, fields in zip(curve.steps, encoded["steps"], strict=True):
        fields["missed"] = curve.why_missed(step)
    return encoded
