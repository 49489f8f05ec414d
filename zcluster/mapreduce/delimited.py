"""Read CSV and TSV files: find the header and the delimiter, the ends of records, and the records themselves.

    read_table    the first lines of a file --> `Table`, once for each file
    record_ends   offsets at which a large file can be cut, found by following the quotes from its first record on
    read_records  a range of whole records --> dictionaries

Python's `csv` parses the fields, in strict mode. Where a file can be read in two ways, the error names the line and
the argument of `zcluster.rows` that decides it. Bytes, encodings and line ends do not live here: see `lines`.
"""

from __future__ import annotations

import importlib.util
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from copy import copy
from itertools import chain, islice, tee
from typing import Any, Final, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.lines import FileRange
from zcluster.text.formatting import plural

DELIMITERS: Final = ",;\t|"
SAMPLE_ROWS: Final = 20
"""This many rows below the header are examined to choose the delimiter."""
FIELD_CHARACTERS_MAX: Final = 32 << 20
"""Without a limit, a quote that is never closed would pull the rest of the file into memory."""
BLANK: Final = " \t\x1a"
"""The characters of an empty line or field. DOS ends a file with Ctrl-Z."""

_EXCEL_DELIMITER: Final = re.compile(r'"?sep=([^"])"?[,;\t]*\n')
_NUMBER_OR_DATE: Final = re.compile(r"[-+]?\d[\d.,:/TZ +-]*(?:[eE][-+]?\d+)?")
_YEAR: Final = re.compile(r"(?:19|20)\d\d")
_TOTALS: Final = frozenset(
    spell(word) + colon
    for word in ("total", "totals", "grand total", "sum")
    for spell in (str.lower, str.upper, str.title, str.capitalize)
    for colon in ("", ":")
)
"""The first field of a spreadsheet's row of totals."""
_SKIP_ADVICE: Final = "pass skip= with the number of lines above the header"


def _private_csv_module() -> Any:
    """Load the parser of `csv` again. Its limit on fields is a global, and the program's own must not change."""
    spec = importlib.util.find_spec("_csv")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.field_size_limit(FIELD_CHARACTERS_MAX)
    return module


_csv: Final = _private_csv_module()


class Options(NamedTuple):
    """The arguments of `zcluster.rows` about the layout of files. None leaves the choice to the file."""

    delimiter: str | None
    columns: tuple[str, ...] | None
    skip: int | None
    quoted: bool | None
    drop_totals: bool | None


class Dialect(NamedTuple):
    """`spaced` means that spaces follow the delimiters, and are not part of the fields."""

    delimiter: str
    quoted: bool | None
    spaced: bool = False

    def reader(self, lines: Iterable[str]) -> Any:
        quoting = _csv.QUOTE_NONE if self.quoted is False else _csv.QUOTE_MINIMAL
        return _csv.reader(lines, delimiter=self.delimiter, quoting=quoting, skipinitialspace=self.spaced, strict=True)


class Table(NamedTuple):
    """The layout of one file.

    Attributes:
        names: one for each field of a row; None for a column without a name, whose fields must be empty.
        header_line: counted from 1; None if the caller has named the columns.
        body_start: the number of lines above the first record.
    """

    dialect: Dialect
    names: tuple[str | None, ...]
    header_line: int | None
    body_start: int


class _Sample(NamedTuple):
    """The first rows of a file in one dialect, as far as they parse, without the empty ones.

    Attributes:
        start, end: the lines of the first row, counted from the first line that was read.
        error: why the next row does not parse.
    """

    dialect: Dialect
    rows: list[list[str]]
    start: int
    end: int
    error: Exception | None

    @property
    def width(self) -> int:
        return len(self.rows[0]) if self.rows else 0

    @property
    def is_regular(self) -> bool:
        return self.error is None and all(len(row) == self.width for row in self.rows)


# -- the header -------------------------------------------------------------------------------------------------------
def read_table(source: FileRange, options: Options) -> Table | None:
    """Read the layout from the top of a whole file. Return None if it has no rows. Raises: InvalidInput."""
    above = options.skip or 0
    (lines,) = tee(islice(chain.from_iterable(_with_line_ends(each.lines) for each in source.blocks()), above, None), 1)
    delimiter = options.delimiter
    if hint := _EXCEL_DELIMITER.fullmatch(next(copy(lines), "")):
        delimiter, above = delimiter or hint[1], above + 1
        next(lines)
    samples = [_sample(lines, Dialect(each, options.quoted)) for each in delimiter or DELIMITERS]
    sample = samples[0] if delimiter else _choose_delimiter(samples, source, above, options)
    if not sample.rows:
        if sample.error is not None:
            raise _unparsable(source.locate(above + sample.start), sample.error)
        return None
    if options.columns is None:
        names = _column_names(sample, source.locate(above + sample.start), is_certain=options.skip is not None)
        header_line, body_start, body = above + sample.start + 1, above + sample.end, sample.rows[1:]
    elif [field.strip() for field in sample.rows[0]] == list(options.columns):
        raise InvalidInput(
            f"{source.locate(above + sample.start)} is a header; leave out columns=, or pass skip={above + sample.end}"
        )
    else:
        names, header_line, body_start, body = options.columns, None, above, sample.rows
    if len(body) > 1 and all(len(row) == len(names) + 1 and _is_blank(row[-1:]) for row in body):
        names = (*names, None)  # a delimiter ends each row
    return Table(sample.dialect, names, header_line, body_start)


