"""Measure experiments in rounds, and share the time of the page's run among them.

In a round, each system of an experiment is measured once. The order is reversed in every other round.

The page's run first gives all its experiments a round in turn, ROUNDS_MIN times. So a drifting machine affects all
tables alike, and a run that ends early has figures for each. The remaining time goes to `tables.MORE_ROUNDS`.
No figure influences the number of rounds, because stopping at a welcome interval would bias it.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks import isolation, sweep
from benchmarks.common import say
from benchmarks.isolation import ROOT, Failed
from benchmarks.ratios import Comparison
from benchmarks.scorecard import OWN, QUICK_SCALE, Experiment, Figures, Outcome
from benchmarks.tables import MORE_ROUNDS

LOGS = ROOT / "build" / "benchmarks"
LIMIT_S = 480
"""For one measurement. The longest, that of the README's plot, takes up to six minutes."""
PAGE_LIMIT_S = 120
"""For one measurement of the page's tables. The longest is that of Ray, most of which is its start."""
TRIES = 3
ROUNDS_MIN = 6
"""An even number, so that each system goes first equally often. It is enough for a paired ratio."""
ROUNDS_MAX = 60


class OutOfTime(Exception):
    """The run's time is over."""


@dataclass
class Progress:
    """An experiment's rounds so far. `comparisons` are those that the page shows."""

    name: str
    experiment: Experiment
    comparisons: Sequence[Comparison] = ()
    outcome: Outcome = field(default_factory=Outcome)
    baseline: Outcome = field(default_factory=Outcome)
    rounds: int = 0

    @property
    def round_s(self) -> float:
        return self.outcome.seconds / max(self.rounds, 1)

    @property
    def page_rounds_max(self) -> int:
        if self.name == sweep.NAME:
            return 1
        return ROUNDS_MAX if self.name in MORE_ROUNDS else ROUNDS_MIN


@dataclass
class Runner:
    """Measures this checkout and, if there is one, the checkout `baseline`, for at most `budget_s` after `began`."""

    inputs: Path
    baseline: Path | None = None
    quick: bool = False
    budget_s: float = math.inf
    began: float = field(default_factory=time.monotonic)

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self.began

    @property
    def left_s(self) -> float:
        return self.budget_s - self.elapsed_s

    @property
    def clock(self) -> str:
        return "{}:{:02}".format(*divmod(int(self.elapsed_s), 60))

    def schedule(self, page: Mapping[str, Progress]) -> Iterator[Progress]:
        """Yield the experiment that gets the next round of the page's run, as long as one has the time."""
        for number in range(ROUNDS_MAX):
            for progress in page.values():
                if number < progress.page_rounds_max and progress.round_s < self.left_s:
                    yield progress

    def add_round(self, progress: Progress) -> None:
        """Raises: OutOfTime. The unfinished round then adds no figure, so that the systems keep the same rounds."""
        began_s = self.elapsed_s
        turns = []
        for system in progress.experiment.systems:
            turns.append((system, ROOT, progress.outcome))
            if self.baseline and system.startswith(OWN):
                turns.append((system, self.baseline, progress.baseline))
        found = []
        for system, checkout, outcome in reversed(turns) if progress.rounds % 2 else turns:
            if system not in outcome.failures:
                try:
                    found.append((outcome, system, self._measure(progress, system, checkout)))
                except Failed as error:
                    outcome.failures[system] = str(error)
        for outcome, system, figures in found:
            for title, value in figures.items():
                outcome.measured.setdefault(title, {}).setdefault(system, []).append(value and float(f"{value:.5g}"))
        if progress.name == sweep.NAME and found:
            progress.outcome.picture = (self.inputs / f"{sweep.NAME}.svg").read_text(encoding="utf-8")
        progress.rounds += 1
        progress.outcome.seconds = round(progress.outcome.seconds + self.elapsed_s - began_s, 1)

    def _measure(self, progress: Progress, system: str, checkout: Path) -> Figures:
        """Try again after a failure, because a port may have been taken. Raises: Failed, OutOfTime."""
        scenario, _, part = progress.name.partition(".")
        arguments = ["-P", "-m", f"benchmarks.{scenario}", part, system, str(QUICK_SCALE if self.quick else 1)]
        log = LOGS / f"{progress.name}.{system}{'' if checkout == ROOT else '.baseline'}.log"
        limit_s = PAGE_LIMIT_S if progress.comparisons else LIMIT_S
        tries_left = TRIES if checkout == ROOT else 1
        while (left_s := self.left_s) > 0:
            show_progress(f"{self.clock} {progress.name}, round {progress.rounds + 1}: {system}")
            try:
                return isolation.measure(arguments, min(limit_s, left_s), checkout, self.inputs, log)
            except Failed as error:
                if self.left_s <= 0:
                    break
                tries_left -= 1
                if not tries_left:
                    raise
                show_progress("")
                kept = log.rename(log.with_suffix(f".round-{progress.rounds + 1}.log"))
                say(f"  {system} failed, and gets another try: {error} (see {kept})")
            finally:
                show_progress("")
        raise OutOfTime


def show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)
