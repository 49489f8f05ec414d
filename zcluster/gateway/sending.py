"""Send a large answer, which counts against the budget until its reader has taken it.

A server buffers whatever it is given, but lets the next `send` wait until that buffer is nearly empty.
"""

from __future__ import annotations

import asyncio
from typing import Final

from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Message

from zcluster.gateway.budget import SMALL_BYTES
from zcluster.gateway.exchange import Exchange

ABORT: Final = "zcluster.abort"
"""Under this key of a scope, our server offers a function that closes the connection and discards its buffer."""
PIECE_BYTES: Final = 256 << 10


async def send_in_pieces(exchange: Exchange, response: Response) -> None:
    """Send an answer as fast as its reader takes it.

    Raises:
        ClientDisconnect: The reader has left, or was too slow.
    """
    body = response.body
    exchange.drop_body(len(body))
    start = {"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers}
    await _send(exchange, start)
    for offset in range(0, len(body), PIECE_BYTES):
        await send_piece(exchange, bytes(body[offset : offset + PIECE_BYTES]))
    await _send(exchange, {"type": "http.response.body", "body": b""})


async def send_piece(exchange: Exchange, piece: bytes) -> None:
    """Send a part of an answer's body. Unless it is small, wait until it has left the server's buffer."""
    await _send(exchange, {"type": "http.response.body", "body": piece, "more_body": True})
    if len(piece) > SMALL_BYTES:
        await asyncio.sleep(0)  # our server writes at the end of the loop's turn
        await _send(exchange, {"type": "http.response.body", "body": b"", "more_body": True})
    exchange.holding.note_moved(len(piece))


async def _send(exchange: Exchange, message: Message) -> None:
    holding = exchange.holding
    holding.is_sending = True
    try:
        await (holding.transfer(exchange.send(message)) if holding.size_bytes else exchange.send(message))
    except OSError:  # an eviction's TimeoutError, or how servers report a closed connection from ASGI 2.4 on
        if ABORT in exchange.scope:
            exchange.scope[ABORT]()
            await asyncio.sleep(0)  # uvicorn logs an error unless it has noticed
        raise ClientDisconnect from None
