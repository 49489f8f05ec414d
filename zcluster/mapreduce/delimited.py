"""Read CSV and TSV files: find the header and the delimiter, the ends of records, and the records themselves.

    read_table    the first lines of a file --> `Table`, once for each file
    record_ends   offsets at which a large file can be cut, found by following the quotes from its first record on
    Records       a range of whole records --> dictionaries

Python's `csv` parses the fields, in strict mode. Only what cannot be read is an error; what looks odd becomes one of
the `suspicions`. Bytes, encodings and line ends do not live here: see `lines`.
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Container, Iterable, Iterator
from copy import copy
from itertools import chain, count, dropwhile, filterfalse, islice, repeat, tee
from typing import Any, Final, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.lines import Block, FileRange
from zcluster.mapreduce.suspicions import Suspicion, name_like_a_value

DELIMITERS: Final = ",;\t|"
SAMPLE_ROWS: Final = 20
"""This many rows below the header are examined to choose the delimiter."""
FIELD_CHARACTERS_MAX: Final = 32 << 20
"""Without a limit, a quote that is never closed would pull the rest of the file into memory."""
BLANK: Final = " \t\x1a"
"""The characters of an empty line or field. DOS ends a file with Ctrl-Z."""

_TAB_SUFFIXES: Final = (".tsv", ".tab")
_EXCEL_DELIMITER: Final = re.compile(r'"?sep=([^"])"?[,;\t]*')
_SKIP_ADVICE: Final = "pass skip= with the number of lines above the header"
_COMMENT_ADVICE: Final = "pass comment= with its first characters"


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
    comments: tuple[str, ...] = ()


class Dialect(NamedTuple):
    """How the lines of a file divide into fields.

    Attributes:
        spaced: spaces follow the delimiters, and are not part of the fields.
        comments: a row that begins with one of these is a comment, up to the end of its line.
    """

    delimiter: str
    quoted: bool | None
    spaced: bool = False
    comments: tuple[str, ...] = ()


class _Reader:
    """Divides the lines of a range into rows of fields. A comment, outside a quoted field, gives an empty row.

    Attributes:
        position: the index in the range of the line after the rows so far. Earlier lines are left out.
    """

    def __init__(self, dialect: Dialect, source: FileRange, position: int) -> None:
        self.position = position
        self._dialect = dialect
        self._source = source

    def rows(self, blocks: Iterable[Block]) -> Iterator[list[str]]:
        """Yield the rows in the range's blocks, or raise the Error of `csv`."""
        dialect = self._dialect
        above = self.position
        lines: Iterator[str] = chain.from_iterable(self._lines(blocks))
        if dialect.comments:
            lines = map(self._without_comment, count(above), lines)
        quoting = _csv.QUOTE_NONE if dialect.quoted is False else _csv.QUOTE_MINIMAL
        reader = _csv.reader(
            lines, delimiter=dialect.delimiter, quoting=quoting, skipinitialspace=dialect.spaced, strict=True
        )
        for fields in reader:
            self.position = above + reader.line_num
            yield fields

    def _without_comment(self, index: int, line: str) -> str:
        if index == self.position and line.startswith(self._dialect.comments):
            return "\n"
        return line

    def _lines(self, blocks: Iterable[Block]) -> Iterator[list[str]]:
        """Yield the lines of each block with their ends, which `csv` needs to keep those inside quotes.

        A row that outlasts a whole block is inside quotes. Before `csv` gets more of it, a second reading, which keeps
        nothing, must find the end of that field.
        """
        ahead = self._source.blocks()
        previous = 0  # the first line of the previous block
        checked = 0  # the first line of the last block that `ahead` has given
        for block in blocks:
            if self.position < previous and block.first > checked:
                checked = _find_closing_quote(ahead, block.first, self._dialect.delimiter)
            previous = block.first
            yield [line + "\n" for line in block.lines[max(0, self.position - block.first) :]]


