"""Send a large answer, which counts against the budget until its reader has taken it, or else waits in a file.

A server buffers whatever it is given, but lets the next `send` wait until that buffer is nearly empty.
"""

import asyncio
import shutil
import tempfile
from contextlib import ExitStack, suppress
from typing import IO, Final

from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Message

from zcluster.actors.connection import AHEAD_ITEMS
from zcluster.gateway.budget import Budget
from zcluster.gateway.exchange import Exchange
from zcluster.gateway.memory import SMALL_BYTES
from zcluster.mapreduce.scratch import default_place

ABORT: Final = "zcluster.abort"
"""Under this key of a scope, our server offers a function that closes the connection and discards its buffer."""
PIECE_BYTES: Final = 256 << 10


async def send_in_pieces(exchange: Exchange, response: Response) -> None:
    """Send an answer as fast as its reader takes it.

    Raises:
        ClientDisconnect: The reader has left, or was too slow.
    """
    if exchange.scope["method"] == "HEAD":
        response.body = b""
    budget = exchange.caller.budget
    size_bytes = len(response.body)
    exchange.drop_body()
    exchange.unread.hold(size_bytes)
    file = None
    if not budget.answers.held.fits(exchange.caller.name, 0, budget.terms().memory_bytes):
        file = await asyncio.to_thread(_spool, response.body, budget)
    if file is not None:
        response.body = b""
        exchange.unread.hold(0)
        budget.spooled_bytes += size_bytes
    try:
        start = {"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers}
        await send_message(exchange, start)
        for offset in range(0, size_bytes, PIECE_BYTES):
            if file is None:
                await send_piece(exchange, bytes(response.body[offset : offset + PIECE_BYTES]))
            else:
                await send_piece(exchange, await asyncio.to_thread(file.read, PIECE_BYTES))
        await send_message(exchange, {"type": "http.response.body", "body": b""})
    finally:
        if file is not None:
            budget.spooled_bytes -= size_bytes
            file.close()


def _spool(body: bytes | memoryview, budget: Budget) -> IO[bytes] | None:
    """Return a nameless file with the body. None if that fails, or such files would take half of the free space."""
    with suppress(OSError), ExitStack() as on_failure:
        place = default_place()
        if budget.spooled_bytes + 2 * len(body) <= shutil.disk_usage(place).free:
            file = on_failure.enter_context(tempfile.TemporaryFile(dir=place))
            file.write(body)
            file.seek(0)
            on_failure.pop_all()
            return file
    return None


async def send_counted(exchange: Exchange, chunk: bytes, ahead_bytes: int | None = None) -> None:
    """Send a chunk of an endless answer, and count it while the reader holds it up.

    Args:
        ahead_bytes: The most that its source fetches ahead without counting it. None stands for a generator's lead.
    """
    if ahead_bytes is None:
        ahead_bytes = min(AHEAD_ITEMS * len(chunk), max(len(chunk), exchange.lead_bytes))
    counted_bytes = exchange.unread.size_bytes
    exchange.unread.hold(counted_bytes + 2 * len(chunk) + ahead_bytes)  # the server has a copy
    await send_piece(exchange, chunk)
    exchange.unread.hold(counted_bytes)


async def send_piece(exchange: Exchange, piece: bytes) -> None:
    """Send a part of an answer's body. Unless it is small, wait until it has left the server's buffer."""
    await send_message(exchange, {"type": "http.response.body", "body": piece, "more_body": True})
    if len(piece) > SMALL_BYTES:
        await asyncio.sleep(0)  # our server writes at the end of the loop's turn
        await send_message(exchange, {"type": "http.response.body", "body": b"", "more_body": True})
    exchange.unread.note_moved(len(piece))


async def send_message(exchange: Exchange, message: Message) -> None:
    """Pass a message to the server, or raise ClientDisconnect if the reader has left or was evicted."""
    holding = exchange.unread
    holding.is_sending = True
    try:
        await (holding.transfer(exchange.send(message)) if holding.size_bytes else exchange.send(message))
    except OSError:  # an eviction's TimeoutError, or how servers report a closed connection from ASGI 2.4 on
        if ABORT in exchange.scope:
            exchange.scope[ABORT]()
            await asyncio.sleep(0)  # uvicorn logs an error unless it has noticed
        raise ClientDisconnect from None
