"""The chart of docs/reference/performance.md: the store's throughput by the number of callers."""

from __future__ import annotations

from html import escape

from benchmarks.scorecard import ETCD, ONE_NODE, OWN, REDIS, Measured, middle
from benchmarks.store import CALLERS, GETS, PUTS
from zcluster.text.svg import Scale, ticks

WIDTH, HEIGHT, LEFT, TOP, BOTTOM, EACH = 760, 330, 60, 40, 280, 280
CURVES = {
    OWN: ("zcluster, 3 nodes", "#0969da"),
    ONE_NODE: ("zcluster, 1 node", "#1a7f37"),
    ETCD: ("etcd", "#bc4c00"),
    REDIS: ("Redis", "#8250df"),
}
STYLE = """text { font: 12px sans-serif; fill: #57606a } polyline { fill: none; stroke-width: 2 }
line { stroke: #d0d7de } @media (prefers-color-scheme: dark) { text { fill: #9198a1 } line { stroke: #30363d } }"""


def picture(measured: Measured) -> str:
    """Draw puts on the left and gets on the right."""
    rates = [middle(measured, title, system) for title in (*PUTS.values(), *GETS.values()) for system in CURVES]
    known = [rate for rate in rates if rate] or [1.0]
    marks = ticks(min(known), max(known))
    up = Scale(marks[0], marks[-1], BOTTOM, TOP)
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}"><style>{STYLE}</style>']
    for number, (operation, titles) in enumerate((("put", PUTS), ("get", GETS))):
        left = LEFT + number * (EACH + 90)
        across = Scale(CALLERS[0], CALLERS[-1], left, left + EACH)
        parts.append(text(left, TOP - 16, f"{operation}s per second, by callers in one process"))
        for mark in marks:
            parts.append(f'<line x1="{left}" x2="{left + EACH}" y1="{up(mark):.1f}" y2="{up(mark):.1f}"/>')
            parts.append(text(left - 6, up(mark) + 4, f"{mark:,.0f}", anchor="end"))
        parts += [text(across(count), BOTTOM + 18, f"{count:,}", anchor="middle") for count in CALLERS]
        for system, (_, colour) in CURVES.items():
            points = [(count, middle(measured, titles[count], system)) for count in CALLERS]
            if line := " ".join(f"{across(count):.1f},{up(rate):.1f}" for count, rate in points if rate):
                parts.append(f'<polyline points="{line}" stroke="{colour}"/>')
    for number, (name, colour) in enumerate(CURVES.values()):
        parts.append(text(LEFT + number * 150, HEIGHT - 8, name, colour=colour))
    return "\n".join([*parts, "</svg>"]) + "\n"


def text(x: float, y: float, words: str, *, colour: str = "", anchor: str = "start") -> str:
    style = f' style="fill: {colour}"' if colour else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{style}>{escape(words)}</text>'