def _sample(lines: Iterator[str], dialect: Dialect) -> _Sample:
    """Parse the first rows from a copy of `lines`."""
    reader = dialect.reader(copy(lines))
    rows: list[list[str]] = []
    start = end = 0
    failure = None
    try:
        for fields in reader:
            if not _is_blank(fields):
                rows.append(fields)
                end = end or reader.line_num
            elif not rows:
                start = reader.line_num
            if len(rows) > SAMPLE_ROWS:
                break
    except _csv.Error as error:
        failure = error
    if rows and len(rows[0]) > 1 and all(field.startswith(" ") for field in rows[0][1:]) and not dialect.spaced:
        return _sample(lines, dialect._replace(spaced=True))
    return _Sample(dialect, rows, start, end, failure)


def _choose_delimiter(samples: list[_Sample], source: FileRange, above: int, options: Options) -> _Sample:
    """Choose the delimiter that divides the first row, and the rows below it into as many fields."""
    dividing = [each for each in samples if each.width > 1]
    regular = [each for each in dividing if each.is_regular]
    if options.columns is not None:
        regular = [each for each in regular if each.width == len(options.columns)]
    if len(regular) > 1:
        if source.file.suffix in (".tsv", ".tab") and (tabs := [e for e in regular if e.dialect.delimiter == "\t"]):
            return tabs[0]
        choices = " or ".join(f"delimiter={each.dialect.delimiter!r}" for each in regular)
        raise InvalidInput(f"{source.locate(above + regular[0].start)} can be divided in several ways; pass {choices}")
    if dividing:
        return regular[0] if regular else max(dividing, key=lambda each: each.width)
    latest = max(samples, key=lambda each: each.start)  # a first row such as ;;; is empty only to its own delimiter
    for each in samples:
        if each.rows and any(len(row) > 1 for row in each.rows):
            raise InvalidInput(
                f"{source.locate(above + each.start)} ({short_repr(each.rows[0][0])}) has one field, but "
                f"{each.dialect.delimiter!r} divides a line below it. If it is a title, {_SKIP_ADVICE}; if the file "
                "has one column, pass a delimiter= that it does not contain"
            )
    return latest


def _column_names(sample: _Sample, where: str, is_certain: bool) -> tuple[str | None, ...]:
    """Check the header. Only the first column may have values but no name, as the index that pandas and R write."""
    names = [field.strip() for field in sample.rows[0]]
    if not is_certain and (value := _value_among(names)):
        raise InvalidInput(
            f"{where} may be a record or a title, because it contains {short_repr(value)}. If the file has no header, "
            f"pass columns=[...]; otherwise {_SKIP_ADVICE} (skip=0 for none)"
        )
    for name, count in Counter(filter(None, names)).items():
        if count > 1:
            raise InvalidInput(
                f"{where}: {count} columns are named {short_repr(name)}; name them with columns=[...], and pass skip= "
                "with the number of lines above the first record"
            )
    return (names[0], *(name or None for name in names[1:]))


def _value_among(names: list[str]) -> str | None:
    """Return a name that is a number or a date, unless the columns are years or are numbered from 0."""
    values = [name for name in names if _NUMBER_OR_DATE.fullmatch(name)]
    is_series = all(map(_YEAR.fullmatch, values)) or values == [str(number) for number in range(len(values))]
    return values[0] if values and not (is_series and len(values) > 1) else None


