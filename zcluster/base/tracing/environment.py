"""The provider of a process whose program has set none. The SDK and its exporter read most variables themselves.

A process without a provider traces if OTEL_EXPORTER_OTLP_ENDPOINT or OTEL_EXPORTER_OTLP_TRACES_ENDPOINT is set.
Otherwise it imports nothing of OpenTelemetry.
"""

import os
import sys
from importlib import import_module
from typing import Any, Final

EXPORTERS: Final = {"http/protobuf": "http", "grpc": "grpc"}
"""The end of the exporter's package name, by protocol."""


def new_provider() -> Any:
    """Return a provider that exports by OTLP, or None if the variables turn that off or cannot be followed."""
    variables = os.environ
    exporters = (variables.get("OTEL_TRACES_EXPORTER") or "otlp").lower().split(",")
    is_disabled = variables.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    if is_disabled or "otlp" not in map(str.strip, exporters):
        return None
    protocol = variables.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or variables.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    transport = EXPORTERS.get(protocol or "http/protobuf")
    if transport is None:
        _warn(f"the OTLP protocol {protocol!r} is not supported; choose {' or '.join(EXPORTERS)}")
        return None
    try:
        return _provider_for(transport)
    except ImportError as error:
        _warn(f"{error}; install opentelemetry-exporter-otlp-proto-{transport}, or set OTEL_TRACES_EXPORTER=none")
    except Exception as error:
        _warn(f"{error}; check the OTEL_ variables")
    return None


def _provider_for(transport: str) -> Any:
    from opentelemetry.sdk.resources import SERVICE_NAME, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    import_module("opentelemetry.propagate")  # checks OTEL_PROPAGATORS
    exporter = import_module(f"opentelemetry.exporter.otlp.proto.{transport}.trace_exporter").OTLPSpanExporter()
    resource = Resource.create()
    if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
        resource = resource.merge(Resource({SERVICE_NAME: "zcluster"}))
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(exporter))
    return provider


def _warn(reason: str) -> None:
    sys.stderr.write(f"zcluster: an OTLP endpoint is set, but this process cannot trace: {reason}\n")
