"""A throughput-latency curve: closed loops of 1, 2, 4, … callers until throughput no longer grows.

The loops are closed, so that each step is a steady state with at most N requests in flight. An open loop would need
rates that are not known beforehand, and above the system's capacity its latency would only reflect the length of the
run. The drawback is that a stall delays one request of each caller, not all requests that would have arrived meanwhile.

The *knee* is the step with the most throughput per latency (Kleinrock's "power"). Up to there, doubling the callers
raises throughput by a larger factor than latency. A curve whose last step still gained throughput has no knee.

With objectives, `rate_search` measures open loops instead, and its steps are rates.

Throughput can still double beyond the knee. So `plot` marks the *saturation*: the step beyond which only latency grows.

Noise must not end a sweep. A step that is fast by chance hides the growth of the next ones, so the best step is
measured again. Curves that are compared go on together, because a curve that ends earlier looks slower.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster.base.text.formatting import plural, width
from zcluster.bench import balancing, variants
from zcluster.bench.caveats import caveats_of
from zcluster.bench.loops import Load, OnProgress, Result
from zcluster.bench.placement import path_of
from zcluster.bench.recorder import share_of
from zcluster.bench.report import PROMISED, TITLES, Objective, ms_text, stall_warning, to_json
from zcluster.bench.rounds import median_result
from zcluster.bench.timeline import read_events
from zcluster.bench.variants import OwnTasks, Variant, Work
from zcluster.bench.workload import run_async_tasks, start_runners, task_settings

GROWTH_MIN: Final = 1.05
"""A step counts as growth if it exceeds the best throughput so far by this factor. Less may be noise."""
STEPS_WITHOUT_GROWTH: Final = 2
RETRIES: Final = 2
"""The step that would end a curve's growth gets so many more tries: a checkpoint can slow two steps in a row."""
COLLAPSED: Final = 0.7
SATURATED: Final = 0.9
"""The share of the peak throughput that a saturated step has."""

Measure = Callable[[int], Result]
"""Runs one load with this number of callers, or at this rate."""


def intensity(step: Result) -> int:
    """Return what a sweep raises from step to step: the rate of an open loop, or else the callers."""
    return int(step.settings.get("rate") or step.callers)


def intensity_text(step: Result) -> str:
    return f"{intensity(step):,}/s" if step.mode == "open" else plural(step.callers, "caller")


@dataclass(slots=True)
class Curve:
    """The steps of one sweep so far.

    Attributes:
        label: the settings in which its cluster differs from those that it is compared with; empty if it is alone.
        steps: one for each `intensity`, in rising order. A step of several rounds has their medians.
        policy_error: the last error of its cluster's balancing policy, if that has failed.
        rounds: the measurements of each step, by its intensity.
        repeated: the intensities that have been measured again.
        skipped: the callers of a repeat, or of a step taken only for another curve, whose requests all outlasted it.
        objectives: those of a search for a rate.
        misses: for each rate of a search, why each try has missed the objectives, or "" if it has met them.
    """

    label: str
    steps: list[Result] = field(default_factory=list)
    policy_error: str | None = None
    caveats: list[str] = field(default_factory=list)
    rounds: dict[int, Sequence[Result]] = field(default_factory=dict)
    repeated: set[int] = field(default_factory=set)
    skipped: set[int] = field(default_factory=set)
    objectives: Sequence[Objective] = ()
    misses: dict[int, list[str]] = field(default_factory=dict)

    def put(self, rounds: Sequence[Result]) -> Result:
        """Make a step of these rounds, and return it. It replaces an earlier step of the same intensity."""
        step = step_of(rounds)
        if intensity(step) in self.rounds:
            self.repeated.add(intensity(step))
        self.rounds[intensity(step)] = rounds
        self.steps = sorted({intensity(each): each for each in (*self.steps, step)}.values(), key=intensity)
        return step

    def why_missed(self, step: Result) -> str:
        """Say why a step of a search has missed the objectives, or return "" if it has met them."""
        return self.misses.get(intensity(step), ["it was cut short"])[-1]

    @property
    def next_callers(self) -> int:
        return 1 << len(self.steps)

    @property
    def failed_step(self) -> Result | None:
        """The step that has completed no request, and so has ended the curve. A search goes on below such a step."""
        if self.objectives:
            return None
        return next((step for step in self.steps if not step.operations), None)


