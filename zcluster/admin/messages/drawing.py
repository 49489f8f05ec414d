"""Draws finished rows as a sequence diagram, in text and in SVG. Pure, and knows nothing of what the rows mean.

Both forms have the same rows. The words stand beside the columns, so that they need no abbreviations.
"""

from __future__ import annotations

import math
import textwrap
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from zcluster.text.svg import LINE_HEIGHT, MARGIN, WIDTH, Picture, Place

TEXT_WIDTH: Final = 80
COLUMN_WIDTH: Final = 6
TIMES_RIGHT, COLUMNS_LEFT, COLUMNS_RIGHT, WORDS_LEFT = 68, 104, 372, 408

BLUE, ORANGE, GREEN, PURPLE, PINK, GREY = range(6)
LIFELINES: Final = {"down": " ", "paused": "┊"}
TIPS: Final = {"lost": "x", "unknown": "?"}


class Arrow(NamedTuple):
    """From one column to another. It is level without `received_ms`, and dashed if `fate` is "lost" or "unknown"."""

    sender: str
    receiver: str
    received_ms: float | None = None
    fate: str = "arrived"


class Sign(NamedTuple):
    """One character on a column. `took_ms` adds a bar that ends there. Without a column, it is a line across them."""

    column: str | None
    character: str
    took_ms: float | None = None


class Row(NamedTuple):
    """All `arrows` have one sender. `states` has the columns that are "down", "paused" or "up" from this row on."""

    at_ms: float
    words: str
    colour: int = GREY
    arrows: Sequence[Arrow] = ()
    signs: Sequence[Sign] = ()
    states: Mapping[str, str] = {}


@dataclass(frozen=True, kw_only=True)
class Drawing:
    """A sequence diagram.

    Attributes:
        columns: Each column's name, and its state before the first row. The first column is that of the clients.
        rows: In the order of time.
        notes: Sentences below the totals. Only the SVG has them, and the `key` to its colours.
    """

    title: str
    opening: str
    columns: Mapping[str, str]
    rows: Sequence[Row]
    totals: Sequence[str]
    notes: Sequence[str]
    warnings: Sequence[str]
    key: str

    def _with_states(self) -> Iterator[tuple[Row, Mapping[str, str]]]:
        states = self.columns
        for row in self.rows:
            states = {**states, **row.states}
            yield row, states

    def _time(self, row: Row) -> str:
        return f"{row.at_ms - self.rows[0].at_ms:.2f}"

    # -- text ---------------------------------------------------------------------------------------------------------
    def text(self) -> str:
        first, *others = self.columns
        width = max(COLUMN_WIDTH, len(first) - 1, *(len(name) + 1 for name in others))
        places = {name: width * number for number, name in enumerate(self.columns)}
        lines = textwrap.wrap(f"{self.title}. {self.opening}", TEXT_WIDTH)
        lines += ["", f"      ms {first.ljust(width + 2)}" + "".join(name.ljust(width) for name in others)]
        for row, states in self._with_states():
            lifelines = (" " * (width - 1)).join(LIFELINES.get(states[name], "│") for name in self.columns)
            left = f"{self._time(row):>8}   {_draw_in(lifelines, row, places)}  "
            for part in textwrap.wrap(row.words, max(TEXT_WIDTH - len(left), 45)):
                lines.append(left + part)
                left = f"{lifelines}  ".rjust(len(left))
        lines.append("")
        for paragraph in [*self.totals, *(f"warning: {warning}" for warning in self.warnings)]:
            lines += textwrap.wrap(paragraph, TEXT_WIDTH, subsequent_indent="  ")
        return "\n".join(line.rstrip() for line in lines).replace("\N{NO-BREAK SPACE}", " ")

    # -- SVG ----------------------------------------------------------------------------------------------------------
    def svg(self) -> str:
        picture = Picture(self.title, self.opening)
        picture.warn(self.warnings)
        gap = (COLUMNS_RIGHT - COLUMNS_LEFT) / max(1, len(self.columns) - 1)
        places = {name: COLUMNS_LEFT + gap * number for number, name in enumerate(self.columns)}
        picture.text(TIMES_RIGHT, picture.baseline, "ms", anchor="end")
        for number, (name, x) in enumerate(places.items()):
            picture.text(x, picture.baseline, name, "name" if number else "", GREY, "middle")
        picture.baseline += LINE_HEIGHT + 4
        levels = self._write_rows(picture, places)
        for row, y in zip(self.rows, levels, strict=True):
            for arrow in row.arrows:
                arrival = max(y, self._level(arrow.received_ms or 0, levels))
                _arrow(picture, row.colour, arrow.fate, (places[arrow.sender], y), (places[arrow.receiver], arrival))
            for sign in row.signs:
                if sign.column is None:
                    picture.polyline(row.colour, [(COLUMNS_LEFT + gap - 12, y), (COLUMNS_RIGHT + 12, y)])
                    continue
                x = places[sign.column]
                if sign.took_ms:
                    picture.band(row.colour, (x - 5, self._level(row.at_ms - sign.took_ms, levels)), (x + 5, y))
                picture.text(x, y + 4, sign.character, "name", row.colour, "middle")
        picture.baseline += 8
        for paragraph in [*self.totals, *self.notes]:
            picture.write(paragraph)
        return picture.finish(self.key)

    def _write_rows(self, picture: Picture, places: Mapping[str, float]) -> list[float]:
        """Add the time, the words and the lifelines of each row, and return the rows' levels."""
        levels = []
        for number, (row, states) in enumerate(self._with_states()):
            top = picture.baseline - 14
            picture.text(TIMES_RIGHT, picture.baseline, self._time(row), anchor="end")
            picture.write(row.words, "tinted", row.colour, WORDS_LEFT)
            bottom = picture.baseline - 14
            if number % 2 == 0:
                picture.band(GREY, (MARGIN / 2, top), (WIDTH - MARGIN / 2, bottom), name="faint")
            for name, x in places.items():
                if states[name] != "down":
                    style = "lifeline dashed" if states[name] == "paused" else "lifeline"
                    picture.polyline(GREY, [(x, top), (x, bottom)], style)
            levels.append(top + LINE_HEIGHT / 2)
        return levels

    def _level(self, at_ms: float, levels: Sequence[float]) -> float:
        """Return the level of a time, between those of the rows before and after it."""
        after = bisect_left(self.rows, at_ms, key=lambda row: row.at_ms)
        if after in (0, len(levels)):
            return levels[max(0, after - 1)]
        earlier, later = self.rows[after - 1].at_ms, self.rows[after].at_ms
        share = (at_ms - earlier) / (later - earlier)
        return levels[after - 1] + share * (levels[after] - levels[after - 1])


