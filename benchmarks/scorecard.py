"""Scenarios that consist of several experiments: choosing and running them, and comparing their figures to targets."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from common import alternate, median, options, say, say_table, verdict

Figures = dict[str, float | None]
"""The figures of one round of one system, by title. None means that the awaited event did not happen in time."""
Measured = dict[str, dict[str, list[float | None]]]
"""The values of all rounds, by title and then by system."""


class Experiment(NamedTuple):
    """`measure` takes the name of one of `systems`. With `once`, it runs in the first round only."""

    measure: Callable[[str], Figures]
    systems: Sequence[str]
    once: bool = False


class Target(NamedTuple):
    """A bound on a figure, or on its ratio to `reference`. Both are given as (title, system)."""

    name: str
    figure: tuple[str, str]
    reference: tuple[str, str] | None
    bound: float
    at_most: bool = False


def parser_for(
    description: str, experiments: Sequence[str], systems: Sequence[str], timed: bool = True
) -> argparse.ArgumentParser:
    """Return the options of a scenario. If it is `timed`, each measurement runs for a time that the user can set."""
    parser = options(description, rounds=3)
    parser.add_argument("--only", nargs="+", choices=experiments, default=experiments, help="the experiments to run")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems, help="the systems to measure")
    if timed:
        parser.add_argument("--seconds", type=float, default=2.0, help="the duration of one measurement")
    return parser


def run(experiments: Mapping[str, Experiment], names: Sequence[str], systems: Sequence[str], rounds: int) -> Measured:
    measured: Measured = {}
    for name in names:
        experiment, began = experiments[name], time.monotonic()
        contestants = {each: partial(experiment.measure, each) for each in experiment.systems if each in systems}
        for system, outcomes in alternate(1 if experiment.once else rounds, contestants).items():
            for figures in outcomes:
                for title, value in figures.items():
                    measured.setdefault(title, {}).setdefault(system, []).append(value)
        say(f"  measured {name} in {time.monotonic() - began:.0f} s")
    return measured


def rate(call: Callable[[], object], seconds: float) -> float:
    """Repeat a call for `seconds`, and return the calls per second."""
    count, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        call()
        count += 1
    return count / elapsed


def _median(values: Sequence[float | None]) -> float:
    return median([math.inf if value is None else value for value in values])


def _cell(values: Sequence[float | None] | None) -> str:
    if values is None:
        return ""
    value = _median(values)
    return "not in time" if value == math.inf else f"{value:,.{0 if value >= 100 else 2}f}"


def say_results(measured: Measured, targets: Sequence[Target]) -> None:
    """Print the medians, and then every target whose figures were measured."""
    systems = list(dict.fromkeys(system for by_system in measured.values() for system in by_system))
    say("")
    say_table([["", *systems], *([title, *map(_cell, map(row.get, systems))] for title, row in measured.items())])
    say("")
    medians = {(title, system): _median(values) for title, row in measured.items() for system, values in row.items()}
    for target in targets:
        if target.figure in medians and target.reference in (None, *medians):
            reached = medians[target.figure] / (medians[target.reference] if target.reference else 1)
            unit = " x" if target.reference else ""
            say(f"  {target.name}: {reached:,.2f}{unit} -> {verdict(reached, target.bound, target.at_most)}")
