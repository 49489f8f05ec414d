"""A throughput-latency curve: closed loops of 1, 2, 4, … callers until throughput no longer grows, and its picture.

Closed, because each step is then a state that the system can be in for good: N requests are under way, never more. An
open loop would need rates that are not known beforehand, and above what the system can do its latency only tells how
long it was measured. The price: a stall is paid once by each caller, not by all who would have come meanwhile.

The *knee* is the step with the most throughput per latency (Kleinrock's "power"): as far as there, doubling the callers
brings more throughput than waiting, in proportion.

    latency, ms │                 both axes are logarithmic: the steps double, so they lie evenly apart,
                │        ╭ p99    and the knee is where the lines turn upwards
                │ ──────╯╭ p50
                └───────────── operations/s
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from html import escape
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.bench.loops import Load, OnProgress, Result, run_load
from zcluster.bench.report import PROMISED, ms_text, to_json
from zcluster.bench.workload import KvWork, kv_settings, noop, prepared_operation, task_settings

GROWTH_MIN: Final = 1.05
"""Of the best throughput so far: a step that brings less has brought nothing that could not be chance."""
STEPS_WITHOUT_GROWTH: Final = 2


def run_sweep(
    client: Any, load: Load, work: KvWork | None, callers_max: int, on_progress: OnProgress | None = None
) -> Iterator[Result]:
    """`run_steps` over the key-value store, or with no `work` over tasks that do nothing.

    Args:
        load: of each step, but for its callers.
    """
    settings = task_settings(client, load) if work is None else kv_settings(client, load, work)
    kind = "tasks" if work is None else "kv"

    def measure(callers: int) -> Result:
        prepared = nullcontext(lambda: client.aio.submit(noop)) if work is None else prepared_operation(client, work)
        with prepared as operation:
            return run_load(kind, msgspec.structs.replace(load, callers=callers), operation, settings, on_progress)

    return run_steps(measure, callers_max)


def run_steps(measure: Callable[[int], Result], callers_max: int) -> Iterator[Result]:
    """Measure with 1, 2, 4, … callers, at most `callers_max`; each result is handed over before the next step begins.

    Ends after STEPS_WITHOUT_GROWTH steps in a row that brought no more throughput, or one without any success.
    """
    callers, best, idle = 1, 0.0, 0
    while callers <= callers_max and idle < STEPS_WITHOUT_GROWTH:
        result = measure(callers)
        yield result
        if not result.operations:
            return
        idle = 0 if result.throughput_per_s > best * GROWTH_MIN else idle + 1
        best = max(best, result.throughput_per_s)
        callers *= 2


def find_knee(steps: Sequence[Result]) -> Result:
    """The step with the highest throughput / median latency; without any success the first one."""
    return max(steps, key=lambda step: step.throughput_per_s / step.latency.p50 if step.latency.p50 else 0.0)


def curve_to_json(steps: Sequence[Result]) -> dict[str, Any]:
    """`steps`: each as by `to_json`, without the settings, which they share. On top of these the keys of every
    `bench --json`, for programs that know no others: those of the knee.
    """
    knee = to_json(find_knee(steps))
    return {
        **{key: knee[key] for key in PROMISED},
        "knee": {"callers": knee["callers"]},
        "steps": [{key: value for key, value in to_json(step).items() if key != "settings"} for step in steps],
    }


STEP_TITLES: Final = f"{'callers':>7} {'operations/s':>13} {'p50 ms':>8} {'p99 ms':>8} {'errors':>7}"


def step_line(step: Result) -> str:
    """Below STEP_TITLES."""
    latency = step.latency
    return (
        f"{step.callers:7,} {step.throughput_per_s:13,.0f} {ms_text(latency.p50):>8} {ms_text(latency.p99):>8}"
        f" {step.errors:7,}"
    )


def knee_line(steps: Sequence[Result]) -> str:
    """Summarize the curve: its knee, and the cost of the peak throughput."""
    knee, best = find_knee(steps), max(steps, key=lambda step: step.throughput_per_s)
    lines = [f"knee  {_figures(knee)}"]
    if best is not knee:
        lines.append(f"peak  {_figures(best)}")
    return "\n".join(lines)


def _figures(step: Result) -> str:
    callers = f"{step.callers:,} caller{'s' * (step.callers != 1)}"
    waits = f"p50 {ms_text(step.latency.p50)}, p99 {ms_text(step.latency.p99)} ms"
    return f"{callers}: {step.throughput_per_s:,.0f}/s, {waits}"


# -- the picture: one SVG file that needs nothing else, or characters for a terminal ----------------------------------


WIDTH: Final = 760
HEIGHT: Final = 440
LEFT, RIGHT, TOP, BOTTOM = 64, 730, 72, 388
"""Of the area between the axes."""
ROOM_BELOW: Final = 0.8
"""So that the lowest points' callers do not lie on the axis."""
COLUMNS: Final = 64
LINES: Final = 12

