"""A collector of OTLP over HTTP, on a free port of the loopback interface."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.polling import until


class Span(NamedTuple):
    name: str
    kind: str
    trace: str
    id: str
    parent: str
    attributes: dict[str, Any]
    message: Any


def _span(message: Any) -> Span:
    kind = message.SpanKind.Name(message.kind).removeprefix("SPAN_KIND_").lower()
    attributes = {item.key: getattr(item.value, item.value.WhichOneof("value")) for item in message.attributes}
    ids = (message.trace_id.hex(), message.span_id.hex(), message.parent_span_id.hex())
    return Span(message.name, kind, *ids, attributes, message)


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        for resource in request.resource_spans:
            for scope in resource.scope_spans:
                self.server.spans.extend(map(_span, scope.spans))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


class Collector(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.spans: list[Span] = []
        self.url = f"http://127.0.0.1:{self.server_port}"

    def named(self, name: str) -> list[Span]:
        return [span for span in self.spans if span.name == name]

    def tree(self, trace: str, parent: str) -> list[str]:
        """Return the descendants of a span as indented lines, in the order of their starts."""
        lines = []
        for span in sorted(self.spans, key=lambda span: span.message.start_time_unix_nano):
            if (span.trace, span.parent) == (trace, parent):
                notes = [span.attributes.get(name) for name in ("zcluster.job.outcome", "error.type")]
                lines.append(" ".join(filter(None, [span.name, f"[{span.kind}]", *notes])))
                lines += [f"  {line}" for line in self.tree(trace, span.id)]
        return lines

    def expect(self, trace: str, parent: str, lines: list[str]) -> None:
        try:
            until(lambda: len(self.tree(trace, parent)) >= len(lines))
        finally:
            found = self.tree(trace, parent)
            assert found == lines, "\n".join(found)


@contextmanager
def collecting() -> Iterator[Collector]:
    with Collector() as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        try:
            yield collector
        finally:
            collector.shutdown()
