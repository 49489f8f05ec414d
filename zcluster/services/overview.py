"""The state of all services, for `status`, the metrics and the dashboard."""

from __future__ import annotations

from itertools import accumulate
from typing import TYPE_CHECKING

import msgspec

from zcluster.base.text.formatting import nanoseconds_text
from zcluster.services import records
from zcluster.services.records import LATENCY_MS, MethodFigures, ServiceFigures, ServiceRecord

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV


class ServiceInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One service. The counters begin at 0 with each deployed program, and are up to a second old.

    Attributes:
        replicas: the number of those that take calls; `pids` has their processes.
        starting: the number of those whose constructors are running.
        load: the unanswered calls, including those that wait in their callers.
        calls: the calls that have ended, of which `errors` have failed.
        restarts: how many replicas have died or failed to start.
        latency_p50_s, latency_p99_s: of the recent calls; see `percentile_s`.
        latency_counts: the calls by their time since the submit. The bounds are `records.LATENCY_MS`, and the last
            count is of the longer ones.
        problem: why replicas cannot start, keep dying or do not answer; empty if all is well.
        methods: those that have been called, by name.
    """

    name: str
    module: str
    replicas: int
    starting: int
    replicas_min: int
    replicas_max: int
    pids: tuple[int, ...]
    load: int
    calls: int
    errors: int
    restarts: int
    latency_p50_s: float
    latency_p99_s: float
    latency_counts: tuple[int, ...]
    latency_sum_ns: int
    problem: str
    methods: dict[str, MethodFigures] = {}


def describe_services(kv: KV, timeout: float = 10) -> list[ServiceInfo]:
    """Describe the services that have a living program, in the order of their names.

    Raises:
        Error: The store has failed or has not answered.
    """
    stored = kv.list(records.ROOT, timeout=timeout)

    def under(prefix: str) -> list[bytes]:
        return [value for key, value in stored.items() if key.startswith(prefix)]

    figures = {one.keeper: one for one in records.decode_all(under(records.FIGURES), ServiceFigures)}
    deployed = [one for one in records.decode_all(under(records.REPLICAS), ServiceRecord) if one.state != "trial"]
    chosen = (records.current(deployed, name) for name in sorted({record.name for record in deployed}))
    return [_describe(record, figures[record.keeper]) for record in chosen if record and record.keeper in figures]


def _describe(record: ServiceRecord, figures: ServiceFigures) -> ServiceInfo:
    counts = figures.counts
    recent = figures.recent or counts
    return ServiceInfo(
        name=record.name,
        module=record.module,
        replicas=len(record.replicas),
        starting=figures.starting,
        replicas_min=figures.replicas_min,
        replicas_max=figures.replicas_max,
        pids=figures.pids,
        load=figures.load,
        calls=counts.calls,
        errors=counts.errors,
        restarts=figures.restarts,
        latency_p50_s=percentile_s(recent.latency, 0.5),
        latency_p99_s=percentile_s(recent.latency, 0.99),
        latency_counts=counts.latency,
        latency_sum_ns=counts.latency_sum_ns,
        problem=figures.problem,
        methods=figures.methods,
    )


def percentile_s(counts: tuple[int, ...], fraction: float) -> float:
    """Return the upper bound of the bucket in which a percentile lies, or 0 without calls."""
    if not any(counts):
        return 0.0
    rank = fraction * sum(counts)
    reached = (bound for bound, total in zip(LATENCY_MS, accumulate(counts), strict=False) if total >= rank)
    return next(reached, LATENCY_MS[-1]) / 1000


def percentile_text(seconds: float) -> str:
    """Format a result of `percentile_s` as a bound. The last one also stands for all longer times.

    >>> percentile_text(2.5), percentile_text(60)
    ('≤2.5s', '>10s')
    """
    highest_s = LATENCY_MS[-2] / 1000
    sign = ">" if seconds > highest_s else "≤"
    return sign + nanoseconds_text(round(min(seconds, highest_s) * 1e9))
