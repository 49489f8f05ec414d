"""zcluster's spans, by the semantic conventions for HTTP, messaging and RPC. Only a process with the SDK imports this.

No span gets an argument, a result, a query or a header. Neither does it get an exception's text, which may quote them.

`POST /v1/jobs` (server) covers a request to the gateway, as a child of its `traceparent`. In an instrumented
application that mounts the gateway, it is an internal child of that application's span. It has `http.*`, `url.path` and
`url.scheme`. It fails with a status from 500 on, also in the event `error`. Its `error.type` is that status, or the
class of an unexpected exception.

`create shop:send` (producer) marks the moment at which a job or child is made, before it is stored. It has
`zcluster.job.queue`, and `messaging.*` with the function as destination and the job's id.

`process shop:send` (consumer) covers one run of a job, with the hooks of `around`. A retry or the end of a wait begins
another. It has the same attributes, `zcluster.job.attempt`, and `zcluster.job.outcome`: returned, raised, suspended,
deferred, stopped or lost. A job from a schedule or an untraced program begins its own trace.

`step charge` (internal) covers the call of a step's function. A replayed step has no span. It has `zcluster.step.name`
and `code.function.name`.

`Model/predict` (client) covers a service's call with its waiting, until it returns a result or a generator.
`Model/predict` (server) covers its run in the replica. A batch runs in the span of its first call, which is linked with
the others. Both have `rpc.system.name` and `rpc.method`.

`task shop.resize` (consumer) covers one run of a task, or of a chunk of a map, that was submitted inside a span. It has
`code.function.name`.

The gateway's callers cannot invent names. A call of an unknown service or method is named `zcluster`, with the
`rpc.method` `_OTHER` and `rpc.method_original`. A job that no runner has declared gets `create`, and a mount's path
with parameters stands as `/{mount}`.
"""

import re
import traceback
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Any, Final

import msgspec
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.trace import SpanKind

from zcluster.base.tracing import ids
from zcluster.version import __version__

SYSTEM: Final = "zcluster"
CARRIER_BYTES_MAX: Final = 512
"""A job's record holds its carrier. A larger one loses its baggage, and then its `tracestate`."""
OTHER: Final = "_OTHER"
ORIGINAL_LENGTH_MAX: Final = 400
_FRAME: Final = re.compile(r'^  File "[^"\n]+", line \d+, in \S+$', re.MULTILINE)
_SERVING: Final = context.create_key("zcluster request")
_decode_carrier: Final = msgspec.msgpack.Decoder(dict[str, str]).decode

Attributes = Mapping[str, str | int]


class Span:
    """A started span. A `with` block makes it current, notes an exception, and ends it."""

    def __init__(self, span: Any, parent: Context) -> None:
        self._span = span
        self._has_failed = False
        self._context = trace.set_span_in_context(span, parent)

    def __enter__(self) -> Span:
        self._token = context.attach(self._context)
        return self

    def __exit__(self, kind: object, error: BaseException | None, frames: object) -> None:
        if isinstance(error, Exception):
            self.fail_with(error)
        if not isinstance(error, GeneratorExit):  # an abandoned coroutine is closed in another context
            context.detach(self._token)
        self.end()

    @contextmanager
    def current(self) -> Iterator[None]:
        """Make this span current in a block, without ending it."""
        token = context.attach(self._context)
        try:
            yield
        finally:
            context.detach(token)

    def carrier(self) -> bytes:
        return _inject(self._context)

    def link(self, other: Span) -> None:
        self._span.add_link(other._span.get_span_context())

    def fail(self, error_type: str, traceback_text: str = "") -> None:
        """Mark the span as failed. Of a traceback, only the places are kept."""
        error_type = error_type.removeprefix("builtins.")
        self._has_failed = True
        self._span.set_attribute("error.type", error_type)
        self._span.set_status(trace.StatusCode.ERROR)
        frames = _FRAME.findall(traceback_text)
        if frames:
            stack = "\n".join(["Traceback (most recent call last):", *frames, error_type])
            self._span.add_event("exception", {"exception.type": error_type, "exception.stacktrace": stack})

    def fail_with(self, error: BaseException, traceback_text: str = "") -> None:
        kind = type(error)
        traceback_text = traceback_text or "".join(traceback.format_tb(error.__traceback__))
        self.fail(f"{kind.__module__}.{kind.__qualname__}", traceback_text)

    def set_job_outcome(self, outcome: str) -> None:
        self._span.set_attribute("zcluster.job.outcome", outcome)

    def name_call(self, service: str, method: str, *, is_known: bool) -> None:
        """Name the span of a call whose method was not known at its start."""
        if is_known:
            self._span.update_name(f"{service}/{method}")
            self._span.set_attribute("rpc.method", f"{service}/{method}")
        else:
            self._span.set_attribute("rpc.method_original", f"{service}/{method}"[:ORIGINAL_LENGTH_MAX])

    def set_call_status(self, status_code: int) -> None:
        self._span.set_attribute("rpc.status_code", str(status_code))

    def set_response(self, method: str, route: str, status: int | None) -> None:
        """Describe the answer to a request. `route` is empty if none has matched; `status` is None if none was sent."""
        if route:
            self._span.update_name(f"{_name_of_request(method)} {route}")
            self._span.set_attribute("http.route", route)
        if status is not None:
            self._span.set_attribute("http.response.status_code", status)
            if status >= 500 and not self._has_failed:
                self.fail(str(status))

    def end(self) -> None:
        self._span.end()