def step_of(rounds: Sequence[Result]) -> Result:
    """Merge the rounds of a step. If one has completed nothing, the step has failed."""
    return median_result([each for each in rounds if not each.operations] or rounds)


def measurer(
    curve: Curve, directory: Path, client: Any, load: Load, work: Work, on_progress: OnProgress | None = None
) -> Measure:
    """Return the function that runs `load` at any intensity. It adds each run's caveats to the curve."""

    def measure(amount: int) -> Result:
        step = msgspec.structs.replace(load, **{"callers" if load.rate is None else "rate": amount})
        if work is OwnTasks.NOOP:  # one caller must use the same calls as many
            result = run_async_tasks(client, step, task_settings(client, step), on_progress)
        else:
            result = variants.run_work(client, step, work, on_progress)
        curve.caveats += caveats_of(result, directory, read_events(directory))
        return result

    if work is OwnTasks.NOOP:
        start_runners(client)
    return measure


@contextmanager
def temporary_turns(
    chosen: Sequence[Variant], curves: Sequence[Curve], progress_of: Callable[[Curve], OnProgress]
) -> Iterator[list[tuple[Curve, Measure]]]:
    """Run a temporary cluster for each variant, and provide its curve with the function that measures it.

    `progress_of` is called before a curve's cluster starts, and returns the function that gets its load's progress.
    """

    def measure_variant(variant: Variant, curve: Curve, cluster: Any, measure: Measure, amount: int) -> Result:
        result = measure(amount)
        if variant.work is OwnTasks.MIXED:
            curve.policy_error = balancing.policy_error(cluster)
        return msgspec.structs.replace(result, settings=variant.chosen_settings() | result.settings)

    with ExitStack() as opened:
        turns: list[tuple[Curve, Measure]] = []
        for variant, curve in zip(chosen, curves, strict=True):
            on_progress = progress_of(curve)
            cluster = opened.enter_context(variants.start_private(variant.settings))
            client = opened.enter_context(cluster.connect())
            measure = measurer(curve, cluster.directory, client, variant.load, variant.work, on_progress)
            turns.append((curve, partial(measure_variant, variant, curve, cluster, measure)))
        yield turns


def run_steps(
    turns: Sequence[tuple[Curve, Measure]], callers_max: int, rounds: int = 1
) -> Iterator[tuple[Curve, Result]]:
    """Measure the curves with 1, 2, 4, … callers, and yield each new or repeated step as soon as its curve has it.

    The curves take turns, in an order that is reversed at each round.
    """
    curves = [curve for curve, _ in turns]
    order = list(enumerate(turns))
    while any(loads := _next_loads(curves, callers_max)):
        measured: list[list[Result]] = [[] for _ in turns]
        for _ in range(rounds):
            for number, (curve, measure) in order:
                if loads[number]:
                    measured[number].append(measure(loads[number]))
                if len(measured[number]) < rounds:
                    continue
                step = step_of(measured[number])
                is_extra = step.callers in curve.rounds or not _is_growing(curve.steps)
                if is_extra and not step.operations and not step.errors:
                    curve.skipped.add(step.callers)
                else:
                    yield curve, curve.put(_retried(curve, measured[number], measure))
            order.reverse()


def _next_loads(curves: Sequence[Curve], callers_max: int) -> list[int]:
    """Return the callers with which each curve is measured next, or 0 for a curve that waits or has ended."""
    growing = [curve.next_callers for curve in curves if curve.failed_step is None and _is_growing(curve.steps)]
    wanted = max((callers for callers in growing if callers <= callers_max), default=0)
    loads = []
    for curve in curves:
        if curve.failed_step is not None:
            loads.append(0)
        elif wanted:
            can_go_on = _is_growing(curve.steps) or not _is_overloaded(curve)
            loads.append(curve.next_callers if can_go_on and curve.next_callers <= wanted else 0)
        else:
            best = find_peak(curve.steps).callers
            loads.append(0 if best in curve.repeated | curve.skipped else best)
    return loads


