"""The ratio of two figures that were each measured several times, with its confidence interval.

Noise scales a figure, so the intervals are Student's, on logarithms. A sample is a whole round on a fresh cluster. The
requests or seconds of one round are no samples, because they share that cluster's luck.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from statistics import fmean, variance
from typing import Final, NamedTuple

CONFIDENCE: Final = 0.99
"""With 95 %, a user who compares a few settings each day would see a false difference each week."""
MARGIN_MIN: Final = 0.01
"""Rounds of a paced load can agree to the last request, which does not make them exact."""
PAIRS_MIN: Final = 5
"""Pairing halves the degrees of freedom, which with fewer rounds widens an interval more than drift does."""
_MARGIN_MAX: Final = 20.0  # keeps `exp` finite
_STEPS: Final = 10_000


class Ratio(NamedTuple):
    """The geometric mean of B divided by that of A. One sample gives no `interval`."""

    value: float
    interval: tuple[float, float] | None


def geometric_mean(values: Sequence[float]) -> float:
    """Return the average that a `Ratio` divides, or 0 if a value is 0."""
    return math.exp(fmean(map(math.log, values))) if min(values, default=0) > 0 else 0.0


def verdict(ratio: Ratio | None, *, is_time: bool = False) -> str:
    """Say what B is, given the ratio of a throughput or of a time."""
    if ratio is None or ratio.interval is None or ratio.interval[0] <= 1 <= ratio.interval[1]:
        return "undecided"
    return "slower" if (ratio.value > 1) == is_time else "faster"


@lru_cache
def t_quantile(degrees: float) -> float:
    """Return the bound that Student's t stays within at CONFIDENCE.

    With t = sqrt(degrees) * tan(angle), the angle's density is proportional to cos(angle) ** (degrees - 1).
    """
    step = math.pi / 2 / _STEPS
    areas = list(accumulate(math.cos((index + 0.5) * step) ** (degrees - 1) for index in range(_STEPS)))
    return math.sqrt(degrees) * math.tan((bisect_left(areas, CONFIDENCE * areas[-1]) + 1) * step)


def paired_ratio(a: Sequence[float], b: Sequence[float]) -> Ratio | None:
    """Compare samples that were taken in turns, so that a drifting machine cancels out. None if one is 0."""
    count = min(len(a), len(b))
    if count < PAIRS_MIN or min(*a, *b) <= 0:
        return unpaired_ratio(a[:count], b[:count])
    logs = [math.log(second / first) for first, second in zip(a, b, strict=False)]
    return _around(fmean(logs), variance(logs) / len(logs), len(logs) - 1)


def unpaired_ratio(a: Sequence[float], b: Sequence[float]) -> Ratio | None:
    """Compare samples that were taken separately, by Welch's method. None if one is 0."""
    if not a or not b or min(*a, *b) <= 0:
        return None
    logs_a = list(map(math.log, a))
    logs_b = list(map(math.log, b))
    mean = fmean(logs_b) - fmean(logs_a)
    if min(len(a), len(b)) == 1:
        return Ratio(math.exp(mean), None)
    of_a = variance(logs_a) / len(a)
    of_b = variance(logs_b) / len(b)
    if not of_a + of_b:
        return _around(mean, 0, 1)
    return _around(mean, of_a + of_b, (of_a + of_b) ** 2 / (of_a**2 / (len(a) - 1) + of_b**2 / (len(b) - 1)))


def _around(mean: float, variance_of_mean: float, degrees: float) -> Ratio:
    margin = min(max(t_quantile(degrees) * math.sqrt(variance_of_mean), MARGIN_MIN), _MARGIN_MAX)
    return Ratio(math.exp(mean), (math.exp(mean - margin), math.exp(mean + margin)))


def factor_text(factor: float) -> str:
    return f"{factor:,.2f}" if factor >= 0.1 else f"{factor:.2g}"


def interval_text(ratio: Ratio | None) -> str:
    if ratio is None or ratio.interval is None:
        return "-"
    if ratio.interval[0] < 0.1 and ratio.interval[1] > 10:
        return "very wide"
    return " to ".join(map(factor_text, ratio.interval))