class Spans:
    """Starts the spans of one provider."""

    def __init__(self, provider: TracerProvider) -> None:
        self._sampler = provider.sampler
        self._tracer = provider.get_tracer(SYSTEM, __version__)
        self._chooses_ids = type(provider.id_generator) is RandomIdGenerator
        if self._chooses_ids:
            self._tracer.id_generator = ids.IdGenerator()

    def _start(self, name: str, kind: SpanKind, parent: Context, attributes: Attributes) -> Span:
        return Span(self._tracer.start_span(name, parent, kind, attributes), parent)

    def current_carrier(self) -> bytes:
        if not trace.get_current_span().get_span_context().is_valid:
            return b""
        return _inject(context.get_current())

    def request(self, method: str, scope: Mapping[str, Any]) -> Span:
        """Start the span of an ASGI request. Inside the span of an instrumented application, it is a plain child."""
        outer = trace.get_current_span()
        # A server may begin a request in the context of the connection's previous one.
        if outer.get_span_context().is_valid and outer is not context.get_value(_SERVING):
            kind, parent = SpanKind.INTERNAL, context.get_current()
        else:
            kind, parent = SpanKind.SERVER, _extract_headers(scope["headers"])
        attributes = {
            "http.request.method": method,
            "url.path": scope["path"],
            "url.scheme": scope.get("scheme", "http"),
            "network.protocol.version": scope.get("http_version", "1.1"),
        }
        if method == OTHER:
            attributes["http.request.method_original"] = scope["method"]
        span = self._tracer.start_span(_name_of_request(method), parent, kind, attributes)
        return Span(span, context.set_value(_SERVING, span, parent))

    def create_job(self, queue: str, function: str, job_id: str, *, is_declared: bool = True) -> bytes:
        """Record the creation of a job, and return the carrier for its runs.

        Args:
            is_declared: some module has the function. The gateway's callers can invent any number of other names.
        """
        is_invented = not is_declared and context.get_value(_SERVING) is not None
        name = "create" if is_invented else f"create {function}"
        attributes = _job_attributes("create", queue, function, job_id)
        span = self._start(name, SpanKind.PRODUCER, context.get_current(), attributes)
        span.end()
        return span.carrier()

    def run_job(
        self, queue: str, function: str, job_id: str, carrier: bytes, *, attempt: int, queued: int, is_first: bool
    ) -> Span:
        """Start the span of one run. Without a carrier, the job's first run is the parent of its later ones."""
        name = f"process {function}"
        attributes = {**_job_attributes("process", queue, function, job_id), "zcluster.job.attempt": attempt}
        start = partial(self._start, name, SpanKind.CONSUMER, attributes=attributes)
        if carrier or not self._chooses_ids:
            return start(_extract(carrier))
        root = ids.derive(f"{queue} {job_id} {queued}")
        if is_first:
            token = ids.chosen.set(root)
            try:
                return start(Context())
            finally:
                ids.chosen.reset(token)
        sampling = self._sampler.should_sample(Context(), root.trace_id, name, SpanKind.CONSUMER, attributes)
        flags = trace.TraceFlags(int(sampling.decision.is_sampled()))
        first = trace.NonRecordingSpan(trace.SpanContext(root.trace_id, root.span_id, True, flags))
        return start(trace.set_span_in_context(first, Context()))

    def step(self, name: str, function: object) -> Span:
        attributes = {"zcluster.step.name": name, "code.function.name": _name_of(function)}
        return self._start(f"step {name}", SpanKind.INTERNAL, context.get_current(), attributes)

    def call_service(self, service: str, method: str, *, is_known: bool) -> Span:
        """Start a caller's span. Those of unknown methods share one name, because callers can invent any number."""
        if not is_known:
            attributes = {"rpc.system.name": SYSTEM, "rpc.method": OTHER}
            return self._start(SYSTEM, SpanKind.CLIENT, context.get_current(), attributes)
        return self._start_rpc(f"{service}/{method}", SpanKind.CLIENT, context.get_current())

    def serve_call(self, service: str, method: str, carrier: bytes) -> Span:
        return self._start_rpc(f"{service}/{method}", SpanKind.SERVER, _extract(carrier))

    def _start_rpc(self, name: str, kind: SpanKind, parent: Context) -> Span:
        return self._start(name, kind, parent, {"rpc.system.name": SYSTEM, "rpc.method": name})

    def run_task(self, function: object, carrier: bytes) -> Span:
        name = _name_of(function)
        return self._start(f"task {name}", SpanKind.CONSUMER, _extract(carrier), {"code.function.name": name})


