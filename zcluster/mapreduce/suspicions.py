"""Warn about the lines of a table that can be read, but may not mean what `zcluster.rows` takes them for.

A suspicion never changes a record. The process that reads a range collects its suspicions, and the program turns them
into warnings, so that its filters apply and a file that many tasks read gives each warning once.
"""

from __future__ import annotations

import re
import warnings
from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from zcluster.mapreduce.lines import FileRange

FILES_MAX: Final = 10
"""Each kind of suspicion is reported for this many files."""

_NUMBER: Final = re.compile(r"(?<!\d)[-+]?\d[\d.,]*(?:[eE][-+]?\d+)?|\d[\d.,]*")
_WORD: Final = re.compile(r"[^\W\d]+")
_YEAR: Final = re.compile(r"(?:19|20)\d\d")
_TOTAL_LABEL: Final = re.compile(r"(?:totals?|grand total|sum):?", re.IGNORECASE)
_LIKE_A_TOTAL: Final = re.compile(r"\W*(?:(?:grand |sub-?)?totals?|sum)\b|.{1,40} totals?:?$", re.IGNORECASE)


class Suspicion(NamedTuple):
    """A doubt about one line.

    Attributes:
        kind: a file gets one warning of each kind.
        source: the range that contains the line.
        line_index: counted from the start of the range.
        text: continues a sentence that begins with the file and the line.
    """

    kind: str
    source: FileRange
    line_index: int
    text: str

    def describe(self) -> str:
        """Return the whole message. This may read the file, to count its lines."""
        return f"{self.source.locate(self.line_index)} {self.text}"


class Reporter:
    """Issues the warnings for one pass over some files."""

    def __init__(self) -> None:
        self._paths: defaultdict[str, set[str]] = defaultdict(set)  # that were reported, by kind

    def report(self, suspicions: Iterable[Suspicion], stacklevel: int = 1) -> None:
        """Issue a RuntimeWarning for each suspicion that is the first of its kind in its file.

        Args:
            suspicions: of one block or one task.
            stacklevel: as for `warnings.warn`, counted from the caller.
        """
        for suspicion in suspicions:
            paths = self._paths[suspicion.kind]
            if suspicion.source.file.path in paths or len(paths) >= FILES_MAX:
                continue
            paths.add(suspicion.source.file.path)
            text = suspicion.describe()
            if len(paths) == FILES_MAX:
                text += ". Further files are not reported for this reason"
            warnings.warn(text, RuntimeWarning, stacklevel=stacklevel + 1)


def name_like_a_value(names: list[str], rows: list[list[str]]) -> str | None:
    """Return a name in the header that resembles the values below it, unless the columns are years or are numbered.

    Args:
        names: the fields of the header.
        rows: the first records. A repetition of the header among them has its own warning.
    """
    rows = [row for row in rows if [field.lstrip("\ufeff").strip() for field in row] != names]
    numbers = [name for name in names if name.isdecimal()]
    is_series = all(map(_YEAR.fullmatch, numbers)) or numbers == [str(number) for number in range(len(numbers))]
    for position, name in enumerate(names):
        if not name or (is_series and len(numbers) > 1 and name in numbers):
            continue
        values = {row[position].strip() for row in rows if position < len(row)} - {""}
        if name in values:
            return name
        has_digit = any(character.isdigit() for character in name)
        if has_digit and _form(name) in map(_form, values):
            return name
        if has_digit and not values and not _WORD.search(name):
            return name
    return None


def _form(text: str) -> str:
    """Reduce each number to "9" and each word to "a".

    >>> _form("$1,200.50"), _form("9:30 AM"), _form("-4e3"), _form("15-64")
    ('$9', '9:9 a', '9', '9-9')
    """
    return _WORD.sub("a", _NUMBER.sub("9", text))


def is_labelled_total(fields: list[str]) -> bool:
    """Return whether a row's first field is exactly a word such as "Total". Only such a row is ever dropped."""
    return len(fields) > 1 and _TOTAL_LABEL.fullmatch(fields[0].strip()) is not None


def label_like_a_total(fields: list[str]) -> str | None:
    """Return a field such as "Total sales" or "Oslo total", if the row has one."""
    if len(fields) < 2:
        return None
    return next((field for field in fields if _LIKE_A_TOTAL.match(field.strip())), None)
