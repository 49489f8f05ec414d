"""Read CSV and TSV files: find the header and the delimiter, the ends of records, and the records themselves.

    read_table    the first lines of a file --> `Table`, once for each file
    record_ends   offsets at which a large file can be cut, found by following the quotes from its first record on
    read_records  a range of whole records --> dictionaries

Python's `csv` parses the fields, in strict mode. A line that cannot be read is an error, and so is one with two
plausible meanings (see `suspicions`). Bytes, encodings and line ends do not live here: see `lines`.
"""

import importlib.util
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, dropwhile, filterfalse, islice, repeat
from typing import Any, Final, NamedTuple

from zcluster.errors import InvalidInput, TooLarge
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.lines import LINE_BYTES_MAX, Block, FileRange
from zcluster.mapreduce.suspicions import encloses_rows, is_like_a_title, name_like_a_value

DELIMITERS: Final = ",;\t|"
SAMPLE_ROWS: Final = 20
"""This many rows below the header are examined to choose the delimiter ..."""
SAMPLE_CHARACTERS: Final = 1 << 20
"""... or fewer that have this size."""
COLUMNS_MAX: Final = 1_000_000
FIELD_CHARACTERS_MAX: Final = 32 << 20
"""Without a limit, a quote that is never closed would pull the rest of the file into memory."""
BLANK: Final = " \t\x1a"
"""The characters of an empty line or field. DOS ends a file with Ctrl-Z."""

_TAB_SUFFIXES: Final = (".tsv", ".tab")
_EXCEL_DELIMITER: Final = re.compile(r'"?sep=([^"])"?[,;\t]*')
_QUOTED: Final = re.compile(r'"[^"]*+(?:""[^"]*+)*+"?')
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

    def __init__(self, dialect: Dialect, position: int) -> None:
        self.position = position
        self._dialect = dialect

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
        """Yield the lines of each block with their ends, which `csv` needs to keep those inside quotes."""
        previous = 0  # the first line of the previous block
        delimiter = self._dialect.delimiter
        length = width = 0  # the characters and the fields in the blocks that the current row has outlasted
        for block in blocks:
            if self.position < previous:
                text = "\n".join(block.lines)
                length += len(text)
                width += _count_delimiters(f'"{text}', delimiter)
            else:
                length = width = 0
                if block.lines and len(block.lines[0]) >= COLUMNS_MAX:  # no other line is longer than a chunk
                    opening = '"' * (self.position < block.first)
                    width = _count_delimiters(opening + block.lines[0], delimiter)
            if length > LINE_BYTES_MAX or width >= COLUMNS_MAX:
                raise _csv.Error("row limit")
            previous = block.first
            yield [line + "\n" for line in block.lines[max(0, self.position - block.first) :]]


def _count_delimiters(text: str, delimiter: str) -> int:
    """Count those outside quotes, before `csv` makes fields that take many times the memory of their text."""
    return _QUOTED.sub("", text, COLUMNS_MAX).count(delimiter)


