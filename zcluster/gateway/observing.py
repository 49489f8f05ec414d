"""Count and trace requests. Labels and span names come from fixed sets, so that no caller can multiply them."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Awaitable
from contextvars import ContextVar
from http import HTTPMethod
from pathlib import Path
from typing import TYPE_CHECKING, Final

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zcluster.base import tracing
from zcluster.base.histogram import Histogram
from zcluster.gateway.problems import Problem
from zcluster.host.platform.clock import monotonic_ns
from zcluster.system import request_counts
from zcluster.system.request_counts import RequestCount

if TYPE_CHECKING:
    from zcluster.base.tracing.spans import Span

ROUTE: Final = "zcluster.route"
"""The key under which the application notes the path of a request's route in its scope."""
PUBLISH_S: Final = 0.5
UNANSWERED: Final = 499
"""Stands for the status of a request whose caller left before the answer, as in nginx."""
_METHODS: Final = frozenset(method.value for method in HTTPMethod)
_request_span: Final[ContextVar[Span | None]] = ContextVar("request_span", default=None)


class RequestMeter:
    """Counts the requests of one event loop, and publishes the counts PUBLISH_S after a change."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._durations: defaultdict[tuple[str, str, int], Histogram] = defaultdict(Histogram)
        self._has_changed = False
        self._publisher: asyncio.Task[None] | None = None

    def add(self, method: str, route: str, status: int, duration_ns: int) -> None:
        self._durations[method, route, status].add(duration_ns)
        self._has_changed = True
        if self._publisher is None:
            self._publisher = asyncio.create_task(self._publish())

    async def _publish(self) -> None:
        try:
            while self._has_changed:
                await asyncio.sleep(PUBLISH_S)
                self._has_changed = False
                counts = [
                    RequestCount(method, _template(route), status, sum(times.counts), list(times.counts), times.sum)
                    for (method, route, status), times in sorted(self._durations.items())
                ]
                await asyncio.to_thread(request_counts.write, self._directory, os.getpid(), counts)
        finally:
            self._publisher = None


def _template(route: str) -> str:
    return route.replace(":path}", "}")


def _mount_template(scope: Scope) -> str:
    """Return the place at which the gateway is mounted. Callers choose it if it has parameters, such as a tenant."""
    if scope.get("path_params"):
        return "/{mount}"
    return str(scope.get("root_path", ""))


def note_failure(error: Exception, problem: Problem | None) -> None:
    """Mark the span of the present request, also if events have begun with 200. An unexpected error has no problem."""
    span = _request_span.get()
    if span is None:
        return
    if problem is None:
        span.fail_with(error)
    elif problem.body.status >= 500:
        span.fail(str(problem.body.status))


async def observe(serve: ASGIApp, meter: RequestMeter | None, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve a request. It is counted when its answer begins, because a stream of events may last for days."""
    began = monotonic_ns()
    method = scope["method"] if scope["method"] in _METHODS else "_OTHER"
    status: int | None = None

    def send_and_count(message: Message) -> Awaitable[None]:
        nonlocal status
        if status is None:
            status = message["status"]
            if meter is not None:
                meter.add(method, scope.get(ROUTE, ""), message["status"], monotonic_ns() - began)
        return send(message)

    spans = tracing.active()
    if spans is None:
        await serve(scope, receive, send_and_count)
    else:
        with spans.request(method, scope) as span:
            _request_span.set(span)
            try:
                await serve(scope, receive, send_and_count)
            finally:
                _request_span.set(None)
                route = _mount_template(scope) + _template(scope[ROUTE]) if ROUTE in scope else ""
                span.set_response(method, route, status)
    if status is None and meter is not None:
        meter.add(method, scope.get(ROUTE, ""), UNANSWERED, monotonic_ns() - began)