def _is_growing(steps: Sequence[Result]) -> bool:
    """Return whether one of the last STEPS_WITHOUT_GROWTH steps has clearly exceeded all steps before it."""
    rates = [step.throughput_per_s for step in steps]
    last = range(len(rates) - STEPS_WITHOUT_GROWTH, len(rates))
    return any(index < 1 or rates[index] > GROWTH_MIN * max(rates[:index]) for index in last)


def _is_overloaded(curve: Curve) -> bool:
    """Return whether the median request has outlasted the last step. More callers would only make the steps longer."""
    last = curve.steps[-1]
    duration_s = last.settings.get("duration_s") or math.inf
    return last.latency.p50 > duration_s * 1e6 or curve.next_callers in curve.skipped


def _retried(curve: Curve, rounds: list[Result], measure: Measure) -> list[Result]:
    """Return the rounds of a step. If a new step ends its curve's growth, the first retry that grows replaces them."""
    step = step_of(rounds)
    if step.operations and step.callers == curve.next_callers and _is_growing(curve.steps):
        for _ in range(0 if _is_growing([*curve.steps, step]) else RETRIES):
            again = [measure(step.callers) for _ in rounds]
            if _is_growing([*curve.steps, step_of(again)]):
                return again
    return rounds


def successful(steps: Sequence[Result]) -> list[Result]:
    """Return the steps that have completed a request."""
    return [step for step in steps if step.operations]


def find_peak(steps: Sequence[Result]) -> Result:
    """Return the step with the highest throughput; without any success the first one."""
    return max(steps, key=lambda step: step.throughput_per_s)


def find_knee(steps: Sequence[Result]) -> Result | None:
    """Return the step with the highest throughput / median latency, or None unless throughput has stopped rising."""
    measured = successful(steps)
    if len(measured) < 2:
        return None
    if measured[-1].throughput_per_s > find_peak(measured[:-1]).throughput_per_s * GROWTH_MIN:
        return None
    return max(measured, key=lambda step: step.throughput_per_s / step.latency.p50)


def find_saturation(steps: Sequence[Result]) -> Result | None:
    """Return the first step with nearly the peak throughput, if enough steps after it confirm the peak."""
    if find_knee(steps) is None:
        return None
    for step in successful(steps)[:-STEPS_WITHOUT_GROWTH]:
        if step.throughput_per_s >= SATURATED * find_peak(steps).throughput_per_s:
            return step
    return None


def saturation_text(curve: Curve) -> str:
    """Say how much load the cluster takes. A fall is named only if all rounds of the last step have it."""
    steps = successful(curve.steps)
    if not steps:
        return "no result"
    step = find_saturation(steps)
    peak_per_s = find_peak(steps).throughput_per_s
    if step is None:
        return f"at least {peak_per_s:,.0f}/s: saturation not reached by {plural(steps[-1].callers, 'caller')}"
    text = f"about {step.throughput_per_s:,.0f}/s: beyond {plural(step.callers, 'caller')}, only latency grows"
    if find_peak(curve.rounds.get(steps[-1].callers, steps[-1:])).throughput_per_s >= COLLAPSED * peak_per_s:
        return text
    return f"{text}, and throughput falls to {steps[-1].throughput_per_s / peak_per_s:.0%}"


def curve_to_json(steps: Sequence[Result], rounds: Mapping[int, Sequence[Result]] = {}) -> dict[str, Any]:
    """Return the JSON form of one sweep.

    `steps` has each step as `to_json` writes it, without the shared settings, and its `rounds` if it has several. The
    top level also has the keys that every `bench --json` promises, with the figures of the knee, or of the peak if
    there is no knee.
    """
    knee = find_knee(steps)
    headline = to_json(knee or find_peak(steps))
    encoded = {key: headline[key] for key in PROMISED}
    encoded["knee"] = None
    if knee is not None:
        encoded["knee"] = {"callers": knee.callers}
    saturation = find_saturation(steps)
    encoded["saturation"] = None if saturation is None else {"callers": saturation.callers}
    return encoded | {"steps": steps_to_json(steps, rounds)}