def total(heading: str, names: Iterable[str]) -> str:
    """Return a line for `Drawing.totals` that counts each name. No line breaks between a count and its name."""
    counts = (f"{count:,} {name}".replace(" ", "\N{NO-BREAK SPACE}") for name, count in Counter(names).items())
    return f"{heading}: {', '.join(counts) or 'none'}"


def _draw_in(lifelines: str, row: Row, places: Mapping[str, int]) -> str:
    cells = list(lifelines)
    for arrow in row.arrows:
        start, end = places[arrow.sender], places[arrow.receiver]
        step = 1 if end > start else -1
        tip = TIPS.get(arrow.fate)
        for place in range(start, end, step):
            cells[place] = "╌" if tip else "─"
        cells[start] = "├" if step > 0 else "┤"
        cells[end - step] = tip or (">" if step > 0 else "<")
    for sign in row.signs:
        if sign.column is None:
            second = list(places.values())[1]
            cells[second:] = "═" * (len(cells) - second)
        else:
            cells[places[sign.column]] = sign.character
    return "".join(cells)


def _arrow(picture: Picture, colour: int, fate: str, start: Place, end: Place) -> None:
    x, y = end
    angle = math.atan2(y - start[1], x - start[0])
    if tip := TIPS.get(fate):
        picture.polyline(colour, [start, (x - 20 * math.cos(angle), y)], "thin dashed")
        picture.text(x - 14 * math.cos(angle), y + 3.5, tip, "name", ORANGE, "middle")
        return
    left, right = ((x - 8 * math.cos(angle + turn), y - 8 * math.sin(angle + turn)) for turn in (-0.45, 0.45))
    picture.polyline(colour, [start, end, left, end, right])
