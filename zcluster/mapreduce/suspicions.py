"""Recognize the rows of a table that can be read, but may not be what `zcluster.rows` would take them for.

The callers refuse such a row, and name the argument that decides its meaning. So each check is narrow enough for
ordinary tables to pass. Rows of units and subtotals are records, as for `csv` and pandas.
"""

import math
import re
from collections.abc import Callable, Iterable
from typing import Final

RecordSource = Callable[[], Iterable[dict[str, str]]]

_NUMBER: Final = re.compile(r"(?:(?<!\d)[-+])?\.?\d[\d.,]*(?:[eE][-+]?\d+)?")
_WORD: Final = re.compile(r"[^\W\d]+")
_YEAR: Final = re.compile(r"(?:1[89]|20)\d\d")
_NEAR_YEAR: Final = re.compile(r"[12]\d{3}")
_ADDRESS: Final = re.compile(r"\w@\w+\.\w|\w://")
_MISSING: Final = frozenset(("", "-", ".", "?", "na", "n/a", "#n/a", "nan", "null", "none", "\\n"))
_AMOUNT: Final = re.compile(r"[^\w.,]{0,3}[\d.,][\d.,'\s]{0,30}(?:[^\w.,]{0,3}|\s\w{1,3})")
_FOOTNOTE: Final = re.compile(
    r"(?:data )?(?:source|note)s?:|data from |last updated?:|[#*]+ |\u00a9|generated |exported ", re.IGNORECASE
)
_TOTAL_LABEL: Final = re.compile(r"(?:totals?|grand total|sum):?", re.IGNORECASE)
_LIKE_A_TOTAL: Final = re.compile(r"\W*(?:(?:grand |overall )?totals?|sum)\b", re.IGNORECASE)


# -- the first row ----------------------------------------------------------------------------------------------------
def is_like_a_title(first: list[str], below: list[list[str]]) -> bool:
    """Return whether a later row is a better header: below a comment or a label, or above a gap in the first."""
    is_label = first[0].endswith(":") and not any(name.endswith(":") for name in first[1:])  # as in "Account:,Current"
    if is_label and len(first) == 2:
        return any(map(_is_like_names, below))
    if first[0].startswith("# "):
        return any(map(_is_like_names, below[:1]))
    gaps = [position for position, name in enumerate(first) if position and not name]
    fillers = (row for row in below if any(row[position].strip() for position in gaps if position < len(row)))
    filler = next(fillers, None)
    return filler is not None and _is_like_names(filler) and all(map(str.strip, filler[1 : gaps[0] + 1]))


def _is_like_names(row: list[str]) -> bool:
    return not any(_is_numeric(field) and not _YEAR.fullmatch(field) for field in map(str.strip, row))


def name_like_a_value(names: list[str], below: list[list[str]]) -> str | None:
    """Return a name that resembles the values below it, unless the other columns show that the row is a header.

    >>> name_like_a_value(["Ada", "1990", "2020"], [["Bob", "1985", "2015"]])
    '1990'
    >>> name_like_a_value(["country", "1990", "2020"], [["Norway", "4.2", "5.4"]])
    """
    below = [row for row in below if [field.lstrip("\ufeff").strip() for field in row] != names]  # joined files
    is_repeated = any(field.strip() == name for row in below for name, field in zip(names, row, strict=False))
    if not is_repeated and not re.search(r"[\d@:]", "".join(names)):  # as for most headers; the rest takes longer
        return None
    numbers = [name for name in names if name.isdecimal()]
    is_numbered = len(numbers) > 1 and any(numbers == list(map(str, range(n, n + len(numbers)))) for n in (0, 1))
    has_years = len(set(numbers)) > 1 and all(map(_YEAR.fullmatch, numbers))
    headings = int(is_numbered and not names[0])  # columns in which the first row differs; pandas writes ",0,1"
    alike: list[str] = []  # names that a header seldom has
    possible: list[str] = []  # names that a header or a record may have
    for position, name in enumerate(names):
        values = [row[position].strip()[:100] for row in below if position < len(row)]
        values = [value for value in values if value.lower() not in _MISSING]
        form = _form(name[:100])
        if name.lower() in _MISSING:
            continue
        if values and _is_heading(name, values, has_years):
            headings += 1
        elif _ADDRESS.search(name) or (form.lstrip("a") == form and "9" in form and form in map(_form, values)):
            (possible if is_numbered and name.isdecimal() else alike).append(name)
        elif name in values or ("9" in form and form in map(_form, values)) or (not values and _is_numeric(name)):
            possible.append(name)
    if alike and len(alike) >= headings:
        return alike[0]
    if possible and not headings:
        return possible[0]
    return None


