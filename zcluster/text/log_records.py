"""Keep users' text in a log record from passing for further records, or from controlling a terminal."""

from __future__ import annotations

import logging
import re
import traceback
from contextlib import suppress
from typing import Final

from zcluster.text.escaping import escape, escape_lines

_TRACEBACK: Final = "Traceback (most recent call last):\n"
_INDENT: Final = "    "
_UNINDENTED: Final = re.compile(r"^(?! )", re.MULTILINE)


def escape_record(record: logging.LogRecord) -> bool:
    """A filter for a logger. It escapes a record's message and traceback, and leaves its exception to trackers."""
    with suppress(Exception):  # the handler then reports what cannot be formatted
        text = record.getMessage()
        if not text.isprintable():
            record.msg, record.args = _escape_message(text), None
        if record.exc_info and record.exc_info[1] is not None:
            record.exc_text = format_error(record.exc_info[1])  # every formatter prefers this to its own text
    return True


def format_error(error: BaseException) -> str:
    r"""Return an exception's traceback, in which no message or note begins a line of its own.

    >>> print(format_error(ValueError("tea\nERROR forged")))
    ValueError: tea\nERROR forged
    """
    lines = []
    is_after_message = False
    for chunk in traceback.format_exception(error):
        text = chunk.removesuffix("\n")
        if chunk == _TRACEBACK and not is_after_message:
            lines.append(text)
        elif chunk.startswith("\n"):  # the sentence between two exceptions of a chain, or an empty line of a note
            lines.append(escape_lines(text))
            is_after_message = is_after_message and not text
        elif is_after_message:
            lines.append(_INDENT + escape(text))
        elif chunk.startswith(" "):  # frames, or the members of a group
            lines.append(_UNINDENTED.sub(_INDENT, escape_lines(text)))
        else:
            lines.append(_escape_message(text))
            is_after_message = True
    return "\n".join(lines)


def _escape_message(text: str) -> str:
    """Return a message on one line. If it holds the traceback of another process, indent its further lines instead."""
    if _TRACEBACK in text:
        return escape_lines(text).replace("\n", "\n" + _INDENT)
    return escape(text)