def _find_closing_quote(blocks: Iterator[Block], first: int, delimiter: str) -> int:
    """Follow a quoted field from the block that begins with line `first`. Return the first line of its last block.

    Raises:
        Error: `csv` would refuse the field with this error.
    """
    length = 0
    for block in dropwhile(lambda block: block.first < first, blocks):
        inside, quote, rest = "\n".join([*block.lines, ""]).replace('""', "\0").partition('"')
        length += len(inside)
        if length > FIELD_CHARACTERS_MAX:
            raise _csv.Error("field limit")
        if quote and rest[0] in (delimiter, "\n"):
            return block.first
        if quote:
            raise _csv.Error("text after a quote")
    raise _csv.Error("end of data")


class Table(NamedTuple):
    """The layout of one file.

    Attributes:
        names: one for each field of a row; None for a column without a name.
        header_line: counted from 1; None if the caller has named the columns.
        body_start: the number of lines above the first record.
        suspicions: about the first row.
    """

    dialect: Dialect
    names: tuple[str | None, ...]
    header_line: int | None
    body_start: int
    suspicions: tuple[Suspicion, ...] = ()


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
        """The number of fields in the first row."""
        if not self.rows:
            return 0
        return len(self.rows[0])

    @property
    def width_max(self) -> int:
        return max(map(len, self.rows), default=0)

    @property
    def is_regular(self) -> bool:
        """Whether all rows parse, and have as many fields as the first."""
        return self.error is None and all(len(row) == self.width for row in self.rows)


# -- the header -------------------------------------------------------------------------------------------------------
def read_table(source: FileRange, options: Options) -> Table | None:
    """Read the layout from the top of a whole file. Return None if it has no rows.

    Raises:
        InvalidInput: The first row does not parse, the delimiter is ambiguous, or the file cannot be read.
    """
    above = options.skip or 0  # the number of lines above the samples
    # A `tee` can be copied, so each delimiter is tried on the same lines without reading them again.
    (blocks,) = tee(dropwhile(lambda block: block.first + len(block.lines) <= above, source.blocks()), 1)
    first_line = next((block.lines[above - block.first] for block in copy(blocks)), "")
    delimiter = options.delimiter
    excel_hint = _EXCEL_DELIMITER.fullmatch(first_line)  # a first line such as "sep=;"
    if excel_hint:
        delimiter = delimiter or excel_hint[1]
        above += 1
    dialects = [Dialect(each, options.quoted, comments=options.comments) for each in delimiter or DELIMITERS]
    samples = [_sample(source, blocks, above, dialect) for dialect in dialects]
    sample = samples[0]
    if not delimiter:
        sample = _choose_delimiter(samples, source, above, options)
    if not sample.rows:
        if sample.error is not None:
            raise _unparsable(source.locate(above + sample.start), sample.error)
        return None
    if options.columns is None:
        names = _column_names([field.strip() for field in sample.rows[0]])
        header_line = above + sample.start + 1
        body_start = above + sample.end
        body = sample.rows[1:]
    else:
        names = options.columns
        header_line = None
        body_start = above
        body = sample.rows
    texts = _header_suspicions(sample, names, options)
    if not delimiter and len(names) == 1:
        texts.update(_one_column_suspicions(samples))
    elif not delimiter and options.columns is None:
        texts.update(_delimiter_suspicions(samples, sample))
    suspicions = tuple(Suspicion(kind, source, above + sample.start, text) for kind, text in texts.items())
    if len(body) > 1 and all(len(row) == len(names) + 1 and _is_blank(row[-1:]) for row in body):
        names = (*names, None)  # a delimiter ends each row
    return Table(sample.dialect, names, header_line, body_start, suspicions)


def _sample(source: FileRange, blocks: Iterator[Block], above: int, dialect: Dialect) -> _Sample:
    """Parse the first rows below `above` lines, from a copy of `blocks`."""
    reader = _Reader(dialect, source, above)
    rows: list[list[str]] = []
    start = end = 0
    failure = None
    try:
        for fields in reader.rows(copy(blocks)):
            if not _is_blank(fields):
                rows.append(fields)
                end = end or reader.position - above
            elif not rows:
                start = reader.position - above
            if len(rows) > SAMPLE_ROWS:
                break
    except _csv.Error as error:
        failure = error
    if rows and len(rows[0]) > 1 and all(field.startswith(" ") for field in rows[0][1:]) and not dialect.spaced:
        return _sample(source, blocks, above, dialect._replace(spaced=True))
    return _Sample(dialect, rows, start, end, failure)