class Table(NamedTuple):
    """The layout of one file.

    Attributes:
        names: one for each column.
        nameless: those of them that stand for an empty field of the header.
        width: the most fields that a row may have. Those beyond the columns must be empty.
        header: its fields; empty if the caller has named the columns.
        header_line: counted from 1.
        body_start: the number of lines above the first record.
    """

    dialect: Dialect
    names: tuple[str, ...]
    nameless: tuple[str, ...]
    width: int
    header: list[str]
    header_line: int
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
        InvalidInput: The first row does not parse or is ambiguous, or the file cannot be read.
    """
    above = options.skip or 0  # the number of lines above the samples
    head = list(islice(_blocks_below(source, above), 2))

    def blocks() -> Iterator[Block]:
        """Read the file again for each delimiter only if its first blocks are not enough."""
        yield from head
        if len(head) == 2:
            yield from _blocks_below(source, head[1].first + len(head[1].lines))

    first_line = next((block.lines[above - block.first] for block in head), "")
    delimiter = options.delimiter
    excel_hint = _EXCEL_DELIMITER.fullmatch(first_line)  # a first line such as "sep=;"
    if excel_hint:
        delimiter = delimiter or excel_hint[1]
        above += 1
    dialects = [Dialect(each, options.quoted, comments=options.comments) for each in delimiter or DELIMITERS]
    samples = [_sample(blocks, above, dialect) for dialect in dialects]
    sample = samples[0]
    if not delimiter:
        sample = _choose_delimiter(samples, source, above, options)
    if not sample.rows:
        if sample.error is not None:
            raise _unparsable(source.locate(above + sample.start), sample.error)
        return None
    first = [field.strip() for field in sample.rows[0]]
    doubt = _doubt_about_first_row(first, sample.rows[1:], options)
    if doubt:
        raise InvalidInput(f"{source.locate(above + sample.start)} {doubt}")
    names = options.columns or _column_names(first)
    width = len(names)
    body = sample.rows if options.columns else sample.rows[1:]
    if body and all(len(row) == width + 1 and _is_blank(row[-1:]) for row in body):
        width += 1  # a delimiter ends each row
    if options.columns:
        return Table(sample.dialect, names, (), width, [], 0, above)
    if options.skip is None and sum(map(bool, first)) == 1:  # a value further right would show that this is a title
        names = names[: first.index(max(first)) + 1]
    nameless = tuple(name for name, field in zip(names[1:], first[1:], strict=False) if not field)
    return Table(sample.dialect, names, nameless, width, first, above + sample.start + 1, above + sample.end)


def _blocks_below(source: FileRange, above: int) -> Iterator[Block]:
    return dropwhile(lambda block: block.first + len(block.lines) <= above, source.blocks())


def _sample(blocks: Callable[[], Iterator[Block]], above: int, dialect: Dialect) -> _Sample:
    """Parse the first rows below `above` lines."""
    reader = _Reader(dialect, above)
    rows: list[list[str]] = []
    start = end = size = 0
    failure = None
    try:
        for fields in reader.rows(blocks()):
            if not _is_blank(fields):
                rows.append(fields)
                size += len(fields) + sum(map(len, fields))
                end = end or reader.position - above
            elif not rows:
                start = reader.position - above
            if len(rows) > SAMPLE_ROWS or (len(rows) > 2 and size > SAMPLE_CHARACTERS):
                break
    except _csv.Error as error:
        failure = _csv.Error(*error.args)  # without the traceback, which holds the parser's memory
    if rows and len(rows[0]) > 1 and all(field.startswith(" ") for field in rows[0][1:]) and not dialect.spaced:
        return _sample(blocks, above, dialect._replace(spaced=True))
    return _Sample(dialect, rows, start, end, failure)


def _choose_delimiter(samples: list[_Sample], source: FileRange, above: int, options: Options) -> _Sample:
    """Choose the delimiter that divides the first row, and the rows below it into as many fields."""
    dividing = [each for each in samples if each.width > 1]
    regular = [each for each in dividing if each.is_regular]
    if options.columns is not None:
        regular = [each for each in regular if each.width == len(options.columns)]
    elif len(regular) == 1:  # another delimiter may give more columns, and have lost only because of short rows
        wider = [each for each in dividing if each.error is None and each.width > regular[0].width]
        regular += [each for each in wider if all(1 < len(row) <= each.width for row in each.rows)]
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
    for each in samples:
        is_divided = [len(row) > 1 for row in each.rows[1:]]
        is_table = sum(is_divided) > len(is_divided) / 2 or sum(is_divided[-3:]) == 3
        if is_table or (each is chosen and any(is_divided)):
            raise InvalidInput(
                f"{source.locate(above + each.start)} ({short_repr(each.rows[0][0])}) has one field, but "
                f"{each.dialect.delimiter!r} divides a line below it. If it is a title, {_SKIP_ADVICE}; if it is a "
                f"comment, {_COMMENT_ADVICE}; if the file has one column, pass a delimiter= that it does not contain"
            )
    return chosen


def _column_names(header: list[str]) -> tuple[str, ...]:
    """Return a different name for each column. An empty first name stays, as for the index that pandas and R write."""
    names: dict[str, None] = {}
    written = set(header)
    repeats: Counter[str] = Counter()
    for position, field in enumerate(header):
        name = stem = field if field or not position else f"column {position + 1}"
        while name in names or (name != field and name in written):
            repeats[stem] += 1
            name = f"{stem}.{repeats[stem]}"
        names[name] = None
    return tuple(names)


def _doubt_about_first_row(first: list[str], below: list[list[str]], options: Options) -> str | None:
    """Say why the first row may not be the header, or with `columns` not a record. `skip` ends the doubt."""
    if options.skip is not None:
        return None
    if options.columns is not None:
        if list(map(str.casefold, first)) == list(map(str.casefold, options.columns)):
            return "has the names of columns=. If it is a header, leave out columns=; if it is a record, pass skip=0"
        return None
    if is_like_a_title(first, below):
        return (
            f"({short_repr(first)}) may be a title above the header. If it is, {_SKIP_ADVICE}; if it is a comment, "
            f"{_COMMENT_ADVICE}; if it is the header, pass skip=0"
        )
    name = name_like_a_value(first, below)
    if name:
        return (
            f"may be a record, because {short_repr(name)} resembles a value. If the file has no header, pass "
            f"columns=[...]; otherwise {_SKIP_ADVICE} (skip=0 for none)"
        )
    return None


# -- cutting ----------------------------------------------------------------------------------------------------------
def record_ends(source: FileRange, table: Table, step: int) -> Iterator[int]:
    """Yield offsets of a whole, divisible file that follow the LF of a record, about `step` bytes apart.

    No rule can tell from the middle of a file whether an LF is inside quotes, so this reads the file from the top.
    """
    size = source.file.size
    delimiter = re.escape(table.dialect.delimiter.encode())
    # As in `csv`, a quote opens only at the start of a field.
    quoted_field = rb'(?<![^\r\n%b])"[^"]*+"(?:"[^"]*+")*+(?!")' % delimiter
    ordinary_quote = rb'(?<=[^\r\n%b])"' % delimiter
    closed = re.compile(rb'[^"]*+(?:(?:%b|%b)[^"]*+)*+' % (quoted_field, ordinary_quote))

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
def read_records(source: FileRange, table: Table, keeps_notes: bool) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the records of a range, each with the index of its first line in the range.

    Args:
        keeps_notes: a line with a single field is a record too.

    Raises:
        InvalidInput: A row does not parse, or is ambiguous.
    """
    index = 0 if source.start else table.body_start
    reader = _Reader(table.dialect, index)
    names = table.names
    width = -1 if table.nameless else len(names)  # with a nameless column, every row takes the slow path
    doubtful_starts = {"", names[0]}  # such a row may be blank, or repeat the header
    may_be_unquoted = table.dialect.quoted is None and table.dialect.delimiter in "\t|"
    try:
        for fields in reader.rows(source.blocks()):
            following = reader.position
            if (
                may_be_unquoted
                and (following > index + 1 or len(fields) < table.width)
                and encloses_rows(fields, table.dialect.delimiter, table.width)
            ):
                raise InvalidInput(
                    f"{source.locate(index)} opens a quote that encloses whole rows or fields. Pass quoted=False if "
                    "quotes are ordinary characters in this file, and otherwise quoted=True"
                )
            first = fields[0].strip(BLANK) if len(fields) == width else ""
            if first not in doubtful_starts and first[0] != "\ufeff":
                yield index, dict(zip(names, fields))  # noqa: B905  (the lengths are equal, and `strict` is slow)
            elif not _is_blank(fields):
                problem = _problem_of(fields, table, keeps_notes)
                if problem:
                    raise InvalidInput(f"{source.locate(index)} {problem}")
                yield index, _unusual_record(fields, table)
            index = following
    except _csv.Error as error:
        raise _unparsable(source.locate(index), error) from None


