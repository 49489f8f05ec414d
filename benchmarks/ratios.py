"""The speedup of one system over another, pair by pair, with the statistics of `zcluster bench --vary`."""

from __future__ import annotations

import math
from typing import NamedTuple

from benchmarks.scorecard import Outcomes, more_is_better
from zcluster.bench.intervals import Ratio, factor_text, geometric_mean, interval_text, paired_ratio

WIDTH_MAX = 1 / 3
"""A speedup is undecided while its interval is wider than this share of it."""


class Figure(NamedTuple):
    """One figure of one system."""

    experiment: str
    title: str
    system: str

    def rounds(self, outcomes: Outcomes) -> list[float | None]:
        if self.experiment not in outcomes:
            return []
        return outcomes[self.experiment].measured.get(self.title, {}).get(self.system, [])

    def mean(self, outcomes: Outcomes) -> float:
        """Return the geometric mean of the rounds that have a value, or 0 if none has."""
        return geometric_mean([value for value in self.rounds(outcomes) if value])


class Comparison(NamedTuple):
    """A figure beside the same figure of the system `reference`."""

    figure: Figure
    reference: str

    @property
    def other(self) -> Figure:
        return self.figure._replace(system=self.reference)

    def speedup(self, outcomes: Outcomes) -> Ratio | None:
        """Return how many times as fast the figure's system is. Only rounds in which both have a value count."""
        rounds = zip(self.figure.rounds(outcomes), self.other.rounds(outcomes), strict=False)
        pairs = [pair for pair in rounds if all(pair)]
        if not pairs:
            return None
        own, other = zip(*pairs, strict=True)
        return paired_ratio(other, own) if more_is_better(self.figure.title) else paired_ratio(own, other)


def width(ratio: Ratio | None) -> float:
    """Return the width of the interval, as a share of the value."""
    if ratio is None or ratio.interval is None:
        return math.inf
    return (ratio.interval[1] - ratio.interval[0]) / ratio.value


def is_decided(ratio: Ratio | None) -> bool:
    return width(ratio) <= WIDTH_MAX


def speedup_text(ratio: Ratio | None) -> str:
    if ratio is None:
        return "not measured"
    if ratio.interval is None:
        return "undecided"
    value = f"**{factor_text(ratio.value)}**" if is_decided(ratio) else "undecided"
    return f"{value} ({interval_text(ratio)})"