def _choose_delimiter(samples: list[_Sample], source: FileRange, above: int, options: Options) -> _Sample:
    """Choose the delimiter that divides the first row, and the rows below it into as many fields."""
    dividing = [each for each in samples if each.width > 1]
    regular = [each for each in dividing if each.is_regular]
    if options.columns is not None:
        regular = [each for each in regular if each.width == len(options.columns)]
    if len(regular) > 1:
        tabs = [each for each in regular if each.dialect.delimiter == "\t"]
        if tabs and source.file.suffix in _TAB_SUFFIXES:
            return tabs[0]
        choices = " or ".join(f"delimiter={each.dialect.delimiter!r}" for each in regular)
        raise InvalidInput(f"{source.locate(above + regular[0].start)} can be divided in several ways; pass {choices}")
    if regular:
        return regular[0]
    if dividing:
        return max(dividing, key=lambda each: each.width)
    if options.columns is not None and len(options.columns) > 1:  # the first row is short
        return max(samples, key=lambda each: each.width_max)
    latest_start = max(each.start for each in samples)  # a first row such as ;;; is empty only to its own delimiter
    usual = "\t" if source.file.suffix in _TAB_SUFFIXES else ","
    candidates = [each for each in samples if each.start == latest_start]
    chosen = next((each for each in candidates if each.dialect.delimiter == usual), candidates[0])
    if chosen.width_max > 1:
        raise InvalidInput(
            f"{source.locate(above + chosen.start)} ({short_repr(chosen.rows[0][0])}) has one field, but "
            f"{chosen.dialect.delimiter!r} divides a line below it. If it is a title, {_SKIP_ADVICE}; if it is a "
            f"comment, {_COMMENT_ADVICE}; if the file has one column, pass a delimiter= that it does not contain"
        )
    return chosen


def _one_column_suspicions(samples: list[_Sample]) -> dict[str, str]:
    """Return the doubt about a table of one column, if another delimiter divides one of its rows."""
    for each in samples:
        if each.width_max > 1:
            text = (
                f"has one field, so the table has one column, but {each.dialect.delimiter!r} divides a line below it. "
                f"If it is a title, {_SKIP_ADVICE}; otherwise pass a delimiter= that the file does not contain"
            )
            return {"title": text}
    return {}


def _delimiter_suspicions(samples: list[_Sample], chosen: _Sample) -> dict[str, str]:
    """Return the doubt about the delimiter, if another gives more columns and lost only because of short rows."""
    for each in samples:
        if each.error is None and each.width > chosen.width and all(1 < len(row) <= each.width for row in each.rows):
            ours = chosen.dialect.delimiter
            theirs = each.dialect.delimiter
            return {"delimiter": f"is divided at {ours!r}, but {theirs!r} would give more columns; pass delimiter="}
    return {}


def _column_names(header: list[str]) -> tuple[str | None, ...]:
    """Return a different name for each column. An empty first name stays, as for the index that pandas and R write."""
    names: list[str | None] = []
    taken = set(header)
    seen = set()
    for position, name in enumerate(header):
        if position and not name:
            names.append(None)
        elif name in seen:
            names.append(_unused_name(name, taken))
        else:
            names.append(name)
        seen.add(name)
        taken.add(names[-1] or "")
    return tuple(names)


def _unused_name(name: str, taken: Container[str | None]) -> str:
    """Append ".1", or the first number that gives a new name."""
    return next(f"{name}.{number}" for number in count(1) if f"{name}.{number}" not in taken)