def steps_to_json(steps: Sequence[Result], rounds: Mapping[int, Sequence[Result]]) -> list[dict[str, Any]]:
    encoded = list(map(_without_settings, steps))
    for step, fields in zip(steps, encoded, strict=True):
        if len(several := rounds.get(intensity(step), ())) > 1:
            fields["rounds"] = list(map(_without_settings, several))
    return encoded


def _without_settings(result: Result) -> dict[str, Any]:
    return {key: value for key, value in to_json(result).items() if key != "settings"}


def _percentiles_shown(objectives: Sequence[Objective]) -> list[str]:
    return sorted({"p50", "p99", "max", *(objective.percentile for objective in objectives)}, key=share_of)


def step_titles(objectives: Sequence[Objective] = ()) -> str:
    waits = "".join(f" {f'{TITLES.get(name, name)} ms':>8}" for name in _percentiles_shown(objectives))
    return f"{'rate' if objectives else 'callers':>7} {'operations/s':>13}{waits} {'errors':>7}"


def step_line(curve: Curve, step: Result, columns: int = 0) -> str:
    """Format a step as a row below `step_titles`. Notes such as its curve's label follow."""
    lines = [_step_cells(step, _percentiles_shown(curve.objectives))]
    rates = [each.throughput_per_s for each in curve.rounds[intensity(step)]]
    notes = [curve.label, path_of(step)]
    if curve.objectives:
        notes.insert(0, "missed" if curve.why_missed(step) else "met   ")
    if len(rates) > 1:
        notes.append(f"rounds: {min(rates):,.0f} to {max(rates):,.0f}/s")
    if intensity(step) in curve.repeated:
        notes.append("replaces the earlier row")
    for note in filter(None, notes):
        if columns and width(f"{lines[-1]}   {note}") > columns:
            lines.append(" " * len("callers"))
        lines[-1] += f"   {note}"
    return "\n".join(line.rstrip() for line in lines)


def _step_cells(step: Result, percentiles: Sequence[str]) -> str:
    rate = "no result"
    waits = ["-"] * len(percentiles)
    if step.operations:
        rate = f"{step.throughput_per_s:,.0f}"
        waits = [ms_text(step.latency.percentiles()[name]) for name in percentiles]
    return f"{intensity(step):7,} {rate:>13}{''.join(f' {wait:>8}' for wait in waits)} {step.errors:7,}"


def stall_warnings(curves: Sequence[Curve]) -> list[str]:
    """Return a warning for each step that has stalled."""
    warnings = []
    for curve in curves:
        for step in curve.steps:
            if warning := stall_warning(step):
                name = ", ".join(filter(None, [curve.label, intensity_text(step)]))
                warnings.append(f"{name}: {warning}")
    return warnings


def summary_lines(curves: Sequence[Curve]) -> list[str]:
    """Summarize each curve: first the load that it takes, then its knee and the cost of its peak throughput."""
    lines = []
    for curve in curves:
        if curve.label:
            lines.append(curve.label)
            lines += [f"  {line}" for line in _knee_lines(curve)]
        else:
            lines += _knee_lines(curve)
    return lines


def _knee_lines(curve: Curve) -> list[str]:
    steps = curve.steps
    knee = find_knee(steps)
    peak = find_peak(steps)
    answer = saturation_text(curve)
    if not peak.operations:
        return [answer]
    saturation = find_saturation(steps)
    if saturation is None:
        limit = "--requests" if 0 < peak.settings.get("requests", 0) < 2 * steps[-1].callers else "--callers-max"
        answer += f"; raise {limit}"
    if knee is None:
        return [answer, f"last  {_figures(peak)} (no knee: throughput was still rising)"]
    if saturation is None:
        return [answer, f"peak  {_figures(peak)} (no knee: throughput may still rise)"]
    lines = [answer, f"knee  {_figures(knee)} (the most throughput per latency)"]
    return lines if knee is peak else [*lines, f"peak  {_figures(peak)}"]


def _figures(step: Result) -> str:
    callers = plural(step.callers, "caller")
    waits = f"p50 {ms_text(step.latency.p50)}, p99 {ms_text(step.latency.p99)} ms"
    return ", ".join(filter(None, [f"{callers}: {step.throughput_per_s:,.0f}/s", waits, path_of(step)]))
