"""Read keys and values from the command line, and print them, for the commands of the store and of streams.

Values are bytes. Text on the command line is stored as it was typed; without any, or with `-`, standard input is read.
"""

import base64
import json
import os
import sys
from typing import Any, Final, NoReturn

import click

from zcluster.base.text.escaping import escape_json
from zcluster.cli.shared.app import NOT_FOUND, App
from zcluster.cli.shared.arguments import DURATION

READ_BYTES_MAX: Final = 16 << 20
"""As much as `value_bytes_max` may ever be: an endless input ends here."""

key_argument = click.argument("key")
timeout_option = click.option(
    "--timeout", type=DURATION, default=10.0, metavar="TIME", help="Time limit, including retries (default 10s)."
)


def value_bytes(text: str) -> bytes:
    """Return the bytes of a VALUE argument. `-` is standard input; bytes that are not valid text are preserved."""
    if text != "-":
        return os.fsencode(text)
    if sys.stdin is None:
        raise click.UsageError("cannot read the value from standard input: it is closed")
    data = sys.stdin.buffer.read(READ_BYTES_MAX + 1)
    if len(data) > READ_BYTES_MAX:
        from zcluster.errors import TooLarge

        raise TooLarge(f"standard input has more than {READ_BYTES_MAX:,} bytes; no value can be that long")
    return data


def value_fields(value: bytes | None, prefix: str = "value") -> dict[str, Any]:
    """A value in JSON: as text where it is text, always as base64."""
    if value is None:
        return {prefix: None, f"{prefix}_base64": None}
    try:
        text: str | None = value.decode()
    except UnicodeDecodeError:
        text = None
    return {prefix: text, f"{prefix}_base64": base64.b64encode(value).decode()}


def value_text(value: bytes) -> str:
    return line_text(value.decode(errors="replace"))


def line_text(text: str) -> str:
    """Return text that fits on one line: unchanged if it is printable, and otherwise as a JSON string.

    >>> line_text("a key"), line_text("two\\nlines")
    ('a key', '"two\\\\nlines"')
    """
    return text if text.isprintable() else escape_json(json.dumps(text, ensure_ascii=False))


def not_found(app: App, text: str) -> NoReturn:
    """Exit with code 9, after printing `text` as an error unless --json was given."""
    if not app.json:
        app.error(text)
    raise click.exceptions.Exit(NOT_FOUND)
