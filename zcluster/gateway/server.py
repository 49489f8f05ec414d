"""The gateway's own HTTP server: uvicorn, with limits on connections that it lacks."""

import asyncio
import gc
import math
import socket
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final, cast

import httptools
import uvicorn
from starlette.types import Scope
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from zcluster.api import Client
from zcluster.base import tracing
from zcluster.errors import Conflict
from zcluster.gateway.application import Gateway
from zcluster.gateway.exchange import HAS_ARRIVED
from zcluster.gateway.observing import RequestMeter
from zcluster.gateway.problems import Problem
from zcluster.gateway.refusals import PAUSE_S
from zcluster.gateway.sending import ABORT
from zcluster.system import deployments
from zcluster.transport.limits import raise_open_files

HEAD_BYTES_MAX: Final = 64 << 10
HEADERS_MAX: Final = 1_000
PARSE_BYTES: Final = 8 << 10
"""The parser gets this much at a time, and stops while requests wait behind an unanswered one."""
HEAD_S: Final = 30.0
IDLE_S: Final = 120
"""Longer than proxies and most clients keep an idle connection, so that they close it first and lose no request."""
STALLED_S: Final = 60
GRACE_S: Final = 8
"""The least time that running calls get at a stop. `zcluster restart` kills a process after 10 s."""


