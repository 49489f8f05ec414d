"""The speedup of one system over another, pair by pair, with the statistics of `zcluster bench --vary`."""

from __future__ import annotations

import math
from typing import NamedTuple

from benchmarks.scorecard import Outcomes, more_is_better
from zcluster.bench.intervals import Ratio, geometric_mean, paired_ratio, verdict


class Figure(NamedTuple):
    """One figure of one system."""

    experiment: str
    title: str
    system: str

    def rounds(self, outcomes: Outcomes) -> list[float | None]:
        if self.experiment not in outcomes:
            return []
        return outcomes[self.experiment].measured.get(self.title, {}).get(self.system, [])

    def was_tried(self, outcomes: Outcomes) -> bool:
        """Return whether the run has a round or a failure for this figure. If not, the pages leave it out."""
        has_failed = self.experiment in outcomes and self.system in outcomes[self.experiment].failures
        return has_failed or bool(self.rounds(outcomes))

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

    def was_tried(self, outcomes: Outcomes) -> bool:
        return self.figure.was_tried(outcomes) and self.other.was_tried(outcomes)

    def speedup(self, outcomes: Outcomes) -> Ratio | None:
        """Return how many times as fast the figure's system is. Only rounds in which both have a value count."""
        rounds = zip(self.figure.rounds(outcomes), self.other.rounds(outcomes), strict=False)
        pairs = [pair for pair in rounds if all(pair)]
        if not pairs:
            return None
        own, other = zip(*pairs, strict=True)
        return paired_ratio(other, own) if more_is_better(self.figure.title) else paired_ratio(own, other)


def two_digits(factor: float) -> str:
    """Round a positive number to two significant digits."""
    rounded = float(f"{factor:.2g}")
    return f"{rounded:,.{max(0, 1 - math.floor(math.log10(rounded)))}f}"


def speedup_text(ratio: Ratio | None, emphasis: str = "") -> str:
    """Format the estimate and its interval. Unless it is undecided, the estimate stands between two `emphasis`."""
    if ratio is None:
        return "not measured"
    interval = " to ".join(map(two_digits, ratio.interval)) if ratio.interval else "one round"
    if verdict(ratio) == "undecided":
        return f"{two_digits(ratio.value)} ({interval}), undecided"
    return f"{emphasis}{two_digits(ratio.value)}{emphasis} ({interval})"
