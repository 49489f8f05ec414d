"""The body of a service's call: JSON, a file or a form.

An upload stays in memory until its call has ended, because the call may move to another replica. So it takes its share
of the token's budget before it is read. Until then, TCP holds its sender back.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib.util import find_spec
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from zcluster.gateway.admission import Caller
from zcluster.gateway.exchange import BYTES, FORM, JSON, Exchange
from zcluster.gateway.problems import Problem
from zcluster.gateway.values import Arguments, check_plain
from zcluster.services.http_calls import JSON_BYTES_MAX

UPLOADS_MAX: Final = 4
"""A token's budget holds this many uploads of the largest size."""
ROOM_S: Final = 30.0
_LABELS_OF_JSON: Final = frozenset({JSON, "", "text/plain", "application/x-www-form-urlencoded"})
"""Unless they are told otherwise, `fetch`, curl and other clients send JSON under these types."""


class Upload(Arguments):
    """Arguments that are each a list of parts; see `services.http_calls`."""


class UploadBudget:
    """The bytes of one token's uploads. They get their turns in order, so small ones do not starve a large one."""

    def __init__(self) -> None:
        self._used_bytes = 0
        self._turn = asyncio.Lock()
        self._freed = asyncio.Event()

    async def take(self, size_bytes: int, budget_bytes: int) -> None:
        """Wait until there is room. Raise a Problem after ROOM_S."""
        try:
            async with asyncio.timeout(ROOM_S), self._turn:
                while self._used_bytes + size_bytes > budget_bytes:
                    self._freed.clear()
                    await self._freed.wait()
        except TimeoutError:
            detail = f"this token's other uploads have left no room for {ROOM_S:g} s; the call was not made, try again"
            raise Problem(429, "Busy", detail) from None
        self._used_bytes += size_bytes

    def give_back(self, size_bytes: int) -> None:
        self._used_bytes -= size_bytes
        self._freed.set()


_budgets: Final[WeakKeyDictionary[Caller, UploadBudget]] = WeakKeyDictionary()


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
    """Read an upload, which counts against the budget until the block ends.

    Raises:
        Problem: The upload is too large or malformed.
    """
    limit = exchange.caller.budget.terms().upload_bytes_max
    body_bytes_max = max(limit, JSON_BYTES_MAX)  # the body may turn out to be JSON
    share = exchange.announced_bytes()
    if share is None:
        share = body_bytes_max
    if share > body_bytes_max:
        raise _too_large(limit)
    budget = _budgets.setdefault(exchange.caller, UploadBudget())
    await budget.take(share, UPLOADS_MAX * body_bytes_max)
    arguments = Arguments()
    try:
        size_bytes = len(await exchange.read_body(body_bytes_max))
        budget.give_back(share - size_bytes)
        share = size_bytes
        arguments = await _decode(exchange, limit)
        exchange.body = b""
        yield arguments
    finally:
        exchange.body = b""  # a generator's events would keep the upload in memory
        arguments.args.clear()
        arguments.kwargs.clear()
        budget.give_back(share)


async def _decode(exchange: Exchange, limit: int) -> Arguments:
    if not exchange.query.file and len(exchange.body) <= JSON_BYTES_MAX:
        with suppress(msgspec.MsgspecError, ValueError, RecursionError):  # a call's JSON is taken under any type
            arguments = msgspec.json.decode(exchange.body or b"{}", type=Arguments)
            check_plain(arguments.args, arguments.kwargs)
            return arguments
    if len(exchange.body) > limit:
        raise _too_large(limit)
    if exchange.query.file or exchange.media_type() != FORM:
        return Upload(args=[[exchange.body]])
    if find_spec("python_multipart") is None:
        raise Problem(501, "NotSupported", "for forms, the gateway needs a parser: pip install python-multipart")
    from zcluster.gateway.forms import read_form

    return Upload(kwargs=await asyncio.to_thread(read_form, exchange.header(b"content-type") or "", exchange.body))


def _too_large(limit: int) -> Problem:
    return Problem(413, "TooLarge", f"an upload may have at most {limit:,} bytes; the setting is upload_bytes_max")