STYLE: Final = """
  text { font: 12px system-ui, sans-serif; fill: #57606a } .name { font-weight: 600 }
  .title { font-size: 15px; font-weight: 600; fill: #1f2328 } .paper { fill: #ffffff }
  .grid { stroke: #e3e7eb } .axis { stroke: #8c959f } .knee { stroke: #8c959f; stroke-dasharray: 4 4 }
  polyline { fill: none; stroke-width: 2; stroke-linejoin: round }
  polyline.p50 { stroke: #0969da } circle.p50, text.p50 { fill: #0969da }
  polyline.p99 { stroke: #bc4c00 } circle.p99, text.p99 { fill: #bc4c00 }
  @media (prefers-color-scheme: dark) {
    text { fill: #9198a1 } .title { fill: #f0f6fc } .paper { fill: #0d1117 }
    .grid { stroke: #21262d } .axis, .knee { stroke: #656c76 }
    polyline.p50 { stroke: #58a6ff } circle.p50, text.p50 { fill: #58a6ff }
    polyline.p99 { stroke: #f0883e } circle.p99, text.p99 { fill: #f0883e }
  }
"""


class Scale(NamedTuple):
    """From values between `low` and `high` (both above 0) to places between `begin` and `end`, by their logarithm."""

    low: float
    high: float
    begin: float
    end: float

    def __call__(self, value: float) -> float:
        share = math.log(value / self.low) / math.log(self.high / self.low)
        return self.begin + share * (self.end - self.begin)


def ticks(low: float, high: float) -> list[float]:
    """1, 2, 5, 10, … from the last one not above `low` to the first one not below `high`; at least two.

    >>> ticks(3, 40), ticks(0.5, 0.5)
    ([2.0, 5.0, 10.0, 20.0, 50.0], [0.5, 1.0])
    """
    decades = range(math.floor(math.log10(low)) - 1, math.ceil(math.log10(high)) + 2)
    every = [float(f"{digit}e{decade}") for decade in decades for digit in (1, 2, 5)]
    first = max(index for index, value in enumerate(every) if value <= low)
    last = min(index for index, value in enumerate(every) if value >= high)
    return every[first : max(last, first + 1) + 1]


def _ranges(steps: Sequence[Result]) -> tuple[list[float], list[float]]:
    """The ticks of operations a second, and those of milliseconds."""
    rates = [step.throughput_per_s for step in steps]
    waits = [us / 1000 for step in steps for us in (step.latency.p50, step.latency.p99)]
    return ticks(min(rates), max(rates)), ticks(min(waits) * ROOM_BELOW, max(waits))


