"""The spans of a service's calls: one in the caller, from the submit to the answer, and one in the replica."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from zcluster.actors.backend import ActorFuture
from zcluster.tasks.client.task_future import peek_error

if TYPE_CHECKING:
    from zcluster.actors.server import IncomingCall
    from zcluster.tracing.spans import Span, Spans


def begin_in_span(span: Span, begin: Callable[[], ActorFuture[Any]]) -> ActorFuture[Any]:
    """Begin a call, and end the caller's span when the call is done."""

    def end(error: BaseException | None) -> None:
        if error is not None:
            span.fail_with(error)
        span.end()

    try:
        future = begin()
    except BaseException as error:
        end(error)
        raise
    future.add_done_callback(lambda _: end(peek_error(future)))
    return future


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
            self._open[call].fail_with(error)

    def end(self, call: IncomingCall) -> None:
        if call in self._open:
            self._open.pop(call).end()
