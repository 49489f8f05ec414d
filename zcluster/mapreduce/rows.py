"""`zcluster.rows`: the records of CSV, TSV and JSON Lines files, and their division into splits.

    Rows --splits()--> Split --has--> RowRange --blocks()--> RowBlock --has--> dictionaries

A file that one task reads whole has its header read by that task. For a larger one, the program reads the header and
finds the ends of records, while the first tasks already run. `delimited` has the rules of CSV and TSV.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice, pairwise, tee
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base.text.formatting import plural
from zcluster.errors import InvalidInput, WrongType
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.delimited import (
    BLANK,
    COLUMNS_MAX,
    SAMPLE_CHARACTERS,
    Options,
    Table,
    doubt_about_note,
    read_records,
    read_table,
    record_ends,
    rows_after,
)
from zcluster.mapreduce.lines import FileRange, Lines, PathName, Split, choose_files, group_ranges
from zcluster.mapreduce.suspicions import is_labelled_total, is_like_a_footnote, is_like_totals, total_label

BLOCK_CHARACTERS: Final = 256 << 10
NEAR_END_ROWS: Final = 10
"""Totals and footnotes are looked for among this many last rows of a file."""
SKIP_MAX: Final = 10**12
JSON_SUFFIXES: Final = (".jsonl", ".ndjson", ".json")
_JSON_START: Final = re.compile(r'\s*(?:\[\s*)?(?:\{\s*["}]|[\[{]\s*$)')

Row = dict[str, Any]


def rows(
    *paths: PathName | Iterable[PathName],
    delimiter: str | None = None,
    columns: Sequence[str] | None = None,
    skip: int | None = None,
    comment: str | Sequence[str] | None = None,
    quoted: bool | None = None,
    drop_totals: bool | None = None,
    encoding: str = "utf-8",
    errors: str = "strict",
) -> Rows:
    """Return the records of CSV, TSV and JSON Lines files as dictionaries, for `map_reduce` or to iterate over.

    The first line of a CSV or TSV file is its header, unless `skip`, `comment` or `columns` says otherwise. Every other
    row that is not empty is a record of strings, and a short one is filled with "". A line that cannot be read raises
    InvalidInput with the file and the line. So does an ambiguous one, and the message names the argument that decides:
    a header that resembles a record or a title, a repeated header, a line with a single field, a row of totals at the
    end, and quotes around whole rows or fields in a file with tabs or bars. A row has at most 1,000,000 fields.

    A name that is used again gets ".1", ".2" and so on. A value in a column without a name gets a key like "column 3".

    A file is JSON Lines if its name ends in .jsonl, .ndjson or .json, or if it begins with an object and neither
    `delimiter` nor `columns` is given. Any other file has its own header and delimiter. Its values are strings as
    written, with LF as the line end, and a quote in a quoted field is doubled. Spaces around the header's names are
    left out. If the header has a space after each delimiter, all rows lose it. A quoted field is never divided among
    tasks.

    Args:
        paths, encoding, errors: as for `lines`.
        delimiter: one character. By default each file shows whether it is a comma, a semicolon, a tab or a bar.
        columns: the names of the columns, for files without a header.
        skip: the number of lines above the header, or above the first record if there is no header. With it, even
            with 0, the first row may resemble a record or a title.
        comment: leave out each line that begins with this text, or with one of several, outside a quoted field.
        quoted: False if double quotes are ordinary characters, as in many TSV files. True if they certainly are not.
        drop_totals: True leaves out the rows at the end of a file whose first field is "Total", "Totals", "Grand total"
            or "Sum", and any other row of totals among the last ten. False reads such rows as records, and also notes.

    Raises:
        InvalidInput: A path or pattern matches no file, or an argument has a wrong value.
        WrongType: A path, `columns`, `comment`, `quoted` or `drop_totals` has the wrong type.
    """
    if delimiter is not None and (not isinstance(delimiter, str) or len(delimiter) != 1 or delimiter in '"\r\n'):
        raise InvalidInput(
            f"delimiter must be one character other than a quote or a line end, not {short_repr(delimiter)}"
        )
    if skip is not None and (type(skip) is not int or not 0 <= skip <= SKIP_MAX):
        raise InvalidInput(f"skip must be a number of lines from 0 to {SKIP_MAX:,}, not {short_repr(skip)}")
    for name, value in (("quoted", quoted), ("drop_totals", drop_totals)):
        if value is not None and not isinstance(value, bool):
            raise WrongType(f"{name} must be True, False or None, not {short_repr(value)}")
    names = None if columns is None else _checked_columns(columns)
    options = Options(delimiter, names, skip, quoted, drop_totals, _checked_comments(comment))
    return Rows(choose_files("rows()", paths, encoding, errors), options)


def _checked_columns(columns: object) -> tuple[str, ...]:
    names = None
    if isinstance(columns, Iterable) and not isinstance(columns, str | set | frozenset):  # a set has no order
        names = tuple(islice(columns, COLUMNS_MAX + 1))
    if names is None or not all(isinstance(name, str) for name in names):
        raise WrongType(f"columns must be a list of strings, not {short_repr(columns)}")
    if not 0 < len(names) <= COLUMNS_MAX or len(set(names)) < len(names):
        raise InvalidInput(f"columns must have 1 to {COLUMNS_MAX:,} names, all different, not {short_repr(columns)}")
    return names


def _checked_comments(comment: object) -> tuple[str, ...]:
    if comment is None:
        return ()
    starts = tuple(comment) if isinstance(comment, list | tuple) else (comment,)
    texts = tuple(start for start in starts if isinstance(start, str))
    if len(texts) < len(starts):
        raise WrongType(f"comment must be a string or a list of strings, not {short_repr(comment)}")
    if any(not text or "\n" in text or "\r" in text for text in texts):
        raise InvalidInput(f"comment must be the first characters of a line, such as '#', not {short_repr(comment)}")
    return texts


class Rows:
    """The records of some files; see `rows`. Each iteration reads the files again.

    Attributes:
        paths: the absolute paths of the files.
    """

    def __init__(self, lines: Lines, options: Options) -> None:
        self.paths = lines.paths
        self._lines = lines
        self._options = options

    def __repr__(self) -> str:
        if len(self.paths) == 1:
            return f"<rows of {self.paths[0]}>"
        return f"<rows of {plural(len(self.paths), 'file')}>"

    def __iter__(self) -> Iterator[Row]:
        ranges = (RowRange(file, self._options) for file in self._lines.files())
        return chain.from_iterable(block.items for each in ranges for block in each.blocks())

    @property
    def size(self) -> int:
        """The estimated number of bytes to read, in the unit of `splits`.

        Raises:
            InvalidInput: A file cannot be read, or has an unsupported format.
        """
        return self._lines.size

    def splits(self, size: int) -> Iterator[Split]:
        """Take a snapshot of each file now, and divide the records into splits of about `size` bytes on demand."""
        files = list(self._lines.files())
        ranges = chain.from_iterable(self._cut(file, size) for file in files)
        return group_ranges(ranges, size)

    def _cut(self, file: FileRange, size: int) -> Iterator[RowRange]:
        """Cut a file between records into ranges of about `size` bytes. One that cannot be divided is one range."""
        options = self._options
        parts = file.cut(size)
        if len(parts) <= 1:
            yield RowRange(file, options)
            return
        table = None
        ends: Iterable[int]
        if _is_json(file, options):  # every line is a record, so any cut below the skipped lines will do
            last_skipped = 0  # the offset of that line; the next one may be too long to read
            if options.skip:
                last_skipped, _ = next(file.raw_blocks(options.skip - 1), (file.end, b""))
            ends = [part.start for part in parts if part.start > last_skipped]
        else:
            table = read_table(file, options)
            if table is None or not _is_divisible(file, table):
                yield RowRange(file, options)
                return
            step = -(-file.end // len(parts))  # rounded up
            ends = record_ends(file, table, step)
        for start, end in pairwise(chain([0], ends, [file.end])):
            yield RowRange(file._replace(start=start, end=end), options, table, is_json=table is None)


def _is_divisible(file: FileRange, table: Table) -> bool:
    """Return whether `record_ends` can find the delimiters and the comments in the file's bytes."""
    return file.has_own_byte(table.dialect.delimiter) and "".join(table.dialect.comments).isascii()


