"""The pictures of rounds: variants as bars, latency by percentile, and timelines. `plot` draws sweeps."""

from collections.abc import Mapping, Sequence
from itertools import batched, chain, pairwise
from typing import Final, NamedTuple

from zcluster.base.text.formatting import plural
from zcluster.base.text.svg import (
    FONTS,
    LEFT,
    LINE_HEIGHT,
    MARGIN,
    MARKERS,
    RIGHT,
    WIDTH,
    Picture,
    Place,
    Scale,
    linear_ticks,
)
from zcluster.bench.comparison import RECOVERY, RESTART, THROUGHPUT
from zcluster.bench.failover import fault_words
from zcluster.bench.power_cut import loss_text, total_of
from zcluster.bench.recorder import share_of
from zcluster.bench.report import TITLES, ms_text
from zcluster.bench.rounds import Average, Measured, median_result
from zcluster.bench.timeline import LASTING, Mark, Point, Timeline, widened
from zcluster.bench.verdicts import Score, average_of, conclusion, ratio_text, scores, unit_of

COLOURS: Final = {
    **dict.fromkeys(("kill", "signal", "exit", "pause", "partition"), 4),
    **dict.fromkeys(("delay", "flaky"), 1),
    "election": 2,
    "checkpoint": 3,
    "slow sync": 5,
}
GREY: Final = 5
LABEL_ROWS: Final = 6
BAR_HEIGHT: Final = 16
TAIL_HEIGHT: Final = 200
TAIL_TICKS: Final = ("p50", "p90", "p99", "p999", "p99.99", "p99.999")
MAX_BEYOND: Final = 3
"""The maximum is drawn at so many times the last percentile's place."""


class Bar(NamedTuple):
    text: str
    value: float
    samples: Sequence[float] = ()


def variants_svg(measured: Sequence[Measured], conditions: str, warnings: Sequence[str]) -> str:
    """Draw the conclusion, the figures that the run is about, and then the throughput and latency of its load."""
    picture = Picture(conclusion(measured, is_brief=True), conditions)
    picture.warn(warnings)
    found = scores(measured)
    average = "the median" if len(measured) == 1 else "the geometric mean"
    if any(each.losses for each in measured):
        totals = [total_of(each.losses) for each in measured]
        bars = [Bar(f"{each.label}: {loss_text(of)}", of["lost"]) for each, of in zip(measured, totals, strict=True)]
        _draw_bars(picture, "lost writes, in all power cuts together", bars)
    if RECOVERY in found:
        faults = fault_words(outage.fault for each in measured for outage in each.outages)
        notes = [f"{each.unrecovered} never ended" if each.unrecovered else "" for each in measured]
        bars = [_bar(score, " ms", note) for score, note in zip(found[RECOVERY], notes, strict=True)]
        _draw_bars(picture, f"outage when the leader is {faults}, ms · bar: {average} · marks: the faults", bars)
    if RESTART in found:
        counts = [plural(each.result().checkpoints or 0, "checkpoint") for each in measured]
        bars = [_bar(score, " ms", count) for score, count in zip(found[RESTART], counts, strict=True)]
        _draw_bars(picture, f"restart until the first write, ms · bar: {average} · marks: the rounds", bars)
    if RECOVERY in found and _differ_only_in_fault(measured):  # a difference in their loads would be noise
        return picture.finish("from the fault to the first acknowledged write")
    load = " without faults" if RECOVERY in found else ""
    if len(measured) > 1 or len(measured[0].results) > 1 or load or RESTART in found or measured[0].losses:
        bars = [_bar(score, "/s") for score in found[THROUGHPUT]]
        _draw_bars(picture, f"throughput{load}, {unit_of(measured[0])} · bar: {average} · marks: the rounds", bars)
    _draw_tails(picture, f"latency by percentile{load}, ms", measured)
    return picture.finish("both axes are logarithmic · a curve ends where a round had too few requests")


def _differ_only_in_fault(measured: Sequence[Measured]) -> bool:
    names = {name for each in measured for name, value in each.values.items() if value != measured[0].values[name]}
    return names == {"fault"}


