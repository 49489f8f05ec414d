"""The event loop of a connection. It adds three things to each socket that nats-py opens, also when that reconnects.

* The files for TLS are read again, so a renewed certificate is used.
* Closing does not wait for the server. A hung one would hold up the move to the next: with TLS for asyncio's shutdown
  timeout of 30 s, and with unsent data forever.
* A server with `handshake_first` is recognized by its silence: any other server begins with a greeting in plain text.

nats-py has no hook between the TCP connection and the handshake, but it gets both from its loop.
"""

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from zcluster.adapters.nats.health import GREETING_S, LATE_GREETING_S, is_late_greeting
from zcluster.adapters.tls import TlsFiles


class LateGreeting(OSError):
    """A slow server was taken for one with `handshake_first`. The next attempt waits longer."""


class NatsLoop(asyncio.SelectorEventLoop):
    """A loop whose clients use TLS if it has `files`.

    Attributes:
        clients: The clients of nats-py that run on it.
    """

    def __init__(self, files: TlsFiles | None) -> None:
        super().__init__()
        self.clients: WeakSet[Any] = WeakSet()
        self._files = files
        self._greeting_s = GREETING_S

    async def create_connection(self, make_protocol: Callable[[], Any], *args: Any, **options: Any) -> Any:  # type: ignore[override]
        protocol = make_protocol()
        greeting = _first_bytes(protocol)
        transport, _ = await super().create_connection(lambda: protocol, *args, **options)
        _abort_at_close(transport, transport)
        if self._files is not None:
            try:
                await asyncio.wait([greeting], timeout=self._greeting_s)
            except BaseException:
                transport.abort()
                raise
            for client in self.clients:
                client.options["tls_handshake_first"] = not greeting.done()
        return transport, protocol

    async def start_tls(self, transport: Any, protocol: Any, context: Any, **options: Any) -> Any:  # type: ignore[override]
        if transport.is_closing():  # asyncio would begin a handshake that never ends
            raise ConnectionResetError("the server has closed the connection before the TLS handshake")
        if self._files is not None:
            self._files.reload()
            context = self._files.context
        plain_protocol = transport.get_protocol()
        try:
            encrypted = await super().start_tls(transport, protocol, context, **options)
        except BaseException as error:
            plain_protocol.connection_lost(None)  # older versions of nats-py would wait for this forever
            if isinstance(error, OSError) and is_late_greeting(error) and self._greeting_s < LATE_GREETING_S:
                self._greeting_s = LATE_GREETING_S
                raise LateGreeting(str(error)) from error
            raise
        if encrypted is not None:
            _abort_at_close(encrypted, transport)
        return encrypted


def _first_bytes(protocol: Any) -> asyncio.Future[None]:
    """Return a future that is done once a protocol has received anything."""
    arrival = asyncio.get_running_loop().create_future()

    def receive_first(data: bytes) -> None:
        del protocol.data_received
        arrival.set_result(None)
        protocol.data_received(data)

    protocol.data_received = receive_first
    return arrival


def _abort_at_close(transport: Any, tcp: asyncio.WriteTransport) -> None:
    close = transport.close

    def close_and_abort() -> None:
        close()
        tcp.abort()

    transport.close = close_and_abort