# -- cutting ----------------------------------------------------------------------------------------------------------
def record_ends(source: FileRange, table: Table, step: int) -> Iterator[int]:
    """Yield offsets of a whole, divisible file that follow the LF of a record, about `step` bytes apart.

    No rule can tell from the middle of a file whether an LF is inside quotes, so this reads the file from the top.
    """
    size, delimiter = source.file.size, re.escape(table.dialect.delimiter.encode())
    # As in `csv`, a quote opens only at the start of a field. Python before 3.11.5 mishandles possessive groups.
    quoted_field = rb'(?<![^\r\n%b])"[^"]*+"(?:"[^"]*+")*(?!")' % delimiter
    ordinary_quote = rb'(?<=[^\r\n%b])"' % delimiter
    closed = re.compile(rb'(?>[^"]*+(?:(?:%b|%b)[^"]*+)*)' % (quoted_field, ordinary_quote))

    def ends_in_quotes(lines: bytes, begins_in_quotes: bool) -> bool:
        if table.dialect.quoted is False or b'"' not in lines:
            return begins_in_quotes
        if table.dialect.spaced:
            lines = re.sub(rb'(?<! ) ++"', b'"', lines)
        return not closed.fullmatch(b'"' + lines if begins_in_quotes else lines)

    target, in_quotes = step, False
    for offset, block in source.raw_blocks(table.body_start):
        position = 0
        while end := block.find(b"\n", max(position, target - 1 - offset)) + 1:
            in_quotes, position = ends_in_quotes(block[position:end], in_quotes), end
            if not in_quotes and offset + end < size:
                yield offset + end
                target = ((offset + end) // step + 1) * step
        if target >= size:
            return
        in_quotes = ends_in_quotes(block[position:], in_quotes)


# -- the records ------------------------------------------------------------------------------------------------------
def read_records(source: FileRange, table: Table, drop_totals: bool | None) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the records of a range, each with the index of its first line in the range. Raises: InvalidInput."""
    above = 0 if source.start else table.body_start
    lines = chain.from_iterable(_with_line_ends(block.lines) for block in source.blocks())
    reader = table.dialect.reader(islice(lines, above, None))
    names: tuple[Any, ...] = table.names
    width = -1 if None in names else len(names)
    doubtful_starts = {"", names[0], *_TOTALS}
    totals: list[tuple[int, dict[str, Any]]] = []  # such a row waits until it is known not to be the file's last
    index = above
    try:
        for fields in reader:
            following = above + reader.line_num
            if following > index + 1:
                _check_quoted_line_ends(fields, table, source, index)
            if totals and not _is_blank(fields):
                yield totals.pop()
            first = fields[0].strip(BLANK) if len(fields) == width else ""
            if first not in doubtful_starts and first[0] != "\ufeff":
                yield index, dict(zip(names, fields))  # noqa: B905  (the lengths are equal, and `strict` is slow)
            elif not _is_blank(fields):
                if problem := _problem(fields, table):
                    raise InvalidInput(f"{source.locate(index)} {problem}")
                row = {name: field for name, field in zip(names, fields, strict=False) if name is not None}
                if drop_totals is not False and len(row) > 1 and fields[0].strip() in _TOTALS:
                    totals.append((index, row))
                else:
                    yield index, row
            index = following
    except _csv.Error as error:
        raise _unparsable(source.locate(index), error) from None
    if totals and _has_later_rows(source, table):
        yield totals.pop()
    elif totals and not drop_totals:
        raise InvalidInput(
            f"{source.locate(totals[0][0])} may be a row of totals, which would be counted twice; pass "
            "drop_totals=True to leave it out, or drop_totals=False if it is a record"
        )


def _has_later_rows(source: FileRange, table: Table) -> bool:
    if source.end == source.file.size:
        return False
    blocks = source._replace(start=source.end, end=source.file.size).blocks()
    try:
        return not all(map(_is_blank, table.dialect.reader(line for block in blocks for line in block.lines)))
    except _csv.Error:  # the task of that row reports it
        return True


def _problem(fields: list[str], table: Table) -> str | None:
    """Say why a row that is not empty is no record of the table."""
    names, header_line = table.names, table.header_line
    title_advice = f"; if line {header_line} is a title, {_SKIP_ADVICE}" if header_line else ""
    if fields[0].startswith("\ufeff"):
        return "begins with a byte-order mark, as if files had been joined; pass the separate files"
    width_min = max(position for position, name in enumerate(names, 1) if name is not None)
    if not width_min <= len(fields) <= len(names):
        header = f"the header in line {header_line}" if header_line else "columns="
        return (
            f"has {plural(len(fields), 'field')}, but {header} has {width_min}: {short_repr(fields)}. "
            f"Correct the row or pass delimiter={title_advice}"
        )
    pairs = list(zip(names, fields, strict=False))
    if header_line and all(field.strip() == (name or "") for name, field in pairs):
        return "repeats the header, as if files had been joined; remove the line, or pass the separate files"
    for number, (name, field) in enumerate(pairs, 1):
        if name is None and field.strip(BLANK):
            return f"has {short_repr(field)} in column {number}, which has no name. Name the column{title_advice}"
    return None


def _check_quoted_line_ends(fields: list[str], table: Table, source: FileRange, index: int) -> None:
    """Many TSV files have no quoting. In those, two stray quotes would join the rows between them."""
    if table.dialect.delimiter == "\t" and table.dialect.quoted is None:
        lines = [line for line in "\t".join(fields).split("\n") if line]
        if len(lines) > 1 and all(line.count("\t") == len(fields) - 1 for line in lines):
            raise InvalidInput(
                f"{source.locate(index)}: quotes enclose lines that are also whole rows; pass quoted=False if quotes "
                "are ordinary characters in this file, and otherwise quoted=True"
            )


def _unparsable(where: str, error: Exception) -> InvalidInput:
    reason = "text follows the closing quote of a field"
    if "end of data" in str(error):
        reason = "a quote is never closed"
    elif "field limit" in str(error):
        reason = f"a quote is not closed, or a field has more than {FIELD_CHARACTERS_MAX:,} characters"
    return InvalidInput(
        f"{where}: in the row that begins here, {reason}. A quote inside a quoted field must be doubled; "
        "pass quoted=False if quotes are ordinary characters in this file"
    )


def _is_blank(fields: list[str]) -> bool:
    return not "".join(fields).strip(BLANK)


def _with_line_ends(lines: list[str]) -> list[str]:
    """`csv` needs them, to keep those inside quotes."""
    return [line + "\n" for line in lines]
