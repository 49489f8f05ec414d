"""The picture of docs/reference/performance.md: each speedup over a peer, with its interval."""

from __future__ import annotations

from benchmarks.ratios import is_decided
from benchmarks.scorecard import Outcomes
from benchmarks.tables import PICTURED
from zcluster.bench.intervals import CONFIDENCE, Ratio, factor_text, verdict
from zcluster.text.svg import LINE_HEIGHT, MARGIN, Picture, Scale

PEER_RIGHT, LEFT, RIGHT, VALUE_RIGHT = 366, 384, 672, 744
TICKS = (0.01, 0.1, 1, 10, 100)
ACROSS = Scale(TICKS[0], TICKS[-1], LEFT, RIGHT)
AHEAD, BEHIND, NEUTRAL = 0, 1, 5
"""The numbers of colours and markers."""


def picture(outcomes: Outcomes) -> str:
    drawing = Picture("zcluster's speedup over its peers", f"A line is the {CONFIDENCE:.0%} interval of a speedup.")
    top = drawing.baseline - 12
    for table in PICTURED:
        drawing.baseline += 4
        drawing.write(table.subject, "name", NEUTRAL)
        for row in table.rows:
            label = row.label.replace("`", "").removesuffix(", µs").removesuffix(", ms")
            drawing.text(MARGIN + 10, drawing.baseline, label)
            for name, comparison in row.comparisons().items():
                drawing.text(PEER_RIGHT, drawing.baseline, name, anchor="end")
                draw_speedup(drawing, comparison.speedup(outcomes))
                drawing.baseline += LINE_HEIGHT
    drawing.baseline -= 8
    for tick in TICKS:
        ends = [(ACROSS(tick), top), (ACROSS(tick), drawing.baseline)]
        drawing.polyline(NEUTRAL, ends, "thin" if tick == 1 else "lifeline dashed")
    drawing.axis(ACROSS, TICKS)
    return drawing.finish("To the right of 1, zcluster is faster. The scale is logarithmic.")


def draw_speedup(drawing: Picture, ratio: Ratio | None) -> None:
    if ratio is None:
        drawing.text(VALUE_RIGHT, drawing.baseline, "no result", anchor="end")
        return
    colour = {"faster": AHEAD, "slower": BEHIND}.get(verdict(ratio), NEUTRAL)
    level = drawing.baseline - 4
    if ratio.interval:
        drawing.polyline(colour, [(place_of(end), level) for end in ratio.interval])
    if is_decided(ratio):
        drawing.marker(colour, (place_of(ratio.value), level))
    text = factor_text(ratio.value) if is_decided(ratio) else "undecided"
    drawing.text(VALUE_RIGHT, drawing.baseline, text, "tinted", colour, anchor="end")


def place_of(speedup: float) -> float:
    return ACROSS(min(max(speedup, ACROSS.low), ACROSS.high))
