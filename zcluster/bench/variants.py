"""Sweeps side by side: temporary clusters that differ in some settings, and take turns at each step.

    1 caller     raft    paxos
    2 callers    paxos   raft       the order alternates, so that a drifting machine favours neither
    4 callers    raft    paxos

All clusters run from the first step to the last, and only one has a load at a time.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from zcluster.bench import balancing, engines, sweep
from zcluster.bench.loops import Load, OnProgress, Result
from zcluster.bench.report import variant_label
from zcluster.bench.sweep import Curve
from zcluster.bench.workload import KvWork, check_fits
from zcluster.config import Settings, make_settings
from zcluster.errors import InvalidInput

VARIANTS_MAX: Final = 6


class Variant(NamedTuple):
    """The settings of one cluster. `label` names those in which it differs from the others."""

    label: str
    settings: Settings


class Plan(NamedTuple):
    """A sweep of each variant.

    Attributes:
        load: that of each step, apart from its callers.
        work: None for tasks.
        mixed_tasks: use the tasks of `balancing`, not tasks that do nothing.
    """

    variants: Sequence[Variant]
    load: Load
    work: KvWork | None
    mixed_tasks: bool
    callers_max: int


def make_variants(choices: Mapping[str, Sequence[Any]], work: KvWork | None) -> list[Variant]:
    """Return a variant for each combination of the chosen values.

    Args:
        choices: a setting's name -> its values, at least one.
        work: the workload that each cluster must accept; None for tasks.

    Raises:
        InvalidInput: There are more than VARIANTS_MAX combinations, a setting is invalid, or `work` does not fit one.
    """
    varying = [name for name, values in choices.items() if len(values) > 1]
    combinations = list(itertools.islice(itertools.product(*choices.values()), VARIANTS_MAX + 1))
    if len(combinations) > VARIANTS_MAX:
        raise InvalidInput(f"a plot has at most {VARIANTS_MAX} curves; give fewer values of {' or '.join(varying)}")
    variants = []
    for combination in combinations:
        values = dict(zip(choices, combination, strict=True))
        settings = make_settings(**values)
        if work is not None:
            check_fits(settings, work)
        variants.append(Variant(variant_label(values, varying), settings))
    return variants


def run_variants(plan: Plan, curves: list[Curve], progress_of: Callable[[Curve], OnProgress]) -> Iterator[Curve]:
    """Measure the plan, and yield a curve whenever it has gained a step.

    Args:
        curves: gets a curve for each variant, and each step at once, so that an interruption loses none.
        progress_of: called before a curve's cluster starts; returns the function that gets its load's progress.

    Raises:
        Exception: The errors of starting a cluster. Failed requests are counted.
    """
    curves.extend(Curve(variant.label) for variant in plan.variants)
    with ExitStack() as opened:
        running = []
        for variant, curve in zip(plan.variants, curves, strict=True):
            on_progress = progress_of(curve)
            cluster = opened.enter_context(engines.start_private(variant.settings))
            client = opened.enter_context(cluster.connect())
            running.append(_Sweep(curve, cluster, _steps(plan, client, on_progress)))
        while running:
            for turn in list(running):
                step = next(turn.steps, None)
                if step is None:
                    running.remove(turn)
                    continue
                turn.curve.steps.append(step)
                if plan.mixed_tasks:
                    turn.curve.policy_error = balancing.policy_error(turn.cluster)
                yield turn.curve
            running.reverse()


class _Sweep(NamedTuple):
    curve: Curve
    cluster: Any
    steps: Iterator[Result]


def _steps(plan: Plan, client: Any, on_progress: OnProgress) -> Iterator[Result]:
    if not plan.mixed_tasks:
        return sweep.run_sweep(client, plan.load, plan.work, plan.callers_max, on_progress)
    return sweep.run_steps(
        lambda callers: balancing.run_mix(client, sweep.with_callers(plan.load, callers), on_progress), plan.callers_max
    )