def _is_heading(name: str, values: list[str], has_years: bool) -> bool:
    """Return whether a name is a word above numbers, or a year above values of another kind."""
    if not _YEAR.fullmatch(name):
        return "a" in _form(name[:100]) and all(map(_is_numeric, values))
    if has_years:
        return 2 * len(list(filter(_NEAR_YEAR.fullmatch, values))) < len(values)
    return not any(map(str.isdecimal, values))


def _form(text: str) -> str:
    """Reduce each number to "9" and each word to "a".

    >>> _form("$1,200.50"), _form("9:30 AM"), _form("-4e3"), _form("15-64")
    ('$9', '9:9 a', '9', '9-9')
    """
    return _WORD.sub("a", _NUMBER.sub("9", text))


def _is_numeric(text: str) -> bool:
    """Return whether a field is a number, a date or a time without any word."""
    form = _form(text[:100])
    return "9" in form and "a" not in form


# -- the other rows ---------------------------------------------------------------------------------------------------
def encloses_rows(fields: list[str], delimiter: str, width: int) -> bool:
    """Return whether each line of a record could be a row. In a file without quoting, two stray quotes cause that."""
    counts = [line.count(delimiter) for line in delimiter.join(fields).split("\n") if line]
    if len(fields) < width and counts == [width - 1]:  # one line, which is short only if the quotes count
        return True
    is_enclosed = any(delimiter in field and "\n" in field for field in fields)
    return is_enclosed and len(counts) > 1 and min(counts) > 0 and max(counts) == width - 1


def is_like_a_footnote(fields: list[str]) -> bool:
    """Return whether a row has nothing but a text such as "Source: ...". A spreadsheet pads it with empty fields."""
    return _FOOTNOTE.match(fields[0]) is not None and not "".join(fields[1:]).strip()


def is_labelled_total(fields: list[str]) -> bool:
    """Return whether a row's first field is exactly a word such as "Total"."""
    return len(fields) > 1 and _TOTAL_LABEL.fullmatch(fields[0].strip()) is not None


def total_label(record: dict[str, str]) -> str | None:
    """Return the column of a field such as "Total sales", if the record has one beside others."""
    if len(record) < 2:
        return None
    return next((name for name, field in record.items() if _LIKE_A_TOTAL.match(field)), None)


def is_like_totals(record: dict[str, str], above: list[dict[str, str]], read_all: RecordSource | None) -> bool:
    """Return whether a record has a label such as "Total", and a column's sum or another shape than the others.

    Args:
        above: the records above it.
        read_all: reads them all, if `above` has only the first. It is called only if those leave a doubt.
    """
    label = total_label(record)
    if label is None:
        return False
    above = [row for row in above if not _LIKE_A_TOTAL.match(row.get(label, ""))]
    is_exact = _TOTAL_LABEL.fullmatch(record[label].strip()) is not None
    possible: dict[tuple[str, str], float] = {}  # the amounts that may be sums, by column and decimal point
    for name, field in record.items():
        values = [row.get(name, "").strip() for row in above]
        if name == label:
            is_odd = is_exact and all(map(_is_numeric, values))
        elif not field.strip() or field.startswith("="):  # a gap, or the formula of a spreadsheet
            is_odd = is_exact and len(values) > 1 and all(value and not value.startswith("=") for value in values)
        else:
            is_odd = False
            for point in ".,":
                total, amounts = _amount(field.strip(), point), [_amount(value, point) for value in values]
                is_above = total >= 0.99 * sum(amounts) > 0 and min(amounts) >= 0
                if total and not all(map(_YEAR.fullmatch, [field.strip(), *values])):
                    is_odd |= is_above and is_exact and read_all is not None  # spares reading a large file again
                    if is_above or min(amounts, default=0) < 0:
                        possible[name, point] = total
        if is_odd and values:
            return True
    return bool(possible) and _has_sum(possible, above if read_all is None else read_all(), label)


def _has_sum(totals: dict[tuple[str, str], float], records: Iterable[dict[str, str]], label: str) -> bool:
    """Return whether one of these amounts is the sum of its column, but for rounding."""
    sums = dict.fromkeys(totals, 0.0)
    for record in records:
        if not _LIKE_A_TOTAL.match(record.get(label, "")):
            for name, point in sums:
                sums[name, point] += _amount(record.get(name, "").strip(), point)
    return any(math.isclose(totals[column], sums[column], rel_tol=0.01) for column in totals)


def _amount(text: str, point: str) -> float:
    """Return the number in a field with this decimal point, or 0.

    >>> _amount("$1,200.50", "."), _amount("1.200,50 EUR", ","), _amount("(3)", "."), _amount("2024-01-05", ".")
    (1200.5, 1200.5, -3.0, 0.0)
    """
    digits = re.sub(rf"[^\d{point}]", "", text).replace(point, ".") if _AMOUNT.fullmatch(text) else ""
    if digits.count(".") > 1 or not digits.strip("."):
        return 0.0
    if re.search("[-(\u2212]", text):
        return -float(digits)
    return float(digits)
