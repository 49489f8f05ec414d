"""A picture of text and panels, one below the other, as an SVG file that needs nothing else.

Each curve has a colour and a marker of its own. Long text is wrapped, and a tick without room gets no label.
"""

import math
from collections.abc import Mapping, Sequence
from html import escape as escape_markup
from itertools import pairwise
from typing import Final, NamedTuple

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import shorten
from zcluster.base.text.labels import Font

_NOT_IN_XML: Final = {0xFFFE: r"\ufffe", 0xFFFF: r"\uffff"}
WIDTH: Final = 760
MARGIN: Final = 16
LEGEND_LEFT: Final = 56
LEFT: Final = 84
RIGHT: Final = 716
PANEL_HEIGHT: Final = 140
LINE_HEIGHT: Final = 19
WARNING_CHARACTERS_MAX: Final = 400
TICK_GAP: Final = 8
FONTS: Final = {"": Font(12), "title": Font(15, True), "name": Font(12, True), "tinted": Font(12), "warning": Font(12)}
"""By the class of the text, as STYLE sets them."""

Place = tuple[float, float]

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
  polyline.thin {{ stroke-width: 1.2; stroke-linecap: round }}
  path {{ fill: currentColor; stroke: currentColor }}
  .band {{ fill: currentColor; opacity: 0.22 }} .faint {{ fill: currentColor; opacity: 0.09 }}
  .solid {{ fill: currentColor }} .ring {{ fill: none; stroke: currentColor; stroke-width: 2 }}
  polyline.lifeline {{ stroke-width: 1; opacity: 0.45 }} .dashed {{ stroke-dasharray: 3 4 }}
  text.tinted {{ fill: currentColor }}
  text.name {{ fill: currentColor; font-weight: 600 }}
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
    """From values between `low` and `high` to places between `begin` and `end`. Logarithmic, unless `low` is 0."""

    low: float
    high: float
    begin: float
    end: float

    def __call__(self, value: float) -> float:
        share = math.log(value / self.low) / math.log(self.high / self.low) if self.low else value / self.high
        return self.begin + share * (self.end - self.begin)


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


def linear_ticks(high: float) -> list[float]:
    """Return even ticks from 0 that just cover `high`.

    >>> linear_ticks(70)
    [0.0, 20.0, 40.0, 60.0, 80.0]
    """
    high = high or 1
    step = ticks(high / 7, high / 7)[1]
    return [index * step for index in range(math.ceil(high / step) + 1)]


def _labelled(values: Sequence[float], scale: Scale, room: float) -> Sequence[float]:
    """Return every first, third, sixth, … tick, so that each has `room`."""
    for stride in (1, *range(3, len(values), 3)):
        if all(abs(scale(second) - scale(first)) >= room for first, second in pairwise(values[::stride])):
            return values[::stride]
    return values[:1]


