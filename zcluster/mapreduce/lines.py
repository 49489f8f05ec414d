"""`zcluster.lines`: the lines of text files, and their division into splits, each of which one task reads.

    Lines --splits()--> Split --has--> FileRange --blocks()--> Block --has--> lines

A line ends at LF, CRLF or CR, as for `open` and for Hadoop. A range owns the lines that follow an LF (or begin the
file) at an offset from `start` to `end`. Neighbours therefore agree on their border without reading more than one line
of each other, and a range in the middle of a long line is empty.

A file is read as one range if it is compressed, or if its encoding does not write LF as the single byte 0x0A.
"""

import codecs
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice, pairwise
from typing import Any, Final, NamedTuple, Protocol

from zcluster.base.text.formatting import plural
from zcluster.errors import InvalidInput, TooLarge, WrongType
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.input_files import InputFile, find_files, local_path, snapshot

PathName = str | os.PathLike[str]

COMPRESSION_RATIO: Final = 5
"""The assumed ratio, for dividing the work evenly."""
OPEN_COST_BYTES: Final = 4096
"""Opening a file counts as reading this much, so that a split has a bounded number of files."""
LINE_BYTES_MAX: Final = 128 << 20
"""A line is in memory several times while it is decoded. Without a limit, a file without line ends would take all."""
PATHS_MAX: Final = 1_000_000

_STATEFUL_ENCODINGS: Final = ("iso2022", "utf-7", "hz")


def lines(*paths: PathName | Iterable[PathName], encoding: str = "utf-8", errors: str = "strict") -> Lines:
    """Return the lines of text files, without their line ends, as an input for `map_reduce` or to iterate over.

    Lines end with LF, CRLF or CR, and have at most 128 MiB. Files compressed with gzip, bzip2 or xz are recognized by
    their content, and decompressed. A damaged file, or another format such as zip, is an error. A compressed or UTF-16
    file cannot be divided among tasks.

    The files are chosen now, and read later. Data that is appended after a job has begun is not read. A file that is
    rewritten or removed meanwhile is an error.

    Args:
        paths: files, directories or glob patterns (`**` matches any depth, and `[^1]` is like `[!1]`), or lists of
            them. A directory stands for all files below it, except for names that begin with `.` or `_`. A directory or
            pattern that also finds a file through a symbolic link includes it once.
        encoding: of all the files. Its byte-order mark is left out, so "utf-8" means "utf-8-sig".
        errors: as for `open`. With "strict", a NUL or bytes that do not decode raise InvalidInput with the file and
            the line. Any other value lets a NUL through.

    Raises:
        InvalidInput: A path or pattern matches no file, or the encoding is unknown.
        WrongType: An argument is an open file, or anything else that is not a path.
    """
    return choose_files("lines()", paths, encoding, errors)


def choose_files(caller: str, paths: Sequence[PathName | Iterable[PathName]], encoding: str, errors: str) -> Lines:
    """Check the arguments that `lines` and `rows` share, and find the files.

    Raises:
        InvalidInput: There is no path, a path matches no file, or `encoding` or `errors` is unknown.
        WrongType: An entry of `paths` is an open file, or anything else that is not a path.
    """
    if any(hasattr(each, "readline") for each in paths):
        raise WrongType(f"{caller} takes the path of a file, not the open file")
    patterns: list[Any] = []
    for each in paths:
        if isinstance(each, Iterable) and not isinstance(each, str | bytes):
            patterns.extend(islice(each, PATHS_MAX + 1))
        else:
            patterns.append(each)
    if not patterns:
        raise InvalidInput(f"{caller} needs at least one path or pattern")
    if len(patterns) > PATHS_MAX:
        raise TooLarge(f"{caller} takes at most {PATHS_MAX:,} paths; pass their directory or a pattern")
    for pattern in patterns:
        if not isinstance(pattern, str | bytes | os.PathLike):
            raise WrongType(f"{caller} takes paths and patterns, not {type(pattern).__name__}")
    try:
        codec = codecs.lookup(encoding[:100]).name.removesuffix("-sig")
        "\ufeff".encode(codec, "ignore")  # fails for codecs that are not for text files
        codecs.lookup_error(errors)
    except LookupError, TypeError, ValueError:
        given = f"encoding={short_repr(encoding)} and errors={short_repr(errors)}"
        raise InvalidInput(f"{caller} cannot decode text with {given}; both are names as for open()") from None
    files: list[str] = []
    for pattern in patterns:
        files.extend(find_files(local_path(os.fsdecode(pattern))))
    return Lines(files, codec, errors, caller)


