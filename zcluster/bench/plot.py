"""Draw sweeps: as SVG, or in characters for a terminal. Steps that completed nothing are not drawn.

The SVG has a panel for each figure, over the callers or the offered rate. Over throughput, curves would fold back.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from zcluster.base.text.svg import LEFT, LEGEND_LEFT, RIGHT, Picture, Scale, linear_ticks, ticks
from zcluster.bench import rate_search
from zcluster.bench.caveats import has_kept_up
from zcluster.bench.loops import Result
from zcluster.bench.placement import ROUTED, steps_path
from zcluster.bench.report import TITLES
from zcluster.bench.sweep import Curve, find_saturation, intensity, intensity_text, saturation_text, successful

PANELS: Final = {"throughput": "throughput, operations/s", "p50": "median latency, ms", "p99": "p99 latency, ms"}
ROOM_BELOW: Final = 0.8
SPREAD_WIDTH: Final = 6
OBJECTIVE_HEIGHT: Final = 200
GREY: Final = 5
COLUMNS: Final = 64
KEY_COLUMNS: Final = 80
LINES: Final = 12
LETTERS: Final = "abcdef"


class Ticks(NamedTuple):
    """The marked values of both axes, in ascending order."""

    per_second: list[float]
    milliseconds: list[float]


def _ticks_of(curves: Sequence[Curve]) -> Ticks:
    steps = [step for curve in curves for step in successful(curve.steps)]
    rates = [step.throughput_per_s for step in steps]
    lowest_ms = min(_milliseconds(step, "p50") for step in steps)
    highest_ms = max(_milliseconds(step, "p99") for step in steps)
    return Ticks(ticks(min(rates), max(rates)), ticks(lowest_ms * ROOM_BELOW, highest_ms))


def _milliseconds(step: Result, percentile: str) -> float:
    return step.latency.percentiles()[percentile] / 1000


def to_svg(curves: Sequence[Curve], title: str, conditions: str, warnings: Sequence[str] = ()) -> str:
    """Draw up to six curves. At least one step must have completed a request. See `Picture` for the texts."""
    picture = Picture(title, conditions)
    for number, curve in enumerate(curves):
        picture.legend(number, _legend_text(curve))
        if (path := steps_path(curve.steps)) not in ("", ROUTED):  # a mix needs a line of its own
            picture.write(path, left=LEGEND_LEFT)
    picture.warn(warnings)
    steps = [step for curve in curves for step in successful(curve.steps)]
    rounds = [each for curve in curves for several in _spreads(curve) for each in several]
    limits_ms = {objective.percentile: objective.limit_us / 1000 for objective in curves[0].objectives}
    marked: Sequence[float] = sorted(set(map(intensity, steps)))
    x = Scale(marked[0] / 1.2, marked[-1] * 1.2, LEFT, RIGHT)
    panels, key, ring = PANELS, "callers", "beyond it, only latency grows"
    if limits_ms:
        marked = linear_ticks(marked[-1])
        x = Scale(0, marked[-1], LEFT, RIGHT)
        panels = {
            name: f"{TITLES.get(name, name)} latency, ms · dashed: the objective of {ms:,g} ms"
            for name, ms in limits_ms.items()
        }
        panels.setdefault("p50", PANELS["p50"])
        if not all(map(has_kept_up, steps)):  # otherwise it is the offered rate
            panels["throughput"] = PANELS["throughput"]
        key, ring = "offered rate, operations/s", "rate_max"
    for name, heading in panels.items():
        values = [_figure(each, name) for each in steps + rounds]
        if limit_ms := limits_ms.get(name):
            y = picture.panel(heading, [*values, limit_ms], x, marked, is_linear=False, height=OBJECTIVE_HEIGHT)
            picture.polyline(GREY, [(LEFT, y(limit_ms)), (RIGHT, y(limit_ms))], "thin dashed")
        else:
            y = picture.panel(heading, values, x, marked, is_linear=name == "throughput")
        _draw_curves(picture, curves, name, x, y)
    key += f" · ring: {ring}" * any(map(_ringed, curves))
    return picture.finish(key + " · mark: median · bar: lowest to highest round" * bool(rounds))


def _draw_curves(picture: Picture, curves: Sequence[Curve], name: str, x: Scale, y: Scale) -> None:
    for number, curve in enumerate(curves):
        for several in _spreads(curve):
            left = x(intensity(several[0])) + SPREAD_WIDTH * (number - len(curves) / 2)  # side by side
            heights = [y(_figure(each, name)) for each in several]
            picture.band(number, (left, min(heights)), (left + SPREAD_WIDTH, max(heights)))
        steps = successful(curve.steps)
        places = [(x(intensity(step)), y(_figure(step, name))) for step in steps]
        picture.polyline(number, places, name)
        for step, place in zip(steps, places, strict=True):
            picture.marker(number, place, f"{intensity_text(step)}: {_figure(step, name):,.2f}")
        if (ringed := _ringed(curve)) is not None:
            picture.ring(number, places[steps.index(ringed)])


def answer_of(curve: Curve) -> str:
    """Return a curve's conclusion, for every output."""
    return rate_search.answer_text(curve) if curve.objectives else saturation_text(curve)


def _ringed(curve: Curve) -> Result | None:
    """Return the step that the conclusion names."""
    return rate_search.best_step(curve) if curve.objectives else find_saturation(curve.steps)


def _spreads(curve: Curve) -> list[Sequence[Result]]:
    """Return the rounds of each successful step that has several."""
    of_steps = [curve.rounds.get(intensity(step), ()) for step in successful(curve.steps)]
    return [rounds for rounds in of_steps if len(rounds) > 1]


def _figure(step: Result, name: str) -> float:
    return step.throughput_per_s if name == "throughput" else _milliseconds(step, name)


def _legend_text(curve: Curve) -> str:
    """Name a curve, with all that its lines alone would hide."""
    steps = successful(curve.steps)
    facts = [answer_of(curve)]
    if steps and steps_path(steps) == ROUTED:
        facts.append(ROUTED)
    errors = sum(step.errors for step in curve.steps)
    if errors:
        facts.append(f"failed requests: {errors:,}")
    if curve.policy_error:
        facts.append("the policy failed")
    return ": ".join(filter(None, [curve.label, "; ".join(facts)]))


class Place(NamedTuple):
    x: float
    y: float


def _place(step: Result, percentile: str, x: Scale, y: Scale) -> Place:
    return Place(x(step.throughput_per_s), y(_milliseconds(step, percentile)))


# -- characters -------------------------------------------------------------------------------------------------------
def to_text(curves: Sequence[Curve]) -> list[str]:
    """Draw latency over throughput. One curve shows p50, p99 and its saturation; several show p50 as letters."""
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
    ringed = _ringed(curve)
    if ringed is not None:
        key += "   ┊ rate_max" if curve.objectives else "   ┊ saturation"
        for line in area:
            line[round(x(ringed.throughput_per_s))] = "┊"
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