def to_svg(steps: Sequence[Result], knee: Result, title: str, conditions: str) -> str:
    """The curve of those steps that had any success; the knee must be among them.

    Args:
        title, conditions: the two lines on top; any text.
    """
    shown = [step for step in steps if step.operations]
    rates, waits = _ranges(shown)
    x, y = Scale(rates[0], rates[-1], LEFT, RIGHT), Scale(waits[0], waits[-1], BOTTOM, TOP)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}">',
        f"<style>{STYLE}</style>",
        f'<rect class="paper" width="{WIDTH}" height="{HEIGHT}"/>',
        _text(16, 26, title, "title"),
        _text(16, 45, conditions),
        *_axes(rates, waits, x, y),
        _line(x(knee.throughput_per_s), TOP, x(knee.throughput_per_s), BOTTOM, "knee"),
        _text(x(knee.throughput_per_s), TOP - 6, "knee", anchor="middle"),
    ]
    for name in ("p99", "p50"):
        places = [(x(step.throughput_per_s), y(getattr(step.latency, name) / 1000)) for step in shown]
        parts.append(f'<polyline class="{name}" points="{" ".join(f"{a:.1f},{b:.1f}" for a, b in places)}"/>')
        parts += [_point(step, name, *place) for step, place in zip(shown, places, strict=True)]
        parts.append(_text(places[0][0], places[0][1] - 10, name, f"name {name}", anchor="middle"))
    before = 0.0
    for step in shown:
        across, down = x(step.throughput_per_s), y(step.latency.p50 / 1000)
        if step.throughput_per_s >= before:
            parts.append(_text(across + 6, down + 15, f"{step.callers:,}"))
        else:  # the line turns back: what is to the right of this point is its own beginning
            parts.append(_text(across - 8, down + 4, f"{step.callers:,}", anchor="end"))
        before = step.throughput_per_s
    return "\n".join([*parts, "</svg>"]) + "\n"


def _axes(rates: list[float], waits: list[float], x: Scale, y: Scale) -> list[str]:
    parts = []
    for value in waits:
        parts.append(_line(LEFT, y(value), RIGHT, y(value), "grid"))
        parts.append(_text(LEFT - 8, y(value) + 4, f"{value:g}", anchor="end"))
    for value in rates:
        parts.append(_line(x(value), BOTTOM, x(value), BOTTOM + 5, "axis"))
        parts.append(_text(x(value), BOTTOM + 19, f"{value:,.10g}", anchor="middle"))
    return [
        *parts,
        _line(LEFT, BOTTOM, RIGHT, BOTTOM, "axis"),
        _text(
            (LEFT + RIGHT) / 2,
            HEIGHT - 12,
            "throughput, operations/s; labels show the number of callers",
            anchor="middle",
        ),
        f'<text transform="translate(18 {(TOP + BOTTOM) / 2}) rotate(-90)" text-anchor="middle">latency, ms</text>',
    ]


def _point(step: Result, name: str, x: float, y: float) -> str:
    """With what a mouse over it shows."""
    figures = (
        f"{step.callers:,} callers: {step.throughput_per_s:,.0f}/s, {name} {ms_text(getattr(step.latency, name))} ms"
    )
    return f'<circle class="{name}" cx="{x:.1f}" cy="{y:.1f}" r="4"><title>{figures}</title></circle>'


def _text(x: float, y: float, text: str, name: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" class="{name}">{escape(text)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, name: str) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" class="{name}"/>'


def to_text(steps: Sequence[Result], knee: Result) -> list[str]:
    """The same curve in characters."""
    shown = [step for step in steps if step.operations]
    rates, waits = _ranges(shown)
    x, y = Scale(rates[0], rates[-1], 0, COLUMNS - 1), Scale(waits[0], waits[-1], LINES - 1, 0)
    area = [[" "] * COLUMNS for _ in range(LINES)]
    for line in area:
        line[round(x(knee.throughput_per_s))] = "┊"
    for name, mark in (("p99", "○"), ("p50", "●")):
        for step in shown:
            area[round(y(getattr(step.latency, name) / 1000))][round(x(step.throughput_per_s))] = mark
    names = {round(y(value)): f"{value:g}" for value in waits}
    low, high = f"{rates[0]:,.10g}", f"{rates[-1]:,.10g}"
    return [
        "     ms   ○ p99   ● p50   ┊ knee",
        *(f"{names.get(row, ''):>7} │{''.join(marks).rstrip()}" for row, marks in enumerate(area)),
        " " * 8 + "└" + "─" * COLUMNS,
        " " * 9 + low + "operations/s".center(COLUMNS - len(low) - len(high)) + high,
    ]
