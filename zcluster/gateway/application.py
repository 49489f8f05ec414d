"""The ASGI application: it checks the token, finds the route, and turns errors into answers.

Routes match the path as it was sent, and each parameter is decoded afterwards. A router that decodes first could not
tell `%2F` from `/`, and would replace bytes that are not UTF-8.
"""

import asyncio
from contextlib import suppress
from typing import Final
from urllib.parse import quote, unquote

from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import compile_path
from starlette.types import Receive, Scope, Send

from zcluster.api import Client
from zcluster.base.raising import drop_tracebacks
from zcluster.config import make_settings
from zcluster.gateway import jobs, keys, openapi, services, streams
from zcluster.gateway.admission import Admission
from zcluster.gateway.budget import Budget
from zcluster.gateway.events import reported
from zcluster.gateway.exchange import Exchange, Route, decode_name, json_response, protected, read_headers, read_query
from zcluster.gateway.memory import SMALL_BYTES
from zcluster.gateway.observing import ROUTE, RequestMeter, observe
from zcluster.gateway.problems import Problem
from zcluster.gateway.refusals import Inbox, refuse_early
from zcluster.gateway.sending import send_in_pieces

ROUTES: Final = (*keys.ROUTES, *services.ROUTES, *streams.ROUTES, *jobs.ROUTES)
HEALTH_S: Final = 2.0
_PATTERNS: Final = [(compile_path(route.path)[0], route) for route in ROUTES]
_CALLS: Final = ("/v1/services/", "/v1/transactions")
"""A POST to these paths can have a large answer, which cannot wait for room."""


class Gateway:
    """The gateway of one client, for any asyncio event loop. Create it with `zcluster.gateway.app`."""

    def __init__(self, client: Client, meter: RequestMeter | None = None, **overrides: int | None) -> None:
        self._overrides = {name: value for name, value in overrides.items() if value is not None}
        make_settings(**self._overrides)
        self._client = client
        self._meter = meter
        self._admissions: dict[asyncio.AbstractEventLoop, Admission] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _confirm_lifespan(receive, send)
            return
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        await observe(self._serve, self._meter, scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        inbox = Inbox(receive)
        try:
            response = await self._answer(scope, inbox.receive, send)
        except ClientDisconnect as error:
            drop_tracebacks(error)
            return
        except Exception as error:
            response = reported(error).response()
        if response is not None:
            with suppress(OSError):  # the caller has disconnected
                if response.status_code >= 400 and scope["method"] != "GET" and not inbox.has_ended:
                    await refuse_early(protected(response), scope, inbox, send)
                else:
                    await protected(response)(scope, receive, send)

    def end_waits(self) -> None:
        """End the watches, stream readers and waits for jobs of the running event loop. Calls of services go on."""
        self._admission().end_waits()

    def end_calls(self) -> None:
        """End the running event loop's calls of services, with an unknown outcome."""
        self._admission().end_calls()

    def _admission(self) -> Admission:
        loop = asyncio.get_running_loop()
        admission = self._admissions.get(loop)
        if admission is None:
            admission = Admission(self._client.aio.kv, Budget(self._client.aio, self._overrides))
            living = {other: kept for other, kept in self._admissions.items() if not other.is_closed()}
            self._admissions = {**living, loop: admission}
        return admission

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> Response | None:
        path = _own_path(scope)
        method = scope["method"]
        if method == "HEAD":
            method = "GET"
        if path in ("/health", "/openapi.json"):
            scope[ROUTE] = path
            return await self._answer_public(scope, method, path)
        route, names = _find_route(method, path)
        scope[ROUTE] = route.path
        headers = read_headers(scope)
        caller = await self._admission().admit(headers.get(b"authorization", b""))
        exchange = Exchange(self._client.aio, caller, scope, receive, send, headers)
        exchange.route_name = route.method + route.path
        exchange.names = {name: decode_name(text) for name, text in names.items()}
        exchange.query = read_query(scope["query_string"], route.query)
        try:
            if route.method == "POST" and route.path.startswith(_CALLS):
                exchange.unread.source = repr((caller.name, route.path, exchange.names))
                await exchange.wait_for_readers()
            response = await route.handle(exchange)
            size_bytes = 0 if response is None else len(response.body)
            if size_bytes > SMALL_BYTES and scope["method"] == "GET" and not exchange.unread.try_grow(size_bytes):
                del response  # a read can wait without its answer, and be made again
                async with exchange.queueing():
                    await exchange.unread.grow(size_bytes)
                response = await route.handle(exchange)
            if response is None:
                return None
            if size_bytes <= SMALL_BYTES:
                return response
            await send_in_pieces(exchange, protected(response))
            return None
        finally:
            if exchange.holding.size_bytes:
                exchange.drop_body()
            if exchange.unread.size_bytes:
                exchange.unread.hold(0)

    async def _answer_public(self, scope: Scope, method: str, path: str) -> Response:
        if method != "GET":
            raise _wrong_method(["GET"])
        if path == "/openapi.json":
            return json_response(openapi.document(ROUTES, scope.get("root_path", "")))
        await self._client.aio.kv.revision(timeout=HEALTH_S)
        return json_response({"healthy": True})


def _own_path(scope: Scope) -> str:
    """Return a request's path with its percent escapes, and without the place at which the gateway is mounted."""
    raw_path: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
    if not raw_path.isascii():
        raw_path = quote(raw_path, safe="/%").encode()
    path = raw_path.decode().partition("?")[0]
    root_path = scope.get("root_path", "").rstrip("/")
    if root_path:
        segments = path.split("/")
        depth = root_path.count("/") + 1
        if unquote("/".join(segments[:depth])) == root_path:
            return "/" + "/".join(segments[depth:])
    return path


def _find_route(method: str, path: str) -> tuple[Route, dict[str, str]]:
    """Return the route of a request, and the parameters of its path.

    Raises:
        Problem: No route has this path and method.
    """
    allowed = []
    for pattern, route in _PATTERNS:
        match = pattern.match(path)
        if match is None:
            continue
        if route.method == method:
            return route, match.groupdict()
        allowed.append(route.method)
    if allowed:
        raise _wrong_method(allowed)
    raise Problem(404, "NotFound", "there is no such route; /openapi.json lists them")


def _wrong_method(allowed: list[str]) -> Problem:
    if "GET" in allowed:
        allowed = [*allowed, "HEAD"]
    problem = Problem(405, "InvalidInput", f"this path takes only {', '.join(allowed)}")
    problem.headers["allow"] = ", ".join(allowed)
    return problem


async def _confirm_lifespan(receive: Receive, send: Send) -> None:
    await receive()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})