def _header_suspicions(sample: _Sample, names: tuple[str | None, ...], options: Options) -> dict[str, str]:
    """Return the doubts about the first row, by kind."""
    first = [field.strip() for field in sample.rows[0]]
    texts = {}
    if options.columns is not None:
        if tuple(first) == options.columns:
            texts["header"] = "looks like a header, but is read as a record; leave out columns=, or pass skip="
        return texts
    for name, unique in zip(first, names, strict=True):
        if unique and unique != name:
            texts["names"] = (
                f"names several columns {short_repr(name)}, so a later one is called {short_repr(unique)}; "
                "to choose the names, pass columns=[...] and skip="
            )
            break
    if options.skip is None and first[0].startswith("# ") and not options.comments:
        texts["header"] = "is read as the header; if it is a comment, pass comment='#', and otherwise skip=0"
    elif options.skip is None:
        value = name_like_a_value(first, sample.rows[1:])
        if value:
            texts["header"] = (
                f"is read as the header, but {short_repr(value)} resembles the values below it. If the file has no "
                f"header, pass columns=[...]; otherwise {_SKIP_ADVICE} (skip=0 for none)"
            )
    return texts


# -- cutting ----------------------------------------------------------------------------------------------------------
def record_ends(source: FileRange, table: Table, step: int) -> Iterator[int]:
    """Yield offsets of a whole, divisible file that follow the LF of a record, about `step` bytes apart.

    No rule can tell from the middle of a file whether an LF is inside quotes, so this reads the file from the top.
    """
    size = source.file.size
    delimiter = re.escape(table.dialect.delimiter.encode())
    # As in `csv`, a quote opens only at the start of a field. Python before 3.11.5 mishandles possessive groups.
    quoted_field = rb'(?<![^\r\n%b])"[^"]*+"(?:"[^"]*+")*(?!")' % delimiter
    ordinary_quote = rb'(?<=[^\r\n%b])"' % delimiter
    closed = re.compile(rb'(?>[^"]*+(?:(?:%b|%b)[^"]*+)*)' % (quoted_field, ordinary_quote))

    def follow_quotes(lines: bytes, begins_in_quotes: bool) -> bool:
        """Return whether these lines, which have no comments, end inside a quoted field."""
        if table.dialect.quoted is False or b'"' not in lines:
            return begins_in_quotes
        if table.dialect.spaced:
            lines = re.sub(rb'(?<! ) ++"', b'"', lines)
        if begins_in_quotes:
            lines = b'"' + lines
        return not closed.fullmatch(lines)

    comments = tuple(comment.encode() for comment in table.dialect.comments)

    def ends_in_quotes(lines: bytes, in_quotes: bool) -> bool:
        """Return whether these lines end inside a quoted field. Quotes in comments do not count."""
        if not any(comment in lines for comment in comments) or b'"' not in lines:
            return follow_quotes(lines, in_quotes)
        for line in lines.splitlines(keepends=True):
            if in_quotes or not line.startswith(comments):
                in_quotes = follow_quotes(line, in_quotes)
        return in_quotes

    target = step  # the next cut is at the first end of a record from this offset on
    in_quotes = False
    for offset, block in source.raw_blocks(table.body_start):
        if in_quotes and b'"' not in block.replace(b'""', b""):
            continue
        position = 0
        while end := block.find(b"\n", max(position, target - 1 - offset)) + 1:
            in_quotes = ends_in_quotes(block[position:end], in_quotes)
            position = end
            if not in_quotes and offset + end < size:
                yield offset + end
                target = ((offset + end) // step + 1) * step
        if target >= size:
            return
        in_quotes = ends_in_quotes(block[position:], in_quotes)


# -- the records ------------------------------------------------------------------------------------------------------
class Records:
    """The records of a range, each with the index of its first line in the range. Iterating raises InvalidInput.

    Attributes:
        suspicions: the first of each kind so far.
    """

    def __init__(self, source: FileRange, table: Table) -> None:
        self.suspicions: dict[str, Suspicion] = {}
        self._source = source
        self._table = table
        if not source.start:
            self.suspicions.update((each.kind, each) for each in table.suspicions)

    def suspect(self, kind: str, index: int, text: str) -> None:
        """Note a suspicion about the line `index` of the range, unless there is already one of this kind."""
        self.suspicions.setdefault(kind, Suspicion(kind, self._source, index, text))

    def __iter__(self) -> Iterator[tuple[int, dict[str, Any]]]:
        source = self._source
        table = self._table
        above = 0 if source.start else table.body_start
        reader = _Reader(table.dialect, source, above)
        names: tuple[Any, ...] = table.names
        width = -1 if None in names else len(names)  # with a nameless column, every row takes the slow path
        doubtful_starts = {"", names[0]}  # such a row may be blank, or repeat the header
        index = above
        try:
            for fields in reader.rows(source.blocks()):
                following = reader.position
                if following > index + 1:
                    self._check_quoted_line_ends(fields, index)
                first = fields[0].strip(BLANK) if len(fields) == width else ""
                if first not in doubtful_starts and first[0] != "\ufeff":
                    yield index, dict(zip(names, fields))  # noqa: B905  (the lengths are equal, and `strict` is slow)
                elif not _is_blank(fields):
                    self._check_unusual(fields, index)
                    yield index, self._unusual_record(fields, index)
                index = following
        except _csv.Error as error:
            raise _unparsable(source.locate(index), error) from None

    @property
    def _title_advice(self) -> str:
        if self._table.header_line is None:
            return ""
        return f"; if line {self._table.header_line} is a title or a comment, pass skip= or comment="

    def _check_unusual(self, fields: list[str], index: int) -> None:
        """Refuse a row with values beyond the last column, and note what else is odd about it."""
        names = self._table.names
        header_line = self._table.header_line
        if len(fields) > len(names):
            header = f"the header in line {header_line}" if header_line else "columns="
            text = (
                f"has {len(fields)} fields, but {header} has {len(names)}: {short_repr(fields)}. "
                f"Correct the row, or pass delimiter= or columns={self._title_advice}"
            )
            if not _is_blank(fields[len(names) :]):
                raise InvalidInput(f"{self._source.locate(index)} {text}")
            self.suspect("long", index, text)
        if fields[0].startswith("\ufeff"):
            self.suspect("joined", index, "begins with a byte-order mark, as if files had been joined")
        elif header_line and [field.strip() for field in fields] == [name or "" for name in names[: len(fields)]]:
            self.suspect("joined", index, "repeats the header, as if files had been joined; pass the separate files")
        if len(fields) == 1 and any(names[1:]):
            text = f"has only one field, {short_repr(fields[0])}, and is read as a record; if it is a note, "
            self.suspect("note", index, text + _COMMENT_ADVICE)

    def _unusual_record(self, fields: list[str], index: int) -> dict[str, str]:
        """Fill a short row. A column without a name appears only in the records that have a value in it."""
        names = self._table.names
        record = {}
        for number, (name, field) in enumerate(zip(names, chain(fields, repeat("")), strict=False), 1):
            if name is not None:
                record[name] = field
            elif field.strip(BLANK):
                key = f"column {number}"
                if key in names:
                    key = _unused_name(key, names)
                record[key] = field
                text = f"has {short_repr(field)} in a column without a name, whose key is {key!r}{self._title_advice}"
                self.suspect("unnamed", index, text)
        return record

    def _check_quoted_line_ends(self, fields: list[str], index: int) -> None:
        """Note a suspicion if a quoted field of a TSV file encloses whole rows.

        Many TSV files have no quoting. In those, two stray quotes would join the rows between them.
        """
        dialect = self._table.dialect
        if dialect.delimiter == "\t" and dialect.quoted is None:
            lines = [line for line in "\t".join(fields).split("\n") if line]
            if len(lines) > 1 and all(line.count("\t") == len(fields) - 1 for line in lines):
                text = (
                    "begins one record whose quotes enclose whole rows; pass quoted=False if quotes are ordinary "
                    "characters in this file, and otherwise quoted=True"
                )
                self.suspect("quotes", index, text)


def rows_after(source: FileRange, table: Table, limit: int) -> list[list[str]] | None:
    """Return the rows between a range and the end of its file, or None if there are more than `limit`."""
    if source.end == source.file.size:
        return []
    rest = source._replace(start=source.end, end=source.file.size)
    reader = _Reader(table.dialect, rest, 0).rows(rest.blocks())
    try:
        rows = list(islice(filterfalse(_is_blank, reader), limit + 1))
    except _csv.Error, InvalidInput:  # the task of that row reports it
        return None
    if len(rows) > limit:
        return None
    return rows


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