_spans_of: Final = cache(Spans)


def choose(own_provider: TracerProvider | None) -> Spans | None:
    """Return the Spans of the global provider if that is the SDK's, and else those of `own_provider`."""
    provider = trace.get_tracer_provider()
    if not isinstance(provider, TracerProvider):
        provider = own_provider
    return None if provider is None else _spans_of(provider)


def _name_of_request(method: str) -> str:
    return "HTTP" if method == OTHER else method


def _job_attributes(operation: str, queue: str, function: str, job_id: str) -> Attributes:
    return {
        "messaging.system.name": SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": function,
        "messaging.message.id": job_id,
        "zcluster.job.queue": queue,
    }


def _name_of(function: Any) -> str:
    """Return the full name of a callable. Its repr could show arguments."""
    while isinstance(function, partial):
        function = function.func
    with suppress(Exception):  # an instance has no name, and its `__getattr__` may raise anything
        return ".".join((function.__module__, function.__qualname__))
    return f"{type(function).__module__}.{type(function).__qualname__}"


# -- carriers ---------------------------------------------------------------------------------------------------------
def _propagator() -> Any:
    from opentelemetry import propagate  # raises for a wrong OTEL_PROPAGATORS, also in a process that does not trace

    return propagate.get_global_textmap()


def _inject(source: Context) -> bytes:
    fields: dict[str, str] = {}
    _propagator().inject(fields, source)
    for dropped in ("", "baggage", "tracestate"):
        fields.pop(dropped, None)
        carrier = msgspec.msgpack.encode(fields)
        if fields and len(carrier) <= CARRIER_BYTES_MAX:
            return carrier
    return b""


def _extract(carrier: bytes) -> Context:
    try:
        fields = _decode_carrier(carrier)
    except msgspec.DecodeError:  # it is empty
        return Context()
    return _propagator().extract(fields, Context())


def _extract_headers(headers: Iterable[tuple[bytes, bytes]]) -> Context:
    fields: dict[str, list[str]] = {}
    for name, value in headers:
        fields.setdefault(name.decode("latin-1"), []).append(value.decode("latin-1"))
    return _propagator().extract(fields, Context())
