"""Draw throughput-latency curves: as one SVG file that needs nothing else, or in characters for a terminal.

    latency, ms │                 both axes are logarithmic: the steps double, so they lie evenly apart,
                │        ╭ p99    and the knee is where the lines turn upwards
                │ ──────╯╭ p50
                └───────────── operations/s

Each curve has a colour and a marker of its own. Steps that completed nothing are not drawn. No two labels overlap: long
text is wrapped, and a number without room is left out.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from html import escape as escape_markup
from itertools import pairwise
from typing import Final, NamedTuple

from zcluster.bench.labels import Box, Font
from zcluster.bench.loops import Result
from zcluster.bench.placement import ROUTED, steps_path
from zcluster.bench.report import ms_text
from zcluster.bench.sweep import Curve, find_knee, successful
from zcluster.text.escaping import escape
from zcluster.text.formatting import shorten

WIDTH: Final = 760
MARGIN: Final = 16
LEGEND_LEFT: Final = 56
LEFT: Final = 84
RIGHT: Final = 716
AREA_HEIGHT: Final = 330
LINE_HEIGHT: Final = 19
WARNING_CHARACTERS_MAX: Final = 400
ROOM_BELOW: Final = 0.8
"""So that the lowest points' callers do not lie on the axis."""
TICK_GAP: Final = 8
MARKER_RADIUS: Final = 5
KNEE_RADIUS: Final = 9
KNEE_MARKER: Final = "m-8-8l16 16m0-16l-16 16"
"""A cross through a point, within KNEE_RADIUS. No curve has this shape as its marker."""
TOGETHER: Final = 20
FONTS: Final = {"": Font(12), "title": Font(15, True), "name": Font(12, True), "warning": Font(12), "callers": Font(11)}
"""By the class of the text, as STYLE sets them."""
COLUMNS: Final = 64
KEY_COLUMNS: Final = 80
LINES: Final = 12
LETTERS: Final = "abcdef"

LIGHT_COLOURS: Final = ("#0969da", "#bc4c00", "#1a7f37", "#8250df", "#bf3989", "#57606a")
DARK_COLOURS: Final = ("#58a6ff", "#f0883e", "#3fb950", "#bc8cff", "#f778ba", "#c9d1d9")
MARKERS: Final = (
    "m-4 0a4 4 0 1 0 8 0a4 4 0 1 0-8 0",  # circle
    "m-3.5-3.5h7v7h-7z",  # square
    "m0-5l4.5 8h-9z",  # triangle
    "m0-5l5 5-5 5-5-5z",  # diamond
    "m0 5l4.5-8h-9z",  # inverted triangle
    "m-5-2h10v4h-10z",  # bar
)
"""Paths around a point. They tell the curves apart in print, and for readers who cannot see the colours."""


def _colour_rules(colours: Sequence[str]) -> str:
    return " ".join(f".curve{number} {{ color: {colour} }}" for number, colour in enumerate(colours))