def _bar(score: Score, unit: str, *notes: str) -> Bar:
    figure = score.text + unit * bool(score.samples)
    judged = ": ".join(filter(None, [score.verdict, ratio_text(score) or score.obstacle]))
    return Bar(" · ".join(filter(None, [_named(score.label, figure), *notes, judged])), score.value, score.samples)


def _named(label: str, text: str) -> str:
    return f"{label}: {text}" if label else text


def _draw_bars(picture: Picture, heading: str, bars: Sequence[Bar]) -> None:
    picture.baseline += 8
    picture.write(heading, "name", GREY)
    marked = linear_ticks(max(max([bar.value, *bar.samples]) for bar in bars))
    x = Scale(0, marked[-1], MARGIN, RIGHT)
    for number, bar in enumerate(bars):
        picture.baseline += 2
        picture.write(bar.text, "tinted", number)
        top = picture.baseline - 13
        if bar.value:
            picture.band(number, (x(0), top), (x(bar.value), top + BAR_HEIGHT))
        for sample in bar.samples:
            picture.marker(number, (x(sample), top + BAR_HEIGHT / 2), f"{sample:,.2f}")
        picture.baseline += BAR_HEIGHT + 2
    picture.baseline -= 10
    picture.axis(x, marked)


def _draw_tails(picture: Picture, heading: str, measured: Sequence[Measured]) -> None:
    """Draw a curve for each variant. Variants that would share a colour get further panels with the same scales."""
    average = average_of(measured)
    tails = [each.tail_us(average) for each in measured]
    waits_ms = [us / 1000 for tail in tails for us in tail.values()]
    # A percentile's place is the number of requests of which one is slower.
    places = {name: 1 / (1 - share_of(name)) for name in chain(["p50"], *tails) if name != "max"}
    places["max"] = MAX_BEYOND * max(places.values())
    names = {places[name]: TITLES.get(name, name) for name in (*TAIL_TICKS, "max") if name in places}
    x = Scale(places["p50"] / 1.1, places["max"] * 1.1, LEFT, RIGHT)
    for numbers in batched(range(len(measured)), len(MARKERS), strict=False):
        picture.baseline += 8
        picture.write(heading, "name", GREY)
        for number in numbers:
            picture.legend(number, _tail_text(measured[number], average), "tinted")
        y = picture.panel("", waits_ms or [1], x, list(names), is_linear=False, height=TAIL_HEIGHT, x_names=names)
        for number in numbers:
            points = {name: (x(places[name]), y(us / 1000)) for name, us in tails[number].items()}
            _draw_tail(picture, number, tails[number], points)


def _tail_text(measured: Measured, average: Average) -> str:
    result = median_result(measured.results, average)
    if not result.operations:
        return _named(measured.label, "no result")
    text = ", ".join(f"{name} {ms_text(getattr(result.latency, name))} ms" for name in ("p50", "p99", "max"))
    if result.errors:
        text += f", failed requests: {result.errors:,}"
    return _named(measured.label, text)


def _draw_tail(picture: Picture, number: int, tail: Mapping[str, float], points: Mapping[str, Place]) -> None:
    line = list(points.values())
    picture.polyline(number, line[:-1], "tail")
    picture.polyline(number, line[-2:], "thin dashed")
    for name, place in points.items():
        if name in (*TAIL_TICKS, "max"):
            picture.marker(number, place, f"{TITLES.get(name, name)}: {ms_text(tail[name])} ms")


