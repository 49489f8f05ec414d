"""What a scenario is made of, and what a run stores: experiments, their targets, and their figures."""

from __future__ import annotations

import importlib
import json
import math
import statistics
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

SCENARIOS = (
    *("store", "backup", "tasks", "cached_reads", "streams", "jobs", "map_reduce", "startup", "failover"),
    *("coordination", "costs", "recovery", "pipelines", "services", "gateway", "adapters", "hosts", "durability"),
    *("policies", "grid", "programs", "ported", "skew", "workers", "links", "sweep"),
)
"""The modules that have `EXPERIMENTS`."""
OWN, ONE_NODE, PAXOS = "zcluster", "zcluster-1", "zcluster-paxos"
"""The name of every variant of zcluster begins with `OWN`. The others are peers."""
ETCD, REDIS = "etcd", "Redis"
ROUNDS = 3
"""Of an experiment that `--only` names."""
QUICK_SCALE = 0.1
SLOWER = 1.1
"""A figure has become slower if it is worse by this factor, and every round is worse than all of the baseline's."""

Figures = dict[str, float | None]
"""The figures of one round of one system, by title. None means that the awaited event did not happen in time.

More is better if the title contains "per second", and worse otherwise.
"""
Measured = dict[str, dict[str, list[float | None]]]
"""The values of all rounds, by title and then by system. Values at the same index are from the same round."""


class Target(NamedTuple):
    """A bound on a figure, or on its ratio to `reference`. Both are (title, system), and from the same run.

    `bin/benchmarks` prints a verdict on each. `--only targets` selects the experiments that have a `main` target.
    """

    name: str
    figure: tuple[str, str]
    reference: tuple[str, str] | None
    bound: float
    main: bool = False

    @property
    def at_most(self) -> bool:
        return not more_is_better(self.figure[0])


def beside(title: str, peer: str, bound: float, system: str = OWN, main: bool = False) -> Target:
    """Return a bound on the ratio of one figure between two systems."""
    return Target(title, (title, system), (title, peer), bound, main)


def limits(bounds: Mapping[str, float], main: bool = False) -> list[Target]:
    """Return bounds on zcluster's own figures, which are given by title."""
    return [Target(title, (title, OWN), None, bound, main) for title, bound in bounds.items()]


class Experiment(NamedTuple):
    """`measure` takes one of `systems`, and the factor for its sizes and durations. It runs in a process of its own."""

    measure: Callable[[str, float], Figures]
    systems: Sequence[str]
    rounds: int = ROUNDS
    targets: Sequence[Target] = ()

    @property
    def is_main(self) -> bool:
        return any(target.main for target in self.targets)


class Run(msgspec.Struct):
    """The conditions of one run.

    Attributes:
        is_modified: whether zcluster/ had uncommitted changes, or has changed during the run.
        sync_us: the median time of a small write and its sync, on the disk that all systems use.
        other_cores: the mean number of cores that other programs have used during the run.
        source_tree: git's hash of zcluster/, which all commits with the same source share.
    """

    started: str
    commit: str
    is_modified: bool
    machine: str
    sync_us: float
    python: str
    peers: str
    quick: bool = False
    minutes: float = 0.0
    other_cores: float = 0.0
    release: str = ""
    source_tree: str = ""


class Outcome(msgspec.Struct, omit_defaults=True):
    """What one experiment found.

    Attributes:
        failures: the reason for each system that has left the experiment. The figures of its earlier rounds remain.
        picture: what the experiment has written to NAME.svg in the directory of inputs.
        seconds: the time that all its rounds took.
    """

    measured: Measured = {}
    failures: dict[str, str] = {}
    picture: str = ""
    seconds: float = 0.0


Outcomes = dict[str, Outcome]
"""By the experiment's name."""


class Results(msgspec.Struct):
    """Everything that the page is written from. `run` is None before the first run."""

    run: Run | None = None
    outcomes: Outcomes = {}


def all_experiments() -> dict[str, Experiment]:
    """Return the experiments by their names, SCENARIO.EXPERIMENT. Those with main targets come first."""
    found = {
        f"{scenario}.{name}": experiment
        for scenario in SCENARIOS
        for name, experiment in importlib.import_module(f"benchmarks.{scenario}").EXPERIMENTS.items()
    }
    return dict(sorted(found.items(), key=lambda item: not item[1].is_main))


def measure_one(experiments: Mapping[str, Experiment]) -> None:
    """Be the program `python -m benchmarks.SCENARIO EXPERIMENT SYSTEM [SCALE [FILE]]`, which writes JSON."""
    name, system, scale, path = [*sys.argv[1:], None, None, None, None][:4]
    if name not in experiments or system not in experiments[name].systems:
        choices = "".join(f"\n  {each} {'|'.join(experiments[each].systems)}" for each in experiments)
        sys.exit(f"name an experiment and a system, or use bin/benchmarks:{choices}")
    figures = experiments[name].measure(system, float(scale or 1))
    with open(path or sys.stdout.fileno(), "w", encoding="utf-8") as file:
        print(json.dumps(figures, ensure_ascii=False, indent=1), file=file)


def more_is_better(title: str) -> bool:
    return "per second" in title


def _numbers(values: Sequence[float | None]) -> list[float]:
    return [math.inf if value is None else value for value in values]


def middle(measured: Measured, title: str, system: str) -> float | None:
    """Return the median over the rounds, or None if the figure was not measured."""
    values = measured.get(title, {}).get(system)
    return statistics.median(_numbers(values)) if values else None


def cell(value: float | None) -> str:
    if value is None:
        return ""
    if value == math.inf:
        return "not in time"
    return f"{value:,.{0 if value >= 100 or value % 1 == 0 else 1 if value >= 10 else 2}f}"


def cell_with_spread(measured: Measured, title: str, system: str) -> str:
    """Format the median, and how far the furthest round is from it. Where no percentage can say that, add the range."""
    median = middle(measured, title, system)
    rounds = _numbers(measured.get(title, {}).get(system, []))
    if len(set(rounds)) < 2:
        return cell(median)
    if median == 0 or math.inf in rounds:
        return f"{cell(median)} ({cell(min(rounds))} to {cell(max(rounds))})"
    return f"{cell(median)}±{max(abs(value - median) for value in rounds) / median:.0%}"


def score(target: Target, measured: Measured) -> float | None:
    """Return the value that the target bounds: a ratio, or the figure itself. None means that a figure is missing."""
    figure = middle(measured, *target.figure)
    reference = middle(measured, *target.reference) if target.reference else None
    if figure is None or (target.reference and not reference):
        return None
    return figure / (reference or 1)


def slower(measured: Measured, baseline: Measured) -> Iterator[str]:
    """Describe each figure that has become clearly worse."""
    for title, by_system in baseline.items():
        for system, rounds in by_system.items():
            if system not in measured.get(title, {}):
                continue
            now, before = _numbers(measured[title][system]), _numbers(rounds)
            lower, higher = (now, before) if more_is_better(title) else (before, now)
            if max(lower) < min(higher) and statistics.median(lower) * SLOWER < statistics.median(higher):
                change = f"{cell(statistics.median(before))} -> {cell(statistics.median(now))}"
                yield f"{title} ({system}): {change}{', in a single round' if len(now) == 1 else ''}"
