"""A throughput-latency curve: closed loops of 1, 2, 4, … callers until throughput no longer grows.

The loops are closed, so that each step is a steady state with at most N requests in flight. An open loop would need
rates that are not known beforehand, and above the system's capacity its latency would only reflect the length of the
run. The drawback is that a stall delays one request of each caller, not all requests that would have arrived meanwhile.

The *knee* is the step with the most throughput per latency (Kleinrock's "power"). Up to there, doubling the callers
raises throughput by a larger factor than latency. A curve whose last step still gained throughput has no knee.

`plot` draws curves, and `variants` measures several side by side.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from zcluster.bench.loops import Load, OnProgress, Result, run_load
from zcluster.bench.placement import path_of
from zcluster.bench.report import PROMISED, ms_text, stall_warning, to_json
from zcluster.bench.workload import KvWork, kv_settings, prepared_operation, run_async_tasks, task_settings
from zcluster.text.formatting import plural

GROWTH_MIN: Final = 1.05
"""A step counts as growth if it exceeds the best throughput so far by this factor. Less may be noise."""
STEPS_WITHOUT_GROWTH: Final = 2


@dataclass(slots=True)
class Curve:
    """The steps of one sweep so far.

    Attributes:
        label: the settings in which its cluster differs from those that it is compared with; empty if it is alone.
        policy_error: the last error of its cluster's balancing policy, if that has failed.
    """

    label: str
    steps: list[Result] = field(default_factory=list)
    policy_error: str | None = None


def sweep_settings(client: Any, load: Load, work: KvWork | None) -> dict[str, Any]:
    """Return the settings that the figures of `run_sweep` depend on.

    Raises:
        InvalidInput: The keys or values of `work` exceed the cluster's size limits.
    """
    if work is None:
        return task_settings(client, load)
    return kv_settings(client, load, work)


def with_callers(load: Load, callers: int) -> Load:
    return msgspec.structs.replace(load, callers=callers)


def run_sweep(
    client: Any, load: Load, work: KvWork | None, callers_max: int, on_progress: OnProgress | None = None
) -> Iterator[Result]:
    """Sweep the key-value store or, without `work`, tasks that do nothing. See `run_steps`.

    Args:
        load: The load of each step, except for its number of callers.
    """
    settings = sweep_settings(client, load, work)

    def measure(callers: int) -> Result:
        if work is None:
            return run_async_tasks(client, with_callers(load, callers), settings, on_progress)
        with prepared_operation(client, work) as operation:
            return run_load("kv", with_callers(load, callers), operation, settings, on_progress)

    return run_steps(measure, callers_max)


def run_steps(measure: Callable[[int], Result], callers_max: int) -> Iterator[Result]:
    """Measure with 1, 2, 4, … callers, at most `callers_max`; each result is handed over before the next step begins.

    Ends after STEPS_WITHOUT_GROWTH steps in a row that brought no more throughput, or one without any success.
    """
    callers = 1
    best = 0.0
    steps_without_growth = 0
    while callers <= callers_max and steps_without_growth < STEPS_WITHOUT_GROWTH:
        result = measure(callers)
        yield result
        if not result.operations:
            return
        if result.throughput_per_s > best * GROWTH_MIN:
            steps_without_growth = 0
        else:
            steps_without_growth += 1
        best = max(best, result.throughput_per_s)
        callers *= 2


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


def curve_to_json(steps: Sequence[Result]) -> dict[str, Any]:
    """Return the JSON form of one sweep.

    `steps` has each step as `to_json` writes it, without the shared settings. The top level also has the keys that
    every `bench --json` promises, with the figures of the knee, or of the peak if there is no knee.
    """
    knee = find_knee(steps)
    headline = to_json(knee or find_peak(steps))
    encoded = {key: headline[key] for key in PROMISED}
    encoded["knee"] = None
    if knee is not None:
        encoded["knee"] = {"callers": knee.callers}
    encoded["steps"] = [{key: value for key, value in to_json(step).items() if key != "settings"} for step in steps]
    return encoded


def curves_to_json(curves: Sequence[Curve]) -> dict[str, Any]:
    """Return the first curve's JSON. If the curves were compared, all of them are under `curves`, by their labels."""
    by_label = {curve.label: curve_to_json(curve.steps) | {"policy_error": curve.policy_error} for curve in curves}
    first = by_label[curves[0].label]
    if not curves[0].label:
        return first
    return first | {"curves": by_label}


STEP_TITLES: Final = f"{'callers':>7} {'operations/s':>13} {'p50 ms':>8} {'p99 ms':>8} {'max ms':>8} {'errors':>7}"


def step_line(step: Result, label: str = "") -> str:
    """Format a step as a row of the table whose header is STEP_TITLES. Its curve's label and its path follow."""
    return "   ".join(filter(None, [_step_cells(step), label, path_of(step)]))


def _step_cells(step: Result) -> str:
    if not step.operations:
        return f"{step.callers:7,} {'no result':>13} {'-':>8} {'-':>8} {'-':>8} {step.errors:7,}"
    latency = step.latency
    return (
        f"{step.callers:7,} {step.throughput_per_s:13,.0f} {ms_text(latency.p50):>8} {ms_text(latency.p99):>8}"
        f" {ms_text(latency.max):>8} {step.errors:7,}"
    )


def stall_warnings(curves: Sequence[Curve]) -> list[str]:
    """Return a warning for each step that has stalled."""
    warnings = []
    for curve in curves:
        for step in curve.steps:
            if warning := stall_warning(step):
                name = ", ".join(filter(None, [curve.label, plural(step.callers, "caller")]))
                warnings.append(f"{name}: {warning}")
    return warnings


def summary_lines(curves: Sequence[Curve]) -> list[str]:
    """Summarize each curve: its knee, and the cost of its peak throughput."""
    lines = []
    for curve in curves:
        if curve.label:
            lines.append(curve.label)
            lines += [f"  {line}" for line in _knee_lines(curve.steps)]
        else:
            lines += _knee_lines(curve.steps)
    return lines


def _knee_lines(steps: Sequence[Result]) -> list[str]:
    knee = find_knee(steps)
    peak = find_peak(steps)
    if not peak.operations:
        return ["no result"]
    if knee is None:
        advice = "no knee: throughput was still rising; to find its limit, raise --callers-max"
        return [advice, f"last  {_figures(peak)}"]
    if knee is peak:
        return [f"knee  {_figures(knee)}"]
    return [f"knee  {_figures(knee)}", f"peak  {_figures(peak)}"]


def _figures(step: Result) -> str:
    callers = plural(step.callers, "caller")
    waits = f"p50 {ms_text(step.latency.p50)}, p99 {ms_text(step.latency.p99)} ms"
    return ", ".join(filter(None, [f"{callers}: {step.throughput_per_s:,.0f}/s", waits, path_of(step)]))