STYLE: Final = f"""
  text {{ font: 12px system-ui, sans-serif; fill: #57606a }}
  .title {{ font-size: 15px; font-weight: 600; fill: #1f2328 }} .paper {{ fill: #ffffff }}
  .grid {{ stroke: #e3e7eb }} .axis {{ stroke: #8c959f }}
  polyline {{ fill: none; stroke: currentColor; stroke-width: 2; stroke-linejoin: round }}
  polyline.p99 {{ stroke-width: 1.2; stroke-dasharray: 5 4 }}
  path {{ fill: currentColor; stroke: currentColor }} path.p99 {{ fill: transparent }}
  .knee {{ fill: none; stroke: currentColor; stroke-width: 2 }}
  text.name {{ fill: currentColor; font-weight: 600 }} text.callers {{ fill: currentColor; font-size: 11px }}
  text.warning {{ fill: #7d4e00 }} rect.warning {{ fill: #fff8c5; stroke: #d4a72c }}
  {_colour_rules(LIGHT_COLOURS)}
  @media (prefers-color-scheme: dark) {{
    text {{ fill: #9198a1 }} .title {{ fill: #f0f6fc }} .paper {{ fill: #0d1117 }}
    .grid {{ stroke: #21262d }} .axis {{ stroke: #656c76 }}
    text.warning {{ fill: #e3b341 }} rect.warning {{ fill: #272115; stroke: #9e6a03 }}
    {_colour_rules(DARK_COLOURS)}
  }}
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


class Ticks(NamedTuple):
    """The marked values of both axes, in ascending order."""

    per_second: list[float]
    milliseconds: list[float]


def ticks(low: float, high: float) -> list[float]:
    """Return at least two axis ticks of the series 1, 2, 5, 10, … that just cover `low` to `high`.

    >>> ticks(3, 40), ticks(0.5, 0.5)
    ([2.0, 5.0, 10.0, 20.0, 50.0], [0.5, 1.0])
    """
    decades = range(math.floor(math.log10(low)) - 1, math.ceil(math.log10(high)) + 2)
    every = [float(f"{digit}e{decade}") for decade in decades for digit in (1, 2, 5)]
    first = max(index for index, value in enumerate(every) if value <= low)
    last = min(index for index, value in enumerate(every) if value >= high)
    return every[first : max(last, first + 1) + 1]


def _ticks_of(curves: Sequence[Curve]) -> Ticks:
    steps = [step for curve in curves for step in successful(curve.steps)]
    rates = [step.throughput_per_s for step in steps]
    lowest_ms = min(_milliseconds(step, "p50") for step in steps)
    highest_ms = max(_milliseconds(step, "p99") for step in steps)
    return Ticks(ticks(min(rates), max(rates)), ticks(lowest_ms * ROOM_BELOW, highest_ms))


def _milliseconds(step: Result, percentile: str) -> float:
    return float(getattr(step.latency, percentile)) / 1000


# -- SVG --------------------------------------------------------------------------------------------------------------
class _Heading:
    """Writes the lines above the plot, one below the other. `baseline` is that of the next line."""

    def __init__(self) -> None:
        self.baseline = 26

    def write(self, text: str, name: str = "", left: float = MARGIN) -> list[str]:
        """Return the elements of a paragraph of any text, with the class `name`."""
        parts = []
        for line in FONTS[name].wrap(escape(text), WIDTH - MARGIN - left):
            parts.append(_text(left, self.baseline, line, name))
            self.baseline += LINE_HEIGHT
        return parts


def to_svg(curves: Sequence[Curve], title: str, conditions: str, warnings: Sequence[str] = ()) -> str:
    """Draw up to six curves in one plot. At least one step must have completed a request.

    Args:
        title, conditions: the two lines on top; any text.
        warnings: all that casts doubt on the run; any text.
    """
    heading = _Heading()
    texts = [*heading.write(title, "title"), *heading.write(conditions)]
    heading.baseline += 4
    legends = [_legend(heading, curve, number) for number, curve in enumerate(curves)]
    texts += _warnings(heading, warnings)
    top = heading.baseline
    bottom = top + AREA_HEIGHT
    height = bottom + 68
    marked = _ticks_of(curves)
    x = Scale(marked.per_second[0], marked.per_second[-1], LEFT, RIGHT)
    y = Scale(marked.milliseconds[0], marked.milliseconds[-1], bottom, top)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}">',
        f"<style>{STYLE}</style>",
        f'<rect class="paper" width="{WIDTH}" height="{height}"/>',
        *texts,
        *_axes(marked, x, y),
    ]
    labels = _caller_labels(curves, x, y)
    for number, curve in enumerate(curves):
        parts += [f'<g class="curve{number}">', *legends[number], *_lines(curve, number, x, y), *labels[number], "</g>"]
    key = "solid: p50 · dashed: p99 · numbers: callers"
    if any(find_knee(curve.steps) is not None for curve in curves):
        key += " · cross: the knee"
    parts.append(_text((LEFT + RIGHT) / 2, height - 10, key, anchor="middle"))
    return "\n".join([*parts, "</svg>"]) + "\n"


def _warnings(heading: _Heading, warnings: Sequence[str]) -> list[str]:
    if not warnings:
        return []
    top = heading.baseline - 8
    heading.baseline += 10
    parts = []
    for warning in warnings:
        parts += heading.write(f"Warning: {shorten(warning, WARNING_CHARACTERS_MAX)}", "warning")
    height = heading.baseline - 9 - top
    heading.baseline += 10
    return [f'<rect class="warning" x="8" y="{top}" width="{WIDTH - 16}" height="{height}" rx="4"/>', *parts]


class Place(NamedTuple):
    x: float
    y: float


def _place(step: Result, percentile: str, x: Scale, y: Scale) -> Place:
    return Place(x(step.throughput_per_s), y(_milliseconds(step, percentile)))


def _axes(marked: Ticks, x: Scale, y: Scale) -> list[str]:
    bottom = y.begin
    font = FONTS[""]
    parts = []
    for value in marked.milliseconds:
        parts.append(_line(LEFT, y(value), RIGHT, y(value), "grid"))
    for value in _labelled(marked.milliseconds, y, font.size + TICK_GAP):
        parts.append(_text(LEFT - 8, y(value) + 4, f"{value:,.10g}", anchor="end"))
    for value in marked.per_second:
        parts.append(_line(x(value), bottom, x(value), bottom + 5, "axis"))
    widest = max(font.width(f"{value:,.10g}") for value in marked.per_second)
    for value in _labelled(marked.per_second, x, widest + TICK_GAP):
        parts.append(_text(x(value), bottom + 19, f"{value:,.10g}", anchor="middle"))
    middle = (y.begin + y.end) / 2
    return [
        *parts,
        _line(LEFT, bottom, RIGHT, bottom, "axis"),
        _text((LEFT + RIGHT) / 2, bottom + 38, "throughput, operations/s", anchor="middle"),
        f'<text transform="translate(18 {middle}) rotate(-90)" text-anchor="middle">latency, ms</text>',
    ]


def _labelled(values: Sequence[float], scale: Scale, room: float) -> Sequence[float]:
    """Return the ticks that get a label: all if each has `room`, or else the powers of ten."""
    if all(abs(scale(second) - scale(first)) >= room for first, second in pairwise(values)):
        return values
    powers = [value for value in values if f"{value:e}".startswith("1")]
    return powers[:: math.ceil(room / abs(scale(10) - scale(1)))]


def _legend(heading: _Heading, curve: Curve, number: int) -> list[str]:
    middle = heading.baseline - 4
    parts = [
        f'<polyline points="16,{middle} 48,{middle}"/>',
        f'<path d="M32 {middle}{MARKERS[number]}"/>',
        *heading.write(_legend_text(curve), "name", LEGEND_LEFT),
    ]
    if (path := steps_path(curve.steps)) not in ("", ROUTED):  # a mix needs a line of its own
        parts += heading.write(path, left=LEGEND_LEFT)
    return parts


def _legend_text(curve: Curve) -> str:
    """Name a curve, with all that its lines alone would hide."""
    steps = successful(curve.steps)
    facts = []
    if not steps:
        facts.append("no result")
    else:
        facts.append(f"at most {max(step.throughput_per_s for step in steps):,.0f}/s")
        if len(steps) == 1:
            facts.append("a single step")
        elif find_knee(curve.steps) is None:
            facts.append("no knee, still rising")
        if steps_path(steps) == ROUTED:
            facts.append(ROUTED)
    errors = sum(step.errors for step in curve.steps)
    if errors:
        facts.append(f"failed requests: {errors:,}")
    if curve.policy_error:
        facts.append("the policy failed")
    return ": ".join(filter(None, [curve.label, "; ".join(facts)]))


def _lines(curve: Curve, number: int, x: Scale, y: Scale) -> list[str]:
    steps = successful(curve.steps)
    parts = []
    for percentile in ("p99", "p50"):
        places = [_place(step, percentile, x, y) for step in steps]
        points = " ".join(f"{place.x:.1f},{place.y:.1f}" for place in places)
        parts.append(f'<polyline class="{percentile}" points="{points}"/>')
        for step, place in zip(steps, places, strict=True):
            latency = ms_text(getattr(step.latency, percentile))
            tooltip = f"{step.callers:,} callers: {step.throughput_per_s:,.0f}/s, {percentile} {latency} ms"
            shape = f"M{place.x:.1f} {place.y:.1f}{MARKERS[number]}"
            parts.append(f'<path class="{percentile}" d="{shape}"><title>{tooltip}</title></path>')
    knee = find_knee(curve.steps)
    if knee is not None:
        place = _place(knee, "p50", x, y)
        parts.append(f'<path class="knee" d="M{place.x:.1f} {place.y:.1f}{KNEE_MARKER}"/>')
    return parts


def _caller_labels(curves: Sequence[Curve], x: Scale, y: Scale) -> list[list[str]]:
    """Return for each curve the labels with its steps' callers, beside their p50. The knees choose first.

    A label covers no other label, no marker and no line. Points of several curves that lie together share one label.
    """
    area = Box(LEFT - 4, y.end - 4, WIDTH - 4, y.begin - 1)
    taken = [box for curve in curves for box in (*_marker_boxes(curve, x, y), *_line_dots(curve, x, y))]
    steps = [
        (number, step, step is find_knee(curve.steps))
        for number, curve in enumerate(curves)
        for step in successful(curve.steps)
    ]
    labels: list[list[str]] = [[] for _ in curves]
    labelled: defaultdict[int, list[Place]] = defaultdict(list)  # by callers
    for number, step, is_knee in sorted(steps, key=lambda each: not each[2]):
        text = f"{step.callers:,}"
        point = _place(step, "p50", x, y)
        if any(math.dist(point, other) < TOGETHER for other in labelled[step.callers]):
            continue
        for place in _places_around(point, text, KNEE_RADIUS if is_knee else MARKER_RADIUS):
            box = FONTS["callers"].box(text, *place)
            if area.contains(box) and not any(map(box.overlaps, taken)):
                taken.append(box._replace(left=box.left - 4, right=box.right + 4))  # or "1" and "6" would read as 16
                labels[number].append(_text(place.x, place.y, text, "callers", "middle"))
                labelled[step.callers].append(point)
                break
    return labels


def _places_around(point: Place, text: str, radius: float) -> list[Place]:
    """Return the middles of the baselines at which a label may stand beside a marker, the best first."""
    size = FONTS["callers"].size
    aside = radius + 2 + FONTS["callers"].width(text) / 2
    below, level, above = point.y + radius + size, point.y + size / 3, point.y - radius - size / 3
    left, right = point.x - aside, point.x + aside
    pairs = [(point.x, below), (right, level), (right, below), (point.x, above), (left, level), (left, above)]
    return [Place(*pair) for pair in pairs]


def _square(centre: Place, radius: float) -> Box:
    return Box(centre.x - radius, centre.y - radius, centre.x + radius, centre.y + radius)


def _marker_boxes(curve: Curve, x: Scale, y: Scale) -> Iterator[Box]:
    for step in successful(curve.steps):
        yield _square(_place(step, "p99", x, y), MARKER_RADIUS)
        yield _square(_place(step, "p50", x, y), KNEE_RADIUS if step is find_knee(curve.steps) else MARKER_RADIUS)


def _line_dots(curve: Curve, x: Scale, y: Scale) -> Iterator[Box]:
    """Yield small squares along a curve's lines, so close together that no label fits between two."""
    for percentile in ("p50", "p99"):
        for first, last in pairwise(_place(step, percentile, x, y) for step in successful(curve.steps)):
            count = math.ceil(math.dist(first, last) / 4)
            for share in (index / count for index in range(count)):
                yield _square(Place(first.x + share * (last.x - first.x), first.y + share * (last.y - first.y)), 1)