class RowRange(NamedTuple):
    """The records in a range of lines. Without `table` or `is_json` it is a whole file that has not been examined."""

    source: FileRange
    options: Options
    table: Table | None = None
    is_json: bool = False

    @property
    def size(self) -> int:
        return self.source.size

    def describe(self) -> str:
        return self.source.describe()

    def blocks(self) -> Iterator[RowBlock]:
        """Yield the records of the range, in blocks.

        Raises:
            InvalidInput: A record cannot be read. The message names the file and the line.
        """
        source = self.source
        options = self.options
        if self.is_json or (self.table is None and _is_json(source, options)):
            skip = 0
            if not source.start:
                skip = options.skip or 0
            return _json_blocks(source, skip, options.comments)
        table = self.table or read_table(source, options)
        if table is None:
            return iter(())
        return _delimited_blocks(source, table, options.drop_totals)


class RowBlock(NamedTuple):
    """Consecutive records of a range.

    Attributes:
        line_indexes: for each record, the index of its first line in the range.
    """

    items: list[Row]
    line_indexes: list[int]
    source: FileRange

    def locate(self, index: int) -> str:
        """Name the file and the line of `items[index]`. This may read the file, so it is for errors only."""
        return self.source.locate(self.line_indexes[index])


def _delimited_blocks(source: FileRange, table: Table, drop_totals: bool | None) -> Iterator[RowBlock]:
    """Yield the records of a range. The last few wait for the last block, because they may be totals."""
    items: list[Row] = []
    indexes: list[int] = []
    room = BLOCK_CHARACTERS
    for index, row in read_records(source, table, keeps_notes=drop_totals is False):
        items.append(row)
        indexes.append(index)
        room -= len("".join(row.values())) + 8 * len(row)
        if room < 0 and len(items) > NEAR_END_ROWS:
            yield RowBlock(items[:-NEAR_END_ROWS], indexes[:-NEAR_END_ROWS], source)
            items = items[-NEAR_END_ROWS:]
            indexes = indexes[-NEAR_END_ROWS:]
            room = BLOCK_CHARACTERS
    block = RowBlock(items, indexes, source)
    if drop_totals is not False:
        _check_last_rows(block, table, bool(drop_totals))
    yield block


