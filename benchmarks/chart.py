"""The picture of docs/reference/performance.md: each speedup over a peer, with its interval."""

from __future__ import annotations

import math

from benchmarks.ratios import speedup_text
from benchmarks.scorecard import Outcomes
from benchmarks.tables import PICTURED
from zcluster.base.text.svg import LINE_HEIGHT, MARGIN, Picture, Scale
from zcluster.bench.intervals import CONFIDENCE, Ratio, verdict

WIDTH = 880
PEER_RIGHT, LEFT, RIGHT, VALUE_LEFT = 366, 384, 672, 690
AHEAD, BEHIND, UNDECIDED, NEUTRAL = 0, 1, 3, 5
"""The numbers of colours and markers."""


def ticks_of(outcomes: Outcomes) -> list[float]:
    """Return the powers of ten that cover every estimate."""
    speedups = [each.speedup(outcomes) for table in PICTURED for each in table.comparisons()]
    powers = [-1, 1, *(math.log10(ratio.value) for ratio in speedups if ratio)]
    return [10.0**power for power in range(math.floor(min(powers)), math.ceil(max(powers)) + 1)]


def picture(outcomes: Outcomes) -> str:
    key = f"A mark is the estimate of a speedup, and a line is its {CONFIDENCE:.0%} interval."
    drawing = Picture("zcluster's speedup over its peers", key, WIDTH)
    ticks = ticks_of(outcomes)
    across = Scale(ticks[0], ticks[-1], LEFT, RIGHT)
    top = drawing.baseline - 12
    for table in PICTURED:
        drawing.baseline += 4
        drawing.write(table.subject, "name", NEUTRAL)
        for row in table.rows:
            if tried := row.tried(outcomes):
                label = row.label.replace("`", "").removesuffix(", µs").removesuffix(", ms")
                drawing.text(MARGIN + 10, drawing.baseline, label)
            for name, comparison in tried.items():
                drawing.text(PEER_RIGHT, drawing.baseline, name, anchor="end")
                draw_speedup(drawing, across, comparison.speedup(outcomes))
                drawing.baseline += LINE_HEIGHT
    drawing.baseline -= 8
    for tick in ticks:
        ends = [(across(tick), top), (across(tick), drawing.baseline)]
        drawing.polyline(NEUTRAL, ends, "thin" if tick == 1 else "lifeline dashed")
    drawing.axis(across, ticks)
    return drawing.finish("To the right of 1, zcluster is faster. The scale is logarithmic.")


def draw_speedup(drawing: Picture, across: Scale, ratio: Ratio | None) -> None:
    if ratio is None:
        drawing.text(VALUE_LEFT, drawing.baseline, speedup_text(ratio))
        return
    colour = {"faster": AHEAD, "slower": BEHIND, "undecided": UNDECIDED}[verdict(ratio)]
    level = drawing.baseline - 4
    if ratio.interval:
        drawing.polyline(colour, [(across(min(max(end, across.low), across.high)), level) for end in ratio.interval])
    drawing.marker(colour, (across(ratio.value), level))
    drawing.text(VALUE_LEFT, drawing.baseline, speedup_text(ratio), "tinted", colour)
