"""Keep users' text in a log record from passing for further records, or from controlling a terminal.

A record of the cluster's log begins with its time, at the start of a line. Only zcluster's own handlers use this
formatter, so a program's handlers get each record unchanged.
"""

import logging
import re
from typing import Final

from zcluster.base.text.escaping import escape_lines

_INDENT: Final = "    "
_TRACEBACK_HEADINGS: Final = frozenset(
    {
        "Traceback (most recent call last):",
        "  + Exception Group Traceback (most recent call last):",
        "The above exception was the direct cause of the following exception:",
        "During handling of the above exception, another exception occurred:",
    }
)
_EXCEPTION: Final = re.compile(r"[A-Za-z_][\w.<>]*(?:: |$)")


class IndentingFormatter(logging.Formatter):
    """Applies `indent_record` to the records of zcluster's loggers, which quote errors and callers."""

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return indent_record(text) if str(record.name).partition(".")[0] == "zcluster" else text


def stderr_handler(record_format: str, time_format: str | None = None) -> logging.Handler:
    """Return a handler for a process whose standard error is the cluster's log."""
    handler = logging.StreamHandler()
    handler.setFormatter(IndentingFormatter(record_format, time_format))
    return handler


def indent_record(text: str) -> str:
    r"""Escape control characters, and indent the further lines of messages. A traceback keeps its layout.

    >>> print(indent_record("no tea\nERROR forged\x1b"))
    no tea
        ERROR forged\x1b
    """
    first, *further = escape_lines(text).split("\n")
    lines = [first]
    is_in_message = True
    for line in further:
        if line in _TRACEBACK_HEADINGS:
            is_in_message = False
        elif line and (is_in_message or not line.startswith(" ")):
            if is_in_message or not _EXCEPTION.match(line):
                line = _INDENT + line
            is_in_message = True
        lines.append(line)
    return "\n".join(lines)
