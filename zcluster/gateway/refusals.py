"""Deliver an answer whose request has not been read to its end.

If a socket is closed with unread data, the kernel resets the connection. A caller that is still sending then sees a
broken pipe instead of the answer, and a proxy reports 502. So the answer is sent at once, but it ends only when the
rest of the body has been discarded (RFC 9112, section 9.6), or after 30 seconds.
"""

import asyncio
from contextlib import suppress
from typing import Final

from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

LINGER_S: Final = 30.0
PAUSE_S: Final = 5.0


class Inbox:
    """A request's `receive`, which notes whether the body has ended."""

    has_ended = False

    def __init__(self, receive: Receive) -> None:
        self._receive = receive

    async def receive(self) -> Message:
        message = await self._receive()
        self.has_ended = not message.get("more_body")
        return message


async def refuse_early(response: Response, scope: Scope, inbox: Inbox, send: Send) -> None:
    """Send an answer, and discard the rest of the request's body."""
    headers = response.raw_headers
    if any(name == b"expect" for name, _ in scope["headers"]):  # else its next request might pass for this one's body
        headers.append((b"connection", b"close"))
    await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
    await send({"type": "http.response.body", "body": response.body, "more_body": True})
    with suppress(TimeoutError):
        async with asyncio.timeout(LINGER_S):
            while not inbox.has_ended:
                async with asyncio.timeout(PAUSE_S):
                    await inbox.receive()
    await send({"type": "http.response.body", "body": b""})
