"""nats-py's client, with three additions to each connection that it makes, also when it reconnects by itself.

* The files for TLS are read again, so a renewed certificate is used.
* Closing does not wait for the server. A hung one would hold up the move to the next: with TLS for asyncio's shutdown
  timeout of 30 s, and with unsent data forever.
* A server with `handshake_first` is recognized by its silence: any other server begins with a greeting in plain text.

nats-py has no public hook between the TCP connection and the handshake, so this file alone uses its private members.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from nats.aio.client import Client

from zcluster.adapters.nats.health import GREETING_BYTES_MAX, GREETING_S, LATE_GREETING_S, is_late_greeting
from zcluster.adapters.tls import TlsFiles


class LateGreeting(OSError):
    """A slow server was taken for one with `handshake_first`. The next attempt waits longer."""


class NatsClient(Client):  # type: ignore[misc]  # mypy does not follow optional packages
    """A client that uses TLS if it has `files`."""

    def __init__(self, files: TlsFiles | None = None) -> None:
        super().__init__()
        self._files = files
        self._greeting_s = GREETING_S

    async def _process_connect_init(self) -> None:
        transport: Any = self._transport
        _close_without_waiting(transport)
        if self._files is not None:
            self._files.reload()
            self.options["tls"] = self._files.context
            self.options["tls_handshake_first"] = not await _greets(transport._io_reader, self._greeting_s)
        try:
            await super()._process_connect_init()
        except OSError as error:
            if is_late_greeting(error) and self._greeting_s < LATE_GREETING_S:
                self._greeting_s = LATE_GREETING_S
                raise LateGreeting(str(error)) from error
            raise


def _close_without_waiting(transport: Any) -> None:
    """Replace two methods of a transport that has just connected. Older versions of nats-py reuse the transport."""
    tcp = transport._io_writer.transport

    def close_and_abort() -> None:
        type(transport).close(transport)
        tcp.abort()

    transport.close = close_and_abort
    transport.wait_closed = partial(asyncio.sleep, 0)  # in older versions it never ends after a failed handshake


async def _greets(reader: asyncio.StreamReader, seconds: float) -> bool:
    """Return whether the server sends anything, or hangs up, within this time. Leave the data in the reader."""
    for limit_s in (seconds, 0):  # a loop that was held up gets the greeting and the timeout together
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                greeting = await reader.read(GREETING_BYTES_MAX)
            if not reader.at_eof():
                reader.feed_data(greeting)
            return True
    return False
