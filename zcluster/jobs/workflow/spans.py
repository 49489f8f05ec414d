"""The span of one run of a job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from zcluster.jobs.model.transitions import Raised
from zcluster.jobs.workflow.journal import Journal

if TYPE_CHECKING:
    from zcluster.base.tracing.spans import Span, Spans
    from zcluster.jobs.execute import Report


@contextmanager
def run_span(spans: Spans, journal: Journal) -> Iterator[Span]:
    """Surround a run. Only a run that is stopped, as by its timeout, leaves the block with an exception."""
    record = journal.record
    span = spans.run_job(
        journal.keys.queue,
        record.function,
        journal.id,
        record.trace,
        attempt=record.attempt,
        queued=record.queued,
        is_first=record.attempt == 1 and record.started == record.first_started,
    )
    with span:
        try:
            yield span
        except BaseException:
            span.set_job_outcome("stopped")
            span.fail("stopped")
            raise


def note_report(span: Span, report: Report) -> Report:
    """Put the outcome of a run on its span, and return the report."""
    outcome, _ = report
    span.set_job_outcome(type(outcome).__name__.lower())
    if isinstance(outcome, Raised):
        span.fail(outcome.error_type, outcome.traceback)
    return report