class Lines:
    """The lines of some files; see `lines`. Each iteration reads the files again.

    Args:
        caller: the function to which errors advise passing `encoding=`; None for the command line.

    Attributes:
        paths: the absolute paths of the files.
    """

    def __init__(
        self, paths: Iterable[str], encoding: str = "utf-8", errors: str = "strict", caller: str | None = "lines()"
    ) -> None:
        self.paths = tuple(paths)
        self._encoding = encoding
        self._errors = errors
        self._caller = caller

    def __repr__(self) -> str:
        if len(self.paths) == 1:
            return f"<lines of {self.paths[0]}>"
        return f"<lines of {plural(len(self.paths), 'file')}>"

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(block.lines for each in self.files() for block in each.blocks())

    @property
    def size(self) -> int:
        """The estimated number of bytes to read, in the unit of `splits`.

        Raises:
            InvalidInput: A file cannot be read, or has an unsupported format.
        """
        return sum(each.size for each in self.files())

    def files(self) -> Iterator[FileRange]:
        """Take a snapshot of each file, and yield it as one range."""
        for file in map(snapshot, self.paths):
            yield FileRange(file, 0, file.size, self._encoding, self._errors, self._caller)

    def ranges(self, size: int) -> Iterator[FileRange]:
        """Cut each file into ranges of at most `size` bytes, if it can be divided."""
        return chain.from_iterable(file.cut(size) for file in self.files())

    def splits(self, size: int) -> list[Split]:
        """Divide the lines into splits of about `size` bytes: large files are cut, and small ones share a split."""
        return list(group_ranges(self.ranges(size), size))


class Range(Protocol):
    """A part of a file. Its blocks have the mapper's `items`, and can `locate` an item."""

    @property
    def size(self) -> int: ...

    def describe(self) -> str: ...

    def blocks(self) -> Iterator[Any]: ...


def group_ranges(ranges: Iterable[Range], size: int) -> Iterator[Split]:
    """Join neighbouring ranges into splits of at most `size` bytes. A larger range is a split of its own."""
    group: list[Range] = []
    room = size
    for each in ranges:
        if group and each.size > room:
            yield Split(tuple(group))
            group = []
            room = size
        group.append(each)
        room -= each.size
    if group:
        yield Split(tuple(group))


class Split(NamedTuple):
    """The input of one task."""

    ranges: tuple[Range, ...]

    @property
    def size(self) -> int:
        return sum(each.size for each in self.ranges)

    def describe(self) -> str:
        others = len(self.ranges) - 1
        if not others:
            return self.ranges[0].describe()
        return f"{self.ranges[0].describe()} and {plural(others, 'other file')}"

    def blocks(self) -> Iterator[Any]:
        """Yield the blocks of all ranges, in order.

        Raises:
            InvalidInput: A file cannot be read. The message names it, and the line if that does not decode.
        """
        return chain.from_iterable(each.blocks() for each in self.ranges)


class Block(NamedTuple):
    """Consecutive lines of a range. `first` is the number of the range's lines before them."""

    lines: list[str]
    source: FileRange
    first: int

    @property
    def items(self) -> list[str]:
        return self.lines

    def locate(self, index: int) -> str:
        """Name the file and the line number of `lines[index]`. This may read the file, so it is for errors only."""
        return self.source.locate(self.first + index)


class LineTooLong(Exception):
    """The line after those that were yielded has more than LINE_BYTES_MAX."""

    def __str__(self) -> str:
        return f"longer than the limit of {LINE_BYTES_MAX >> 20} MiB"