class _JoiningTransport:
    """Joins the writes of one turn of the event loop.

    uvicorn writes an answer's head and body separately, which costs two system calls and wakes the caller twice.

    Attributes:
        unparsed: Data that has been read too early. Nothing more is read until it has been parsed.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._parts: list[bytes] = []
        self.is_closing = transport.is_closing
        self.abort = transport.abort
        self.unparsed = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if not self._parts:
            self._loop.call_soon(self._flush)
        self._parts.append(data)

    def writelines(self, parts: Iterable[bytes]) -> None:
        for data in parts:
            self.write(data)

    def resume_reading(self) -> None:
        if not self.unparsed and not self.is_closing():
            self._transport.resume_reading()

    def write_eof(self) -> None:
        self._flush()
        self._transport.write_eof()

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        if self._parts and not self._transport.is_closing():
            self._transport.write(b"".join(self._parts))
        self._parts.clear()


class _Connection(HttpToolsProtocol):
    """Bounds a request's head and the requests that are sent ahead, and serves a request that offers an upgrade.

    Java's client and `curl --http2` offer HTTP/2 in this way. The parser would drop the body of such a request.
    """

    _joining: _JoiningTransport
    _running: RequestResponseCycle | None = None  # the running request, if later ones have been parsed
    _head_bytes = 0
    _is_refused = False
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        transport = self._joining = _JoiningTransport(transport, self.loop)
        super().connection_made(transport)
        self._deadline = self.loop.call_later(HEAD_S, transport.close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._note_progress()
        if self._running is not None:  # uvicorn tells only the last request
            self._running.disconnected = True
            self._running.message_event.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        if len(data) <= PARSE_BYTES and not self.pipeline and not self._is_refused:
            self._parse(data)
            return
        for offset in range(0, len(data), PARSE_BYTES):
            if self._is_refused or self.transport.is_closing():
                return
            if self.pipeline:  # a parsed request takes a hundred times its size
                self._joining.unparsed += data[offset:]
                self.transport.pause_reading()
                return
            self._parse(data[offset : offset + PARSE_BYTES])

    def on_response_complete(self) -> None:
        self._running = self.pipeline[-1][0] if self.pipeline else None
        super().on_response_complete()
        if self._joining.unparsed and not self.pipeline:
            data, self._joining.unparsed = self._joining.unparsed, b""
            self.data_received(data)
            if not self.flow.read_paused:
                self.transport.resume_reading()

    def _parse(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        self._head_bytes += len(data)
        try:
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                head = self._head_without_upgrade()
                self.parser = httptools.HttpRequestParser(self)
                self.parser.feed_data(head + data[upgrade.args[0] :])
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            if not self._is_head_too_large():
                self._refuse(Problem(400, "InvalidInput", "this is not a valid request of HTTP/1.1"))
                return
        if not self._head_bytes:
            return
        if self._is_head_too_large():
            detail = f"a request's head may have at most {HEAD_BYTES_MAX:,} bytes and {HEADERS_MAX:,} fields"
            self._refuse(Problem(431, "TooLarge", detail))
        elif self._deadline is None and not self.pipeline:
            self._deadline = self.loop.call_later(HEAD_S, self.transport.close)

    def _is_head_too_large(self) -> bool:
        return self._head_bytes > HEAD_BYTES_MAX or len(self.headers or ()) > HEADERS_MAX

    def on_headers_complete(self) -> None:
        is_too_long = self._head_bytes > HEAD_BYTES_MAX and len(self._head_without_upgrade()) > HEAD_BYTES_MAX
        if is_too_long or len(self.headers) > HEADERS_MAX:
            raise ValueError("the head is too large")  # stops the parser
        self._note_progress()
        if not self.parser.should_upgrade():
            cast("Scope", self.scope)[ABORT] = self._joining.abort
            if self.cycle is not None and not self.cycle.response_complete and not self.pipeline:
                self._running = self.cycle
            super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._note_progress()
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._note_progress()
        if not self.parser.should_upgrade():
            cast("Scope", self.scope)[HAS_ARRIVED] = True
            super().on_message_complete()

    def _note_progress(self) -> None:
        self._head_bytes = 0
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _head_without_upgrade(self) -> bytes:
        lines = [b"%b %b HTTP/1.1" % (self.parser.get_method(), self.url)]
        lines += [b"%b: %b" % (name, value) for name, value in self.headers if name != b"upgrade"]
        return b"\r\n".join([*lines, b"", b""])

    def _refuse(self, problem: Problem) -> None:
        """Close the connection. Say why, unless that could pass for the answer to an earlier request."""
        if (
            self.cycle is None
            or self.cycle.response_complete
            or (self.cycle.more_body and not self.cycle.response_started)
        ):
            response = problem.response()
            lines = [f"HTTP/1.1 {problem.body.status} {problem.body.title}".encode(), b"connection: close"]
            lines += [b"%b: %b" % header for header in response.raw_headers]
            self.transport.write(b"\r\n".join([*lines, b"", bytes(response.body)]))
        if self.cycle is None or self.cycle.response_complete:  # the caller may still be sending; see `refusals`
            self._is_refused = True
            self._note_progress()
            self._deadline = self.loop.call_later(PAUSE_S, self.transport.close)
            self.transport.write_eof()
        else:
            self.transport.close()


class _Server(uvicorn.Server):
    def __init__(
        self, config: uvicorn.Config, gateway: Gateway, directory: str, on_ready: Callable[[], object]
    ) -> None:
        super().__init__(config)
        self._gateway = gateway
        self._directory = directory
        self._on_ready = on_ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        gc.freeze()
        gc.set_threshold(50_000, 20, 50)
        self._on_ready()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        grace_s = GRACE_S
        if self._directory:
            grace_s += math.floor(deployments.extra_grace_s(deployments.read_valid(Path(self._directory))))
        self._gateway.end_waits()
        asyncio.get_running_loop().call_later(grace_s, self._gateway.end_calls)
        self.config.timeout_graceful_shutdown = grace_s + 1
        await super().shutdown(sockets)
        tracing.flush()  # uvicorn raises the signal again, so no exit handler runs


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. The port 0 stands for a free one.

    Raises:
        Conflict: The address is in use, or is not one of this machine.
    """
    family = socket.AF_INET
    if ":" in host:
        family = socket.AF_INET6
    try:
        listener = socket.create_server((host, port), family=family, backlog=2048)
    except (OSError, TypeError) as error:
        reason = str(getattr(error, "strerror", None) or error).partition(" (while")[0]
        raise Conflict(f"the gateway cannot listen on {host}, port {port}: {reason}; choose another") from None
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # connections inherit it, and end if their reader takes nothing for so long
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALLED_S * 1000)
    return listener


def serve(
    client: Client,
    listener: socket.socket,
    on_ready: Callable[[], object],
    meter: RequestMeter | None = None,
    **overrides: int | None,
) -> None:
    """Serve until SIGTERM or SIGINT. Running requests then get a grace period, and the signal is raised again."""
    raise_open_files()
    tracing.use_environment()
    gateway = Gateway(client, meter, **overrides)
    config = uvicorn.Config(
        gateway,
        http=_Connection,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_keep_alive=IDLE_S,
    )
    _Server(config, gateway, client.systems.directory, on_ready).run([listener])
