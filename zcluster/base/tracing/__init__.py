"""Tracing with OpenTelemetry. See docs/monitoring.md.

    __init__      whether this process traces, and the flush at its end; imports nothing of OpenTelemetry
    spans         the spans with their names and attributes, and the carriers that connect them
    ids           the ids of those spans
    environment   a provider from the OTEL_ variables

A *carrier* is a span's context as bytes. It travels in a job's record, in a service's `CallContext`, and as the last
buffer of a task.

A process traces with the global tracer provider if its program has installed a provider from the OpenTelemetry SDK.
zcluster never sets the global provider, because it can be set only once, and the program may set its own later.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from zcluster.host.platform.clock import monotonic

if TYPE_CHECKING:
    from zcluster.base.tracing.spans import Spans

FLUSH_S: Final = 1.5
"""The longest wait for a collector at the end of a process. A runner has two seconds to exit."""
_SDK: Final = "opentelemetry.sdk.trace"
_GLOBAL_PROVIDERS: Final = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry.logs": "get_logger_provider",
    "opentelemetry._logs": "get_logger_provider",
}

_own_provider: Any = None


def active() -> Spans | None:
    """Return the maker of this process's spans, or None if it does not trace."""
    if _SDK not in sys.modules:
        return None
    from zcluster.base.tracing.spans import choose

    return choose(_own_provider)


def current_carrier() -> bytes:
    """Return the carrier of the current span. It is empty outside a span, and if this process does not trace."""
    if _SDK not in sys.modules:
        return b""
    spans = active()
    return b"" if spans is None else spans.current_carrier()


@cache
def use_environment() -> None:
    """Trace to the endpoint in the OTEL_ variables, unless there is a provider. The caller must `flush` at its end."""
    global _own_provider
    if not (os.environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT")):
        return
    if active() is None:
        from zcluster.base.tracing.environment import new_provider

        _own_provider = new_provider()


def start_flush() -> list[threading.Thread]:
    """Begin to export the buffered spans, metrics and log records. The SDK's own flush ignores its timeout."""
    if "opentelemetry.sdk" not in sys.modules:
        return []
    providers = {_own_provider}
    for module, getter in _GLOBAL_PROVIDERS.items():
        with suppress(KeyError, AttributeError):  # the program does not use this signal
            providers.add(getattr(sys.modules[module], getter)())
    threads = []
    for provider in providers:
        if hasattr(provider, "force_flush"):
            thread = threading.Thread(target=provider.force_flush, name="zcluster-flush", daemon=True)
            with suppress(RuntimeError):  # no thread can be started
                thread.start()
                threads.append(thread)
    return threads


def flush() -> None:
    """Export what is buffered, and wait for that at most FLUSH_S."""
    give_up_at = monotonic() + FLUSH_S
    for thread in start_flush():
        thread.join(max(0.0, give_up_at - monotonic()))
        if thread.is_alive():
            sys.stderr.write(
                f"zcluster: OpenTelemetry's collector has not answered within {FLUSH_S:g} s, so this process ends "
                "without its last export; check that the collector runs\n"
            )
            return
