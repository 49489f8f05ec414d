"""Read users' files and pipes within limits, so that an endless or absurd input is refused early and by name."""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate
from typing import IO, Any, Final

from zcluster.errors import InvalidInput

NESTING_MAX: Final = 100
FIRST_BYTES: Final = 4096
EMPTY_LINES_MAX: Final = 10_000
_STRING: Final = re.compile(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
_BRACKET: Final = re.compile(r"[\[\]{}]")
_OBJECT_START: Final = re.compile(r'\s*\{\s*"[^\0]*\Z')
_NOT_TEXT: Final = re.compile(r"[\0\udc80-\udcff]")


def read_limited(stream: IO[bytes], bytes_max: int, name: str, kind: str) -> bytes:
    """Read a whole stream.

    Args:
        name, kind: for the message, such as "zcluster.toml" and "a settings file".

    Raises:
        InvalidInput: It is longer.
        OSError: The stream cannot be read.
    """
    _check_file_size(stream, bytes_max, name, kind)
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise _too_long(bytes_max, name, kind)
    return data


def decode(data: bytes, name: str, first_line: int = 1) -> str:
    r"""Return UTF-8 text without its byte-order mark, and with LF for each line ending.

    Raises:
        InvalidInput: The data is not UTF-8, or has a NUL, as UTF-16 has.

    >>> decode(b"\xef\xbb\xbfnodes = 5\r\n", "zcluster.toml")
    'nodes = 5\n'
    """
    text = data.decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n").replace("\r", "\n")
    fault = _NOT_TEXT.search(text)
    if fault:
        line = first_line + text.count("\n", 0, fault.start())
        cause = "has a NUL byte, as UTF-16 has" if fault[0] == "\0" else "is not UTF-8 text"
        raise InvalidInput(f"{name}, line {line} {cause}; save the file as UTF-8")
    return text


def json_lines(stream: IO[bytes], line_bytes_max: int, bytes_max: int, name: str, kind: str) -> Iterator[str]:
    """Yield the lines of a stream of JSON objects. A long line is read on only if it begins like an object.

    The errors are those of `read_limited` and `decode`.
    """
    _check_file_size(stream, bytes_max, name, kind)
    total = empty = number = 0
    while line := stream.readline(FIRST_BYTES):
        number += 1
        if len(line) == FIRST_BYTES and not line.endswith(b"\n"):
            where = f"{name}, line {number}"
            start = line.decode("utf-8-sig", "replace")
            if not _OBJECT_START.match(start):
                raise InvalidInput(f"{where}: not a JSON object; {kind} has one on each line, in UTF-8")
            check_nesting(start, where)
            line += stream.readline(line_bytes_max + 1 - FIRST_BYTES)
            if len(line) > line_bytes_max:
                raise _too_long(line_bytes_max, where, f"a line of {kind}")
        total += len(line)
        if total > bytes_max:
            raise _too_long(bytes_max, name, kind)
        empty = empty + 1 if line.isspace() else 0
        if empty > EMPTY_LINES_MAX:
            raise InvalidInput(f"{name} has more than {EMPTY_LINES_MAX:,} empty lines in a row; it is not {kind}")
        yield decode(line, name, number)


def check_nesting(document: str, name: str) -> None:
    """Refuse JSON, or its beginning, that would exhaust the stack of a parser or printer.

    Raises:
        InvalidInput: The document is nested more than NESTING_MAX levels deep.
    """
    steps = (1 if bracket[0] in "[{" else -1 for bracket in _BRACKET.finditer(_STRING.sub("", document)))
    if any(depth > NESTING_MAX for depth in accumulate(steps)):
        raise InvalidInput(f"{name} is nested more than {NESTING_MAX} levels deep")


def _check_file_size(stream: IO[Any], bytes_max: int, name: str, kind: str) -> None:
    """Refuse a regular file whose unread part exceeds `bytes_max`, without reading it. Other streams pass."""
    with suppress(OSError):  # a stream in memory has no descriptor
        info = os.fstat(stream.fileno())
        if stat.S_ISREG(info.st_mode) and info.st_size - stream.tell() > bytes_max:
            raise _too_long(bytes_max, name, kind)


def _too_long(bytes_max: int, name: str, kind: str) -> InvalidInput:
    return InvalidInput(f"{name} has more than {bytes_max:,} bytes, which is too long for {kind}")
