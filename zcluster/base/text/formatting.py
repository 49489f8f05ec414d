"""Tables, sizes and counts as text. Columns are separated by two spaces, without borders, so scripts can cut them."""

import re
from collections.abc import Sequence
from typing import Final

from zcluster.base.text.escaping import escape

_UNITS: Final = (("d", 86_400), ("h", 3600), ("m", 60))


def width(text: str) -> int:
    """Return the number of terminal columns that the text takes.

    >>> width("node"), width("日本"), width("\N{MAN}\N{ZWJ}\N{WOMAN}\N{ZWJ}\N{GIRL}")
    (4, 4, 2)
    """
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # slow to import

    return cell_len(text)


def plain_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Align rows under a header, with escaped cells and no trailing spaces. Every row must be as long as the header.

    >>> plain_table(["NODE", "PID"], [["n1", "41207"], ["n2", "-"]])
    ['NODE  PID', 'n1    41207', 'n2    -']
    """
    rows = [[escape(cell) for cell in row] for row in rows]
    widths = [max(width(row[i]) for row in (header, *rows)) for i in range(len(header))]
    lines = []
    for row in (header, *rows):
        padded = [cell + " " * (column_width - width(cell)) for cell, column_width in zip(row, widths, strict=True)]
        lines.append("  ".join(padded).rstrip())
    return lines


def size_text(size_bytes: float | None) -> str:
    """Format a size in powers of 1024, with about two significant digits.

    >>> size_text(512), size_text(4_300_000), size_text(44_040_192), size_text(None)
    ('512B', '4.1M', '42M', '-')
    """
    if size_bytes is None:
        return "-"
    if size_bytes < 1024:
        return f"{size_bytes:.0f}B"
    for unit in "KMGTP":
        size_bytes /= 1024
        if size_bytes < 1024 or unit == "P":
            break
    if size_bytes < 10:
        return f"{size_bytes:.1f}{unit}"
    return f"{size_bytes:.0f}{unit}"


def duration_text(seconds: float) -> str:
    """Format a duration exactly, in the largest unit that divides it.

    >>> duration_text(604_800), duration_text(5400), duration_text(0.5), duration_text(0)
    ('7d', '90m', '0.5s', '0s')
    """
    for unit, length in _UNITS:
        if seconds and seconds % length == 0:
            return f"{seconds / length:.12g}{unit}"
    return f"{seconds:.12g}s"


def seconds_text(seconds: float) -> str:
    """Format a measured time in tenths of a second, and from ten minutes on in minutes.

    >>> seconds_text(0.44), seconds_text(75.2), seconds_text(3600)
    ('0.4s', '75.2s', '60m')
    """
    if seconds < 600:
        return f"{seconds:.1f}s"
    return f"{seconds / 60:.0f}m"


def nanoseconds_text(ns: int) -> str:
    """Format a short time with about three significant digits.

    >>> tuple(map(nanoseconds_text, (0, 12, 34_500, 2_500_000_000)))
    ('0', '12ns', '34.5µs', '2.5s')
    """
    if ns == 0:
        return "0"
    for unit, size in (("s", 1_000_000_000), ("ms", 1_000_000), ("µs", 1_000)):
        if ns >= 999.5 * size:  # three significant digits would need an exponent
            return f"{ns / size:,.0f}{unit}"
        if ns >= size:
            return f"{ns / size:.3g}{unit}"
    return f"{ns}ns"


def age_text(seconds: float | None) -> str:
    """Format an age in its largest unit.

    >>> age_text(12.4), age_text(200), age_text(7300), age_text(200000)
    ('12s', '3m', '2h', '2d')
    """
    if seconds is None:
        return "-"
    for unit, size in _UNITS:
        if seconds >= size:
            return f"{int(seconds // size)}{unit}"
    return f"{max(0, int(seconds))}s"


def span_text(seconds: float) -> str:
    """Format a measured time that may be anything from microseconds to days.

    >>> tuple(map(span_text, (0.00012, 0.9996, 2.04, 200)))
    ('120µs', '1,000ms', '2.0s', '3m')
    """
    if seconds < 1:
        return nanoseconds_text(round(seconds * 1e9))
    if seconds < 60:
        return seconds_text(seconds)
    return age_text(seconds)


def count_text(count: int | None) -> str:
    return "-" if count is None else f"{count:,}"


def shorten(text: str, characters_max: int) -> str:
    """Cut a text that is too long, and mark the cut.

    >>> shorten("abcdef", 4), shorten("abcd", 4)
    ('abc…', 'abcd')
    """
    if len(text) <= characters_max:
        return text
    return text[: characters_max - 1] + "…"


def natural_key(name: str) -> str:
    """Return a key that sorts the numbers in names by their value.

    >>> sorted(["n2.w1", "n1.w10", "n1.w2"], key=natural_key)
    ['n1.w2', 'n1.w10', 'n2.w1']
    """
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name)


def plural(count: int, noun: str) -> str:
    """Format a count with its noun.

    >>> plural(1, "node"), plural(1200, "key")
    ('1 node', '1,200 keys')
    """
    ending = "" if count == 1 else "s"
    return f"{count:,} {noun}{ending}"