class FileRange(NamedTuple):
    """The lines of a file that begin from byte `start` to byte `end`."""

    file: InputFile
    start: int
    end: int
    encoding: str
    errors: str
    caller: str | None

    @property
    def size(self) -> int:
        """The estimated work of reading the range, in bytes. The ranges of a file add up to the same, however cut."""
        size = self.end - self.start
        if self.file.compression:
            size *= COMPRESSION_RATIO
        if not self.start:
            size += OPEN_COST_BYTES
        return size

    def cut(self, size: int) -> list[FileRange]:
        """Cut a whole file into equal ranges of at most `size` bytes, if it can be divided."""
        count = 1
        if not self.file.compression and _cuts_at_line_feeds(self.encoding):
            count = max(1, -(-self.end // size))  # rounded up
        borders = (self.end * number // count for number in range(count + 1))
        return [self._replace(start=start, end=end) for start, end in pairwise(borders)]

    def has_own_byte(self, character: str) -> bool:
        """Whether a divisible file writes a character as one byte that is never a part of another character."""
        is_single_byte = len(bytes(range(256)).decode(self.encoding, "replace")) == 256
        return character.isascii() and (self.encoding == "utf-8" or is_single_byte or character in "\t ,;")

    def describe(self) -> str:
        if self.end - self.start == self.file.size:
            return self.file.path
        return f"{self.file.path}, bytes {self.start:,} to {self.end:,}"

    def blocks(self) -> Iterator[Block]:
        """Yield the decoded lines.

        Raises:
            InvalidInput: A line does not decode, holds a NUL or is too long, or the file has changed or cannot be read.
        """
        decoding = (self.encoding, self.errors)
        if not _cuts_at_line_feeds(self.encoding):
            decoding = ("utf-8", "surrogatepass")  # see `_to_utf8`
        count = 0
        for data in self._checked_blocks(lambda: count):  # noqa: B023
            try:
                block_lines = data.decode(*decoding).split("\n")
            except UnicodeDecodeError as error:
                raise self._undecodable(error, count + data.count(b"\n", 0, error.start)) from None
            if not block_lines[-1]:  # always, unless an error handler has swallowed the last LF
                block_lines.pop()
            following = count + len(block_lines)
            yield Block(block_lines, self, count)
            count = following

    def byte_blocks(self) -> Iterator[bytes]:
        """Yield blocks of whole lines, each ending in LF. They are undecoded, or converted to UTF-8 if indivisible.

        Raises:
            InvalidInput: A line holds a NUL, is too long or cannot be converted, or the file cannot be read.
        """
        count = 0
        for data in self._checked_blocks(lambda: count):  # noqa: B023
            count += data.count(b"\n")
            yield data

    def _checked_blocks(self, count: Callable[[], int]) -> Iterator[bytes]:
        """Yield blocks of whole lines. `count` returns the number of lines so far, which decoding gives for free."""
        try:
            for data in whole_lines(self._chunks()):
                if self.errors == "strict" and b"\0" in data:
                    where = self.locate(count() + data.count(b"\n", 0, data.index(b"\0")))
                    raise InvalidInput(f"{where} holds a NUL, as UTF-16 and binary data do; {self._remedy}")
                yield data
        except UnicodeDecodeError as error:
            raise self._undecodable(error, count()) from None
        except LineTooLong as error:
            advice = "write one record on each line, as `jq -c '.[]'` does for an array of JSON"
            raise TooLarge(f"{self.locate(count())} is {error}; {advice}") from None

    def raw_blocks(self, skip: int) -> Iterator[tuple[int, bytes]]:
        """Yield the lines of a whole, divisible file after the first `skip`, in unchanged blocks with their offsets.

        They end before a line that is too long, which is for its reader to refuse.
        """
        offset = len(self.file.start) - len(self._without_mark(self.file.start))
        with suppress(LineTooLong):
            for block in _regroup(self.file.chunks(offset, self.end)):
                length = 0  # of the lines to skip in this block
                if skip:
                    skipped = block.splitlines(keepends=True)[:skip]
                    skip -= len(skipped)
                    length = sum(map(len, skipped))
                if length < len(block):
                    yield offset + length, block[length:]
                offset += len(block)

    def locate(self, index: int) -> str:
        """Name the file and the line number of this range's line `index`."""
        try:
            number = index + 1
            if self.start:
                before = self._replace(start=0, end=self.start)._chunks()
                number += sum(data.count(b"\n") for data in whole_lines(before))
        except InvalidInput, LineTooLong:  # the error that is being reported matters more
            return f"{self.file.path}, line {index + 1} after byte {self.start}"
        return f"{self.file.path}, line {number}"

    def _chunks(self) -> Iterator[bytes]:
        """Return the bytes of the lines in chunks."""
        start = self._next_line_start(self.start, self.end)
        end = start
        if start < self.end:
            end = self._next_line_start(self.end, self.file.size)
        chunks = self.file.chunks(start, end)
        if not start:
            chunks = chain([self._without_mark(next(chunks, b""))], chunks)
        if _cuts_at_line_feeds(self.encoding):
            return chunks
        return _to_utf8(chunks, self.encoding, self.errors)

    def _without_mark(self, head: bytes) -> bytes:
        """Remove the encoding's byte-order mark. The codec "utf-8-sig" would remove one from each block."""
        return head.removeprefix("\ufeff".encode(self.encoding, "ignore"))

    def _next_line_start(self, offset: int, limit: int) -> int:
        """Return the first offset from `offset` to `limit` that follows an LF, or else `limit`."""
        if offset in (0, limit):
            return offset
        for chunk in self.file.chunks(offset - 1, limit):
            position = chunk.find(b"\n")
            if position >= 0:
                return offset + position
            offset += len(chunk)
        return limit

    @property
    def _remedy(self) -> str:
        if self.caller is None:
            return "convert the file with `iconv -f UTF-16 -t UTF-8`, or pass --raw to keep its bytes"
        examples = '"cp1252", "utf-16" or "utf-16-le"'
        return f'pass the file\'s encoding= (such as {examples}) or errors="replace" to {self.caller}'

    def _undecodable(self, error: UnicodeDecodeError, index: int) -> InvalidInput:
        data = short_repr(error.object[error.start : error.end])
        return InvalidInput(
            f"{self.locate(index)}: {data} is not valid {self.encoding} ({error.reason}); {self._remedy}"
        )


def _cuts_at_line_feeds(encoding: str) -> bool:
    """Whether the bytes of each line can be found and decoded without the lines before it."""
    return "\r\n".encode(encoding) == b"\r\n" and not encoding.startswith(_STATEFUL_ENCODINGS)


def _to_utf8(chunks: Iterable[bytes], encoding: str, errors: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)(errors)
    try:
        for chunk in chunks:
            yield decoder.decode(chunk).encode("utf-8", "surrogatepass")
        yield decoder.decode(b"", final=True).encode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        # The lines before the error count towards its line number. The "?" shows that no LF follows a final CR.
        yield error.object[: error.start].decode(encoding, "replace").encode("utf-8", "surrogatepass") + b"?"
        raise


def whole_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup chunks into blocks of whole lines, and end every line in LF. Raise LineTooLong for one that is."""
    for block in map(_with_line_feeds, _regroup(chunks)):
        if block.endswith(b"\n"):
            yield block
        else:
            yield block + b"\n"


def _regroup(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup chunks into blocks that end where a line does."""
    pending: list[bytes] = []
    size = 0  # of `pending`
    for chunk in chunks:
        cut = chunk.rfind(b"\n") + 1
        cut = chunk.rfind(b"\r", cut, -1) + 1 or cut  # a CR at the very end may be half of a CRLF
        if cut:
            pending.append(chunk[:cut])
            block = b"".join(pending)
            pending = []
            size = 0
            yield block
        pending.append(chunk[cut:])
        size += len(pending[-1])
        if size > LINE_BYTES_MAX + 1:  # it may end in a CR
            raise LineTooLong
    rest = b"".join(pending)
    if rest:
        yield rest


def _with_line_feeds(data: bytes) -> bytes:
    """Replace CRLF and CR by LF."""
    if b"\r" not in data:
        return data
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