def _check_last_rows(block: RowBlock, table: Table, drop: bool) -> None:
    """Refuse footnotes, and drop or refuse totals, among those of the file's last rows that are in this block."""
    if not any(
        is_like_a_footnote([*row.values()]) or total_label(row) is not None for row in block.items[-NEAR_END_ROWS:]
    ):
        return
    later = rows_after(block.source, table, NEAR_END_ROWS - 1)
    if later is None:
        return
    top, is_whole = _top_records(block.source, table)
    for position in reversed(range(len(block.items))[len(later) - NEAR_END_ROWS :]):
        row = block.items[position]
        above = top[: -1 - len(later)] if is_whole else top
        read_all = None if is_whole else partial(_records_above, block.source, table, 1 + len(later))
        later.append(list(row.values()))
        doubt = is_like_a_footnote(later[-1]) and doubt_about_note(later[-1][0], table)
        if doubt:
            raise InvalidInput(f"{block.locate(position)} {doubt}")
        if drop and (all(map(is_labelled_total, later)) or is_like_totals(row, above, read_all)):
            del block.items[position], block.line_indexes[position]
        elif not drop and is_like_totals(row, above, read_all):
            raise InvalidInput(
                f"{block.locate(position)} ({short_repr(later[-1])}) may be a row of totals. Pass drop_totals=True to "
                "leave it out, or drop_totals=False to read it as a record"
            )


def _records_above(source: FileRange, table: Table, last_count: int) -> Iterator[Row]:
    """Yield the records of a range's file, without this many at its end."""
    records, ahead = tee(read_records(source._replace(start=0, end=source.file.size), table, keeps_notes=True))
    return (row for (_, row), _ in zip(records, islice(ahead, last_count, None), strict=False))


def _top_records(source: FileRange, table: Table) -> tuple[list[Row], bool]:
    """Return the first records of a range's file, and whether they are all."""
    records: list[Row] = []
    room = SAMPLE_CHARACTERS
    for _, row in read_records(source._replace(start=0, end=source.file.size), table, keeps_notes=True):
        if room < 0:
            return records, False
        records.append(row)
        room -= len("".join(row.values())) + 8 * len(row)
    return records, True


# -- JSON Lines -------------------------------------------------------------------------------------------------------
def _is_json(file: FileRange, options: Options) -> bool:
    """Whether the name or the first line of a whole file says that it is JSON."""
    if file.file.suffix in JSON_SUFFIXES:
        return True
    if options.delimiter is not None or options.columns is not None:
        return False
    lines = islice(chain.from_iterable(block.lines for block in file.blocks()), options.skip, None)
    contents = (line for line in lines if line.strip(BLANK) and not line.startswith(options.comments))
    return bool(_JSON_START.match(next(contents, "")))


def _json_blocks(source: FileRange, skip: int, comments: tuple[str, ...]) -> Iterator[RowBlock]:
    """Yield the objects of a range of JSON Lines, without blank lines, comments and the first `skip` lines."""
    decode = msgspec.json.Decoder(dict).decode
    for lines in source.blocks():
        block = RowBlock([], [], source)
        for index, line in enumerate(lines.lines, lines.first):
            if index < skip or (comments and line.startswith(comments)):
                continue
            try:
                row = decode(line)
            except ValueError, RecursionError:
                if not line.strip(BLANK + "\ufeff"):
                    continue
                row = _parse_leniently(line.removeprefix("\ufeff"), source, index)
            block.items.append(row)
            block.line_indexes.append(index)
        yield block


def _parse_leniently(line: str, source: FileRange, index: int) -> Row:
    """Accept what Python's `json` writes beyond the standard, such as NaN.

    Raises:
        InvalidInput: The line is not valid JSON, or not an object.
    """
    problem = "is not a JSON object"
    try:
        if not line.lstrip(BLANK).startswith("["):  # an array may be the whole file, which is slow to load
            value = json.loads(line)
            if isinstance(value, dict):
                return value
    except json.JSONDecodeError as error:
        problem = f"is not valid JSON ({error.msg}: column {error.colno})"
    except (ValueError, RecursionError) as error:
        problem = f"cannot be loaded ({error})"
    raise InvalidInput(
        f"{source.locate(index)} {problem}: {short_repr(line)}. JSON Lines has one whole object on each line; "
        "`jq -c '.[]'` converts an array, and `jq -c .` converts indented objects"
    )