def _problem_of(fields: list[str], table: Table, keeps_notes: bool) -> str | None:
    """Say why a row is not certainly a record of this table."""
    names = table.names
    if fields[0].startswith("\ufeff"):
        return (
            "begins with a byte-order mark, as if files had been joined. Pass the separate files, or "
            "comment='\\ufeff' to leave out each such line"
        )
    if len(fields) > table.width or not _is_blank(fields[len(names) :]):
        header = f"the header in line {table.header_line}" if table.header else "columns="
        return (
            f"has {len(fields)} fields, but {header} has {len(names)}: {short_repr(fields)}. Correct the row, or pass "
            f"delimiter=, or columns= with a name for each field{_title_advice(table)}"
        )
    if len(table.header) > 1 and fields[0].strip() == names[0] and list(map(str.strip, fields)) == table.header:
        return (
            "repeats the header, as if files had been joined. Pass the separate files, or columns= and either comment= "
            f"to leave out the headers, or skip={table.body_start} to read this line as a record"
        )
    if len(fields) == 1 and not keeps_notes:
        return doubt_about_note(fields[0], table)
    return None


def doubt_about_note(text: str, table: Table) -> str | None:
    """Say what decides the meaning of a row with a single value, unless the table has a single column."""
    if len(table.names) - len(table.nameless) < 2:
        return None
    return (
        f"has only one value, {short_repr(text)}. If it is a note, {_COMMENT_ADVICE}; if it is a record, pass "
        f"drop_totals=False{_title_advice(table)}"
    )


def _title_advice(table: Table) -> str:
    if not table.header:
        return ""
    return f"; if line {table.header_line} is a title or a comment, pass skip= or comment="


def _unusual_record(fields: list[str], table: Table) -> dict[str, str]:
    """Fill a short row. A column without a name appears only in the records that have a value in it."""
    record = dict(zip(table.names, chain(fields, repeat("")), strict=False))
    for name in table.nameless:
        if not record[name].strip(BLANK):
            del record[name]
    return record


def rows_after(source: FileRange, table: Table, limit: int) -> list[list[str]] | None:
    """Return the rows between a range and the end of its file, or None if there are more than `limit`."""
    if source.end == source.file.size:
        return []
    rest = source._replace(start=source.end, end=source.file.size)
    reader = _Reader(table.dialect, 0).rows(rest.blocks())
    try:
        rows = list(islice(filterfalse(_is_blank, reader), limit + 1))
    except _csv.Error, InvalidInput:  # the task of that row reports it
        return None
    if len(rows) > limit:
        return None
    return rows


def _unparsable(where: str, error: Exception) -> InvalidInput:
    if "row limit" in str(error):
        limits = f"{COLUMNS_MAX:,} fields or {LINE_BYTES_MAX:,} characters"
        return TooLarge(f"{where}: the row that begins here has more than {limits}; write one record on each line")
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