def _text(x: float, y: float, text: str, name: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" class="{name}">{escape_markup(text)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, name: str) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" class="{name}"/>'


# -- characters -------------------------------------------------------------------------------------------------------
def to_text(curves: Sequence[Curve]) -> list[str]:
    """Draw the same plot in characters. One curve shows p50, p99 and its knee; several show p50, each as a letter."""
    marked = _ticks_of(curves)
    x = Scale(marked.per_second[0], marked.per_second[-1], 0, COLUMNS - 1)
    y = Scale(marked.milliseconds[0], marked.milliseconds[-1], LINES - 1, 0)
    area = [[" "] * COLUMNS for _ in range(LINES)]
    key = _mark_curves(area, curves, x, y)
    names = {round(y(value)): f"{value:,.10g}" for value in marked.milliseconds}
    low = f"{marked.per_second[0]:,.10g}"
    high = f"{marked.per_second[-1]:,.10g}"
    return [
        *key,
        *(f"{names.get(row, ''):>7} │{''.join(marks).rstrip()}" for row, marks in enumerate(area)),
        " " * 8 + "└" + "─" * COLUMNS,
        " " * 9 + low + "operations/s".center(COLUMNS - len(low) - len(high)) + high,
    ]


def _mark_one(area: list[list[str]], curve: Curve, x: Scale, y: Scale) -> str:
    """Mark one curve in the area, and return the line that explains the marks."""
    key = "     ms   ○ p99   ● p50"
    knee = find_knee(curve.steps)
    if knee is not None:
        key += "   ┊ knee"
        for line in area:
            line[round(x(knee.throughput_per_s))] = "┊"
    for percentile, mark in (("p99", "○"), ("p50", "●")):
        for step in successful(curve.steps):
            place = _place(step, percentile, x, y)
            area[round(place.y)][round(place.x)] = mark
    return key


def _mark_curves(area: list[list[str]], curves: Sequence[Curve], x: Scale, y: Scale) -> list[str]:
    """Mark each curve's p50 in the area, and return the lines that explain the marks."""
    if len(curves) == 1:
        return [_mark_one(area, curves[0], x, y)]
    names = []
    for letter, curve in zip(LETTERS, curves, strict=False):
        names.append(f"{letter}: {curve.label}")
        for step in successful(curve.steps):
            place = _place(step, "p50", x, y)
            line = area[round(place.y)]
            if line[round(place.x)] in (" ", letter):
                line[round(place.x)] = letter
            else:
                line[round(place.x)] = "*"
    key = [" p50 ms"]
    for name in [*names, "*: several"]:
        if len(key[-1]) + len(name) + 3 > KEY_COLUMNS and name is not names[0]:
            key.append(" " * len(" p50 ms"))
        key[-1] += f"   {name}"
    return key
