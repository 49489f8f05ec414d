"""Server-sent events.

A source yields chunks of whole events. The next chunk is requested only when the server has taken the last one, so a
reader that stalls holds one chunk here, and whatever its source has fetched ahead. Both count against the budget.

Positions and heartbeats are blocks without data, which the standard tells a reader to skip. Libraries differ:

    httpx-sse, fetch-event-source   hand such a block over as a message, unless it has a name
    eventsource 3 and 4             ignore its id
    readers written by hand         may take any name for the end, and parse any data as JSON

So the fields for libraries follow a comment that ends in a carriage return. That is a line break by the standard, while
a reader that splits at line feeds sees one comment.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, Final

import msgspec
from starlette.requests import ClientDisconnect

from zcluster.base.raising import drop_tracebacks
from zcluster.gateway.admission import LOGGER
from zcluster.gateway.exchange import EVENTS, Exchange
from zcluster.gateway.memory import SMALL_BYTES
from zcluster.gateway.observing import note_failure
from zcluster.gateway.problems import Problem, problem_of
from zcluster.gateway.sending import send_counted, send_message, send_piece
from zcluster.host.platform.clock import monotonic

HEARTBEAT_S: Final = 20.0
"""An idle source yields at this interval, so that proxies keep the connection and a dead reader is noticed."""
HEARTBEAT: Final = b":\revent: heartbeat\revent\n\n"
"""For events without ids, between which httpx-sse skips a nameless block. Only fetch-event-source keeps the name."""
_POSITION: Final = b":\revent: position\n\n"
_POSITION_WITH_DATA: Final = b":\revent: position\rdata\n\n"
"""Only for an EventSource, which hands over no name that was not asked for. Its requests have `Pragma: no-cache`."""
CHUNK_BYTES: Final = 256 << 10
FAREWELL_S: Final = 1.0

_HEADERS: Final = (
    (b"content-type", EVENTS.encode()),
    (b"cache-control", b"no-store, no-transform"),
    (b"x-content-type-options", b"nosniff"),
    (b"x-accel-buffering", b"no"),  # nginx would hold events back
)


def next_heartbeat() -> float:
    """Return the monotonic time of the next heartbeat. All idle sources share it, so the process wakes only once."""
    return (monotonic() // HEARTBEAT_S + 1) * HEARTBEAT_S


def event(data: Any, *, event_id: int | str | None = None, name: str | None = None) -> bytes:
    """Encode one event. Its data is JSON, which has no line breaks.

    The id comes last, because fetch-event-source keeps an id as soon as its line has arrived.
    """
    head = tail = ""
    if name is not None:
        head = f"event: {name}\n"
    if event_id is not None:
        tail = f"id: {event_id}\n"
    return b"%bdata: %b\n%b\n" % (head.encode(), msgspec.json.encode(data), tail.encode())


def position(event_id: int | str) -> bytes:
    """Encode an id without an event. A reader that reconnects before its next event goes on from there."""
    return f"id: {event_id}\n".encode() + _POSITION


async def send_events(exchange: Exchange, source: AsyncGenerator[bytes], ahead_bytes: int | None = None) -> None:
    """Answer with the chunks of a source.

    An error before the first chunk is raised, and so becomes the answer. A later one becomes a last event, `error`.

    Args:
        ahead_bytes: As in `send_counted`.
    """
    exchange.drop_body()
    has_begun = False
    sent_bytes = 0
    farewell = b""
    is_event_source = exchange.header(b"pragma") == "no-cache"
    try:
        async with exchange.waiting(), aclosing(source):
            async for chunk in source:
                if not has_begun:
                    start = {"type": "http.response.start", "status": 200, "headers": list(_HEADERS)}
                    await send_message(exchange, start)
                    has_begun = True
                if exchange.scope["method"] == "HEAD":
                    break
                if is_event_source:
                    chunk = chunk.replace(_POSITION, _POSITION_WITH_DATA)
                sent_bytes += len(chunk)
                if sent_bytes <= SMALL_BYTES:  # the server buffers this much, so heartbeats need no counting
                    await send_piece(exchange, chunk)
                else:
                    await send_counted(exchange, chunk, ahead_bytes)
                del chunk  # the source may be idle for long
                await asyncio.sleep(0)  # a source that is always ready must not starve other requests
    except ClientDisconnect:
        raise
    except Exception as error:
        if not has_begun:
            raise
        farewell = event(reported(error).body, name="error")
    with suppress(OSError):  # the time has passed, or the connection is closed
        async with asyncio.timeout(FAREWELL_S):
            await exchange.send({"type": "http.response.body", "body": farewell})


def reported(error: Exception) -> Problem:
    """Return the problem that reports an error. The details of an unexpected error go only to the log.

    The error loses its traceback, whose frames hold the request's body and may refer to the error in a cycle.
    """
    problem = problem_of(error)
    note_failure(error, problem)
    if problem is None:
        LOGGER.error("a request has failed", exc_info=error)
        problem = Problem(500, "Error", "the request has failed; the gateway's log has the reason", "unknown")
    drop_tracebacks(error)
    return problem
