"""The body of a service's call: JSON, a file or a form.

An upload stays in memory until its call has ended, because the call may move to another replica. JSON stays only in
the compact form in which it is sent there.

Without `?file=true`, a raw body is read as JSON if it is empty or a valid `{"args": ...}`, or if its type is JSON,
`text/plain`, curl's default or missing.

In a form:
* A file is `bytes`. Other fields are text, or JSON where the annotation takes no text. A repeated field is a list.
* An empty field that does not fit its annotation, or a file input without a file, leaves the parameter's default.
* A number may be written as `.5`, `08`, `+3` or `1e3`.
* A `bool` also takes `on`, `off`, `True`, `False`, `1` and `0`. A `datetime` needs its seconds, unless pydantic
  converts it.
* With `validate=False`, a field that fits stays plain: a dict for a model, and text for a date.

Text is read in the `charset` of its body or part, or of the form's field `_charset_`. Without a known one, it is UTF-8.
A `bytes` parameter gets the original bytes.

The answer is 422 if a file would land in a path-like type or an open file, at any depth. The same holds for a
form's text. A path that a model's own validator makes from a string is not detected.
"""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from typing import Final

from msgspec import field

from zcluster.gateway.exchange import BYTES, FORM, JSON, Exchange
from zcluster.gateway.problems import Problem
from zcluster.gateway.values import Arguments, check_plain
from zcluster.services.http_calls import JSON_BYTES_MAX

ROOM_S: Final = 30.0
"""An upload gets 429 after waiting this long for memory. Other requests wait without a limit."""
_OBJECT_START: Final = re.compile(rb"[ \t\r\n]*+(?:\{|\Z)")
_LABELS_OF_JSON: Final = frozenset({JSON, "", "text/plain", "application/x-www-form-urlencoded"})
"""Unless they are told otherwise, `fetch`, curl and other clients send JSON under these types."""


class Upload(Arguments):
    """Arguments that are each a list of parts; see `services.http_calls`.

    Attributes:
        charsets: for each name in a form, the charset that each of its parts names, or "".
        files: the names in a form that have a file.
    """

    charsets: dict[str, list[str]] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)


def is_upload(exchange: Exchange) -> bool:
    media_type = exchange.media_type()
    return exchange.query.file or not (media_type in _LABELS_OF_JSON or media_type.endswith("+json"))


async def read_arguments(exchange: Exchange) -> Arguments:
    """Read a body that is no upload.

    Raises:
        Problem: The body is too large or malformed.
    """
    try:
        arguments = await exchange.read_json(Arguments, default=b"{}")
    except Problem as problem:
        if problem.body.status in (400, 413) and exchange.media_type() != JSON:
            problem.body.detail += f". Send a file with Content-Type: {BYTES}, and a form as {FORM}"
        raise
    check_plain(arguments.args, arguments.kwargs)
    return arguments


@asynccontextmanager
async def receive(exchange: Exchange) -> AsyncIterator[Arguments]:
    """Read an upload, which is freed when the block ends.

    Raises:
        Problem: The upload is too large or malformed.
    """
    limit = exchange.caller.budget.terms().upload_bytes_max
    body_bytes_max = max(limit, JSON_BYTES_MAX)  # the body may turn out to be JSON
    if (exchange.announced_bytes() or 0) > body_bytes_max:
        raise _too_large(limit)
    exchange.room_s = ROOM_S
    arguments = Arguments()
    try:
        await exchange.read_body(body_bytes_max)
        arguments = await _decode(exchange, limit)
        yield arguments
    finally:
        arguments.args.clear()  # a generator's events would keep the upload in memory
        arguments.kwargs.clear()
        exchange.drop_body()


def note_sent(exchange: Exchange, arguments: Arguments) -> None:
    """Free the decoded JSON of a call that has been made. The call keeps a pickle of up to about twice the text."""
    if not isinstance(arguments, Upload):
        arguments.args = []
        arguments.kwargs = {}
        exchange.drop_body(min(2 * len(exchange.body), exchange.holding.size_bytes))


async def _call_in(exchange: Exchange) -> Arguments | None:
    """Return the arguments in a body that is a call's JSON, which is taken under any type."""
    if exchange.query.file or len(exchange.body) > JSON_BYTES_MAX or not _OBJECT_START.match(exchange.body):
        return None
    try:
        arguments = await exchange.decode_json(Arguments, default=b"{}")
    except Problem as problem:
        if problem.body.status not in (400, 415):
            raise
        exchange.holding.hold(len(exchange.body))
        return None
    check_plain(arguments.args, arguments.kwargs)
    return arguments


async def _decode(exchange: Exchange, limit: int) -> Arguments:
    arguments = await _call_in(exchange)
    if arguments is not None:
        return arguments
    if len(exchange.body) > limit:
        raise _too_large(limit)
    if exchange.query.file or exchange.media_type() != FORM:
        return Upload(args=[[exchange.body]])
    if find_spec("python_multipart") is None:
        raise Problem(501, "NotSupported", "for forms, the gateway needs a parser: pip install python-multipart")
    from zcluster.gateway.forms import read_form

    await exchange.make_room(2 * len(exchange.body))  # the parser copies it
    form = await asyncio.to_thread(read_form, exchange.header(b"content-type") or "", exchange.body)
    exchange.drop_body(sum(sys.getsizeof(part) for parts in form.parts.values() for part in parts))
    return Upload(kwargs=form.parts, charsets=form.charsets, files=form.files)


def _too_large(limit: int) -> Problem:
    return Problem(413, "TooLarge", f"an upload may have at most {limit:,} bytes; the setting is upload_bytes_max")