class Picture:
    """Grows downward from `baseline`. Texts may hold any character, and `number` chooses a colour and a marker."""

    def __init__(self, title: str, conditions: str, width: int = WIDTH) -> None:
        self.width = width
        self.baseline: float = 26
        self._parts: list[str] = []
        self.write(title, "title")
        self.write(conditions)
        self.baseline += 4

    def _add(self, tag: str, name: str, number: int | None, content: str = "", **attributes: float | str) -> None:
        if number is not None:
            name += f" curve{number % len(MARKERS)}"
        written = f'class="{name.strip()}"'
        for key, value in attributes.items():
            written += f' {key.replace("_", "-")}="{value if isinstance(value, str) else round(value, 1)}"'
        self._parts.append(f"<{tag} {written}>{content}</{tag}>")

    def text(
        self, x: float, y: float, text: str, name: str = "", number: int | None = None, anchor: str = "start"
    ) -> None:
        self._add("text", name, number, markup(text), x=x, y=y, text_anchor=anchor)

    def write(self, text: str, name: str = "", number: int | None = None, left: float = MARGIN) -> None:
        """Add a paragraph with the class `name`."""
        for line in FONTS[name].wrap(escape(text), self.width - MARGIN - left):
            self.text(left, self.baseline, line, name, number)
            self.baseline += LINE_HEIGHT

    def legend(self, number: int, text: str, name: str = "name") -> None:
        middle = self.baseline - 4
        self.polyline(number, [(MARGIN, middle), (48, middle)])
        self.marker(number, (32, middle))
        self.write(text, name, number, LEGEND_LEFT)

    def warn(self, warnings: Sequence[str]) -> None:
        if not warnings:
            return
        top = self.baseline - 8
        self.baseline += 10
        for warning in warnings:
            self.write(f"Warning: {shorten(warning, WARNING_CHARACTERS_MAX)}", "warning")
        self._add("rect", "warning", None, x=8, y=top, width=self.width - 16, height=self.baseline - 9 - top, rx=4)
        self._parts.insert(0, self._parts.pop())  # behind its text
        self.baseline += 10

    def panel(
        self,
        heading: str,
        values: Sequence[float],
        x: Scale,
        x_ticks: Sequence[float],
        *,
        is_linear: bool,
        height: float = PANEL_HEIGHT,
        x_names: Mapping[float, str] = {},
    ) -> Scale:
        """Add empty axes with room for `values`, and return the vertical scale. `x_names` replace numbers of ticks."""
        self.baseline += 4
        if heading:
            self.write(heading)
        top = self.baseline - 4
        self.baseline = top + height
        marked = linear_ticks(max(values)) if is_linear else ticks(min(values), max(values))
        y = Scale(marked[0], marked[-1], self.baseline, top)
        for value in _labelled(marked, y, FONTS[""].size + 2):
            self._add("line", "grid", None, x1=LEFT, y1=y(value), x2=RIGHT, y2=y(value))
            self.text(LEFT - 8, y(value) + 4, f"{value:,.10g}", anchor="end")
        self.axis(x, x_ticks, x_names)
        return y

    def axis(self, x: Scale, marked: Sequence[float], names: Mapping[float, str] = {}) -> None:
        level = self.baseline
        labels = {value: names.get(value, f"{value:,.10g}") for value in marked}
        self._add("line", "axis", None, x1=x.begin, y1=level, x2=x.end, y2=level)
        widest = max(map(FONTS[""].width, labels.values()))
        for value in _labelled(marked, x, widest + TICK_GAP):
            self._add("line", "axis", None, x1=x(value), y1=level, x2=x(value), y2=level + 5)
            self.text(x(value), level + 20, labels[value], anchor="middle")
        self.baseline += 40

    def polyline(self, number: int, places: Sequence[Place], name: str = "") -> None:
        self._add("polyline", name, number, points=" ".join(f"{x:.1f},{y:.1f}" for x, y in places))

    def marker(self, number: int, place: Place, tooltip: str = "") -> None:
        shape = f"M{place[0]:.1f} {place[1]:.1f}{MARKERS[number % len(MARKERS)]}"
        self._add("path", "", number, _tooltip(tooltip), d=shape)

    def ring(self, number: int, place: Place) -> None:
        self._add("circle", "ring", number, cx=place[0], cy=place[1], r=9)

    def band(self, number: int, corner: Place, opposite: Place, tooltip: str = "", name: str = "band") -> None:
        """Fill the rectangle from the upper left `corner`. It is wide enough to be seen."""
        width = max(1.2, opposite[0] - corner[0])
        height = opposite[1] - corner[1]
        self._add("rect", name, number, _tooltip(tooltip), x=corner[0], y=corner[1], width=width, height=height)

    def finish(self, key: str) -> str:
        """Return the file's text, with one more line at the bottom."""
        self.text((LEFT + RIGHT + self.width - WIDTH) / 2, self.baseline, key, anchor="middle")
        height = round(self.baseline + 12)
        size = f'width="{self.width}" height="{height}"'
        opening = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {self.width} {height}" {size}>'
        return "\n".join(
            [opening, f"<style>{STYLE}</style>", f'<rect class="paper" {size}/>', *self._parts, "</svg>\n"]
        )


def markup(text: str) -> str:
    """Return any text as the content of an XML or HTML element."""
    return escape_markup(escape(text).translate(_NOT_IN_XML))


def _tooltip(text: str) -> str:
    return text and f"<title>{markup(text)}</title>"
