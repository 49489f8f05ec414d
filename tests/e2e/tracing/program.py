"""A traced program with a mounted gateway, and with tasks of each kind. Its argument is the cluster's directory."""

import asyncio
import sys

import httpx
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.asgi import OpenTelemetryMiddleware
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from starlette.routing import Mount, Router

import zcluster
import zcluster.gateway


def outer():
    with zcluster.connect() as client:
        return client.submit(len, bytes(4 << 20)).result()


async def use_asyncio(client):
    assert await client.aio.submit(round, 1.26, ndigits=1) == 1.3
    site = Router([Mount("/api", zcluster.gateway.app(client))])
    transport = httpx.ASGITransport(OpenTelemetryMiddleware(site, exclude_spans=["send", "receive"]))
    async with httpx.AsyncClient(transport=transport, base_url="http://site") as http:
        assert (await http.get("/api/v1/kv/a")).status_code == 401


def main():
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    with zcluster.connect(sys.argv[1]) as client:
        assert client.submit(hex, 1).result() == "0x1"
        with trace.get_tracer("program").start_as_current_span("program"):
            assert client.submit(len, client.submit(bytes, 4 << 20)).result() == 4 << 20
            assert client.submit(outer).result() == 4 << 20
            assert list(client.map(abs, [-1, -2], chunksize=2)) == [1, 2]
            assert isinstance(client.submit(int, "x").exception(), ValueError)
            asyncio.run(use_asyncio(client))


main()
