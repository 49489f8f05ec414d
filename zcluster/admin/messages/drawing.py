"""Draws finished rows as a sequence diagram, in text and in SVG. Pure, and knows nothing of what the rows mean.

Both forms have the same rows. The words stand beside the columns, so that they need no abbreviations.
"""

import math
import textwrap
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from zcluster.base.text.svg import LINE_HEIGHT, MARGIN, Picture, Place

TEXT_WIDTH: Final = 80
COLUMN_WIDTH: Final = 6
COLUMNS_WIDTH: Final = 28
"""In text, the columns after the second move together to fit in this many characters."""
TIMES_RIGHT, COLUMNS_LEFT, COLUMNS_SPAN_MIN, GAP_MIN, WORDS_WIDTH = 68, 108, 264, 72, 388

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
    """All `arrows` have one sender. `states` has the columns that become "down", "paused" or "up"."""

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
        totals: The last paragraphs of the text.
        note: One line that stands for them in the SVG, above the `key` to its colours.
    """

    title: str
    opening: str
    columns: Mapping[str, str]
    rows: Sequence[Row]
    totals: Sequence[str]
    note: str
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
        wanted = max(COLUMN_WIDTH, *(len(name) + 1 for name in others))
        gap = min(wanted, max(3, COLUMNS_WIDTH // max(1, len(others) - 1)))
        places = {first: 0} | {name: COLUMN_WIDTH + gap * number for number, name in enumerate(others)}
        lines = textwrap.wrap(f"{self.title}. {self.opening}", TEXT_WIDTH)
        lines += ["", *_headings({first: 9} | {name: 11 + places[name] for name in others})]
        for row, states in self._with_states():
            lifelines = ""
            for name, place in places.items():
                lifelines = lifelines.ljust(place) + LIFELINES.get(states[name], "│")
            left = f"{self._time(row):>8}".ljust(11) + f"{_draw_in(lifelines, row, places)}  "
            for part in textwrap.wrap(row.words, TEXT_WIDTH - len(left), break_on_hyphens=False):
                lines.append(left + part)
                left = f"{lifelines}  ".rjust(len(left))
        lines.append("")
        for paragraph in [*self.totals, *(f"warning: {warning}" for warning in self.warnings)]:
            lines += textwrap.wrap(paragraph, TEXT_WIDTH, subsequent_indent="  ")
        return "\n".join(line.rstrip() for line in lines).replace("\N{NO-BREAK SPACE}", " ")

    # -- SVG ----------------------------------------------------------------------------------------------------------
    def svg(self) -> str:
        gap = max(GAP_MIN, COLUMNS_SPAN_MIN / (len(self.columns) - 1))
        places = {name: COLUMNS_LEFT + gap * number for number, name in enumerate(self.columns)}
        right = max(places.values())
        picture = Picture(self.title, self.opening, round(right) + WORDS_WIDTH)
        picture.warn(self.warnings)
        picture.text(TIMES_RIGHT, picture.baseline, "ms", anchor="end")
        for number, (name, x) in enumerate(places.items()):
            picture.text(x, picture.baseline, name, "name" if number else "", GREY, "middle")
        picture.baseline += LINE_HEIGHT + 4
        levels = self._write_rows(picture, places)
        for row, y in zip(self.rows, levels, strict=True):
            for arrow in row.arrows:
                arrival = max(y, self._level(arrow.received_ms or 0, levels))
                _arrow(picture, row.colour, arrow.fate, (places[arrow.sender], y), (places[arrow.receiver], arrival))
            if len(row.arrows) > 1:
                x = places[row.arrows[0].sender]
                picture.polyline(row.colour, [(x, y - 6), (x, y + 6)])
            for sign in row.signs:
                if sign.column is None:
                    picture.polyline(row.colour, [(COLUMNS_LEFT + gap - 12, y), (right + 12, y)])
                    continue
                x = places[sign.column]
                if sign.took_ms:
                    picture.band(row.colour, (x - 5, self._level(row.at_ms - sign.took_ms, levels)), (x + 5, y))
                picture.text(x, y + 4, sign.character, "name", row.colour, "middle")
        picture.baseline += 8
        picture.write(self.note)
        return picture.finish(self.key)

    def _write_rows(self, picture: Picture, places: Mapping[str, float]) -> list[float]:
        """Add the time, the words and the lifelines of each row, and return the rows' levels."""
        levels = []
        for number, (row, states) in enumerate(self._with_states()):
            top = picture.baseline - 14
            picture.text(TIMES_RIGHT, picture.baseline, self._time(row), anchor="end")
            picture.write(row.words, "tinted", row.colour, max(places.values()) + 36)
            bottom = picture.baseline - 14
            if number % 2 == 0:
                picture.band(GREY, (MARGIN / 2, top), (picture.width - MARGIN / 2, bottom), name="faint")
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


def _headings(starts: Mapping[str, int]) -> list[str]:
    """Return lines in which each name begins at its place. A name without room goes to another line."""
    lines = ["      ms"]
    for name, start in starts.items():
        if all(len(line) >= start for line in lines):
            lines.append("")
        number = next(number for number, line in enumerate(lines) if len(line) < start)
        lines[number] = lines[number].ljust(start) + name
    return lines


def _draw_in(lifelines: str, row: Row, places: Mapping[str, int]) -> str:
    cells = list(lifelines)
    tips: dict[int, str] = {}
    for arrow in sorted(row.arrows, key=lambda arrow: arrow.fate not in TIPS):  # solid lines cover dashed ones
        start, end = places[arrow.sender], places[arrow.receiver]
        step, tail, head = (1, "├", ">") if end > start else (-1, "┤", "<")
        for place in range(start, end, step):
            cells[place] = "╌" if arrow.fate in TIPS else "─"
        tips[start] = tail if tips.get(start, tail) == tail else "┼"
        tips[end - step] = TIPS.get(arrow.fate, head)
        tips[end] = lifelines[end]
    cells = [tips.get(place, cell) for place, cell in enumerate(cells)]
    for sign in row.signs:
        if sign.column is None:
            cells[COLUMN_WIDTH:] = "═" * (len(cells) - COLUMN_WIDTH)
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
