"""The span of a request has a name that its caller cannot choose, and the real type of an unexpected error."""

from __future__ import annotations

import asyncio
from unittest.mock import MagicMock

import pytest

pytest.importorskip("starlette")

from starlette.routing import Mount, Router

from zcluster.base import tracing
from zcluster.gateway.events import reported
from zcluster.gateway.observing import ROUTE, observe


@pytest.mark.parametrize(("mount", "route"), [("/shops/{shop}", "/{mount}/health"), ("/shops/7", "/shops/7/health")])
def test_a_mounted_gateway_reports_its_route_and_its_error(monkeypatch, mount, route):
    spans = MagicMock()
    monkeypatch.setattr(tracing, "active", lambda: spans)
    error = KeyError()

    async def serve(scope, receive, send):
        scope[ROUTE] = "/health"
        await reported(error).response()(scope, receive, send)

    async def gateway(scope, receive, send):
        await observe(serve, None, scope, receive, send)

    async def discard(message):
        pass

    scope = {"type": "http", "method": "GET", "path": "/shops/7/health", "headers": []}
    asyncio.run(Router([Mount(mount, gateway)])(scope, None, discard))
    span = spans.request.return_value.__enter__.return_value
    span.set_response.assert_called_once_with("GET", route, 500)
    span.fail_with.assert_called_once_with(error)
