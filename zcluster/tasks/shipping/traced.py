"""Tasks that were submitted inside a span. Each has the flag TRACED, and the span's carrier as its last buffer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster.tasks.protocol import TRACED, Buffers
from zcluster.tasks.shipping import payload

if TYPE_CHECKING:
    from zcluster.base.tracing.spans import Span


def add_carrier(data: bytes, buffers: Buffers, flags: int, carrier: bytes) -> tuple[bytes, list[bytes], int]:
    """Return the payload, buffers and flags of a task with its carrier."""
    if buffers is None:
        return b"", [data, carrier], flags | TRACED
    return data, [*buffers, carrier], flags | TRACED


def note_failure(span: Span, failure: bytes) -> None:
    """Mark a task's span with an exception from `payload.dump_exception`."""
    _, traceback = payload.exception_texts(failure)
    span.fail_with(payload.load_exception(failure), traceback)
