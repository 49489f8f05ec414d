"""The spans of a service's calls: one in the caller, from the submit to the answer, and one in the replica."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from zcluster.actors.backend import ActorFuture
from zcluster.services.http_calls import CallFailed, describe
from zcluster.services.responses import HTTPException
from zcluster.services.validation import RejectedCall
from zcluster.tasks.client.task_future import peek_error

if TYPE_CHECKING:
    from zcluster.actors.server import IncomingCall
    from zcluster.base.tracing.spans import Span, Spans
    from zcluster.services.routing import RoutedCall


def begin_in_span(spans: Spans, call: RoutedCall) -> ActorFuture[Any]:
    """Begin a call, and end the caller's span when the call is done."""
    route, method = call.route, call.method
    was_known = method in route.interface.windows
    span = spans.call_service(route.name, method, is_known=was_known)
    assert call.context is not None
    call.context.trace = span.carrier()

    def end(error: BaseException | None) -> None:
        if not was_known:  # the first call is made before the service's record has been read
            span.name_call(route.name, method, is_known=method in route.interface.windows)
        if error is not None:
            _note_error(span, error)
        span.end()

    try:
        future = call.begin()
    except BaseException as error:
        end(error)
        raise
    future.add_done_callback(lambda _: end(peek_error(future)))
    return future


def _note_error(span: Span, error: BaseException) -> None:
    """Mark a span with the type that the method has raised. A refused call gets its status, and has not failed."""
    failure = describe(error) if isinstance(error, CallFailed | HTTPException | RejectedCall) else None
    if failure is not None and failure.reason == "refused":
        span.set_call_status(422)
    elif failure is not None and 400 <= failure.status_code < 500:
        span.set_call_status(failure.status_code)
    elif isinstance(error, CallFailed):
        span.fail(error.full_type or error.error_type)
    else:
        span.fail_with(error)


class ReplicaSpans:
    """The spans of the calls that a replica has begun. That of a generator lasts over all its steps."""

    def __init__(self, spans: Spans, service: str) -> None:
        self._spans = spans
        self._service = service
        self._open: dict[IncomingCall, Span] = {}

    def running(self, calls: Sequence[IncomingCall]) -> AbstractContextManager[None]:
        """Surround a call or a batch. A batch runs in the span of its first call, which is linked with the others."""
        first, *others = map(self._span_of, calls)
        for other in others:
            first.link(other)
            other.link(first)
        return first.current()

    def _span_of(self, call: IncomingCall) -> Span:
        if call not in self._open:
            request = call.request
            carrier = b"" if request.context is None else request.context.trace
            self._open[call] = self._spans.serve_call(self._service, request.method, carrier)
        return self._open[call]

    def fail(self, call: IncomingCall, error: BaseException) -> None:
        if call in self._open:
            _note_error(self._open[call], error)

    def end(self, call: IncomingCall) -> None:
        if call in self._open:
            self._open.pop(call).end()