def timeline_svg(measured: Sequence[Measured], conditions: str, warnings: Sequence[str]) -> str:
    """Draw the first round of each variant, all to the same scales."""
    picture = Picture(f"Throughput and latency over time: zcluster {measured[0].results[0].kind}", conditions)
    picture.warn(warnings)
    drawn = [widened(each.timeline.series, each.results[0]) for each in measured]
    points = list(chain(*drawn))
    rates = [point.throughput_per_s for point in points]
    waits_ms = [us / 1000 for point in points for us in (point.mean_us, point.max_us) if us]
    x = Scale(0, max(point.end_s for point in points) or 1, LEFT, RIGHT)
    seconds = [tick for tick in linear_ticks(x.high) if tick <= x.high]
    for each, series in zip(measured, drawn, strict=True):
        if len(measured) > 1 or len(each.results) > 1:
            picture.baseline += 8
            picture.write(f"{each.label}, round 1", "title")
        _write_losses(picture, each, GREY)
        _label_events(picture, each.timeline.events, x)
        upper = picture.panel("throughput, operations/s", rates, x, seconds, is_linear=True)
        lower = picture.panel("latency, ms: longest (orange) and mean", waits_ms or [1], x, seconds, is_linear=False)
        for y in (upper, lower):
            _shade(picture, each.timeline, x, y)
        _draw_series(picture, 0, series, "throughput_per_s", x, upper)
        in_us = lower._replace(low=lower.low * 1000, high=lower.high * 1000)
        _draw_series(picture, 1, series, "max_us", x, in_us)
        _draw_series(picture, 0, series, "mean_us", x, in_us)
    has_pauses = any(each.outages for each in measured)
    return picture.finish("seconds" + " · grey: no load, while the cluster is made ready for a fault" * has_pauses)


def _write_losses(picture: Picture, measured: Measured, number: int) -> None:
    if measured.losses:
        picture.write(loss_text(total_of(measured.losses)), "name", number)


def _draw_series(picture: Picture, number: int, series: Sequence[Point], name: str, x: Scale, y: Scale) -> None:
    """Draw one figure as steps, and no line where it has no value."""
    lines: list[list[Place]] = []
    drawn_until = None
    for point in series:
        if (value := getattr(point, name)) is not None:
            if point.begin_s != drawn_until:
                lines.append([])
            lines[-1] += [(x(point.begin_s), y(value)), (x(point.end_s), y(value))]
            drawn_until = point.end_s
    for line in lines:
        picture.polyline(number, line, "thin")


def _shade(picture: Picture, timeline: Timeline, x: Scale, y: Scale) -> None:
    for before, after in pairwise(timeline.series):
        if before.end_s < after.begin_s:
            picture.band(GREY, (x(before.end_s), y.end), (x(after.begin_s), y.begin), "no load")
    for mark in timeline.events:
        tooltip = f"{mark.kind} {mark.node} at {mark.begin_s:.3f} s"
        name = "faint" if mark.kind in ("checkpoint", *LASTING.values()) else "solid"
        picture.band(COLOURS[mark.kind], (x(mark.begin_s), y.end), (x(mark.end_s), y.begin), tooltip, name)


def _label_events(picture: Picture, marks: Sequence[Mark], x: Scale) -> None:
    """Give each kind of event its own rows. Events that are too many for labels of their own share one."""
    for kind, colour in COLOURS.items():
        alike = sorted((mark for mark in marks if mark.kind == kind), key=lambda mark: mark.begin_s)
        rows = _rows_of_labels(alike, x)
        if len(rows) > LABEL_ROWS:
            picture.write(f"{len(alike):,} times {kind}: each stripe of this colour", "name", colour, LEFT)
            continue
        for row in rows:
            for mark, left in row:
                picture.text(left, picture.baseline, f"{kind} {mark.node}", "name", colour)
                place = x(mark.begin_s)
                picture.band(colour, (place, picture.baseline - 11), (place, picture.baseline + 4), name="solid")
            picture.baseline += LINE_HEIGHT - 3


def _rows_of_labels(marks: Sequence[Mark], x: Scale) -> list[list[tuple[Mark, float]]]:
    """Put each mark, with the left edge of its label, into the first row that has room."""
    rows: dict[int, list[tuple[Mark, float]]] = {}
    ends: dict[int, float] = {}
    for mark in marks:
        width = FONTS["name"].width(f"{mark.kind} {mark.node}")
        left = x(mark.begin_s) + 4
        if left + width > WIDTH:
            left -= width + 7
        row = next((number for number, end in ends.items() if end < left), len(ends))
        rows.setdefault(row, []).append((mark, left))
        ends[row] = left + width + 10
    return list(rows.values())
