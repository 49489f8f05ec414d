"""Join the services and consumers that the deployments declare with the figures that the store has about them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.job_problems import CRASHES_MIN
from zcluster.admin.status.records import ConsumerStatus, MethodStatus, RecentCalls, ServiceStatus, StreamStatus
from zcluster.admin.status.replies import Durations, JobRunner
from zcluster.base.text.formatting import shorten
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.services.overview import ServiceInfo
    from zcluster.services.records import MethodFigures
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.system.deployments import ConsumerReport

REASON_CHARACTERS_MAX: Final = 500


def describe_services(runners: Sequence[JobRunner], infos: Sequence[ServiceInfo] | None) -> list[ServiceStatus]:
    """Describe each service that runs or is deployed, by name. `infos` is None if the store did not answer."""
    services = {info.name: _describe_service(info) for info in infos or ()}
    for runner in runners:
        if not runner.deployed:
            continue
        module = runner.module or ""
        for name in runner.services:
            problem = _why_down(runner)
            if not problem and infos is not None and name not in services:
                problem = _why_unannounced(runner)
            if problem:
                services[name] = ServiceStatus(name=name, module=module, state="down", problem=problem)
            elif infos is None or runner.paused:  # the replicas go on, but their figures stand still
                services[name] = ServiceStatus(name=name, module=module, state="unknown")
    return [services[name] for name in sorted(services)]


def _why_unannounced(runner: JobRunner) -> str:
    """Return why the store has no record of a service that this running job runner declares."""
    if runner.paused:
        return "its job runner is paused"
    return "its job runner has not announced it"


def _service_state(info: ServiceInfo) -> str:
    if info.problem:
        return "failing"
    if info.replicas:
        return "running"
    if info.replicas_min or info.starting:
        return "starting"
    return "idle"


def _describe_service(info: ServiceInfo) -> ServiceStatus:
    from zcluster.services.records import LATENCY_MS

    return ServiceStatus(
        name=info.name,
        module=info.module,
        state=_service_state(info),
        problem=shorten(headline(info.problem), REASON_CHARACTERS_MAX) or None,
        replicas=info.replicas,
        replicas_starting=info.starting,
        replicas_min=info.replicas_min,
        replicas_max=info.replicas_max,
        pids=list(info.pids),
        load=info.load,
        calls=info.calls,
        errors=info.errors,
        restarts=info.restarts,
        latency_p50_seconds=info.latency_p50_s or None,
        latency_p99_seconds=info.latency_p99_s or None,
        latency=Durations(list(LATENCY_MS), list(info.latency_counts), info.latency_sum_ns),
        methods=[_describe_method(name, info.methods[name]) for name in sorted(info.methods)],
    )


def _describe_method(name: str, figures: MethodFigures) -> MethodStatus:
    from zcluster.services.overview import percentile_s
    from zcluster.services.records import LATENCY_MS

    counts, recent = figures.counts, figures.recent
    return MethodStatus(
        name=name,
        calls=counts.calls,
        errors=counts.errors,
        unserved=counts.unserved,
        last_call_ms=figures.last_call_ms,
        last_error=figures.last_error,
        recent=RecentCalls(
            calls=recent.calls,
            errors=recent.errors,
            wait_mean_seconds=_mean_seconds(recent.wait_sum_ns, sum(recent.wait)),
            run_mean_seconds=_mean_seconds(recent.run_sum_ns, sum(recent.run)),
            latency_p50_seconds=percentile_s(recent.latency, 0.5) or None,
            latency_p99_seconds=percentile_s(recent.latency, 0.99) or None,
        ),
        latency=Durations(list(LATENCY_MS), list(counts.latency), counts.latency_sum_ns),
        wait=Durations(list(LATENCY_MS), list(counts.wait), counts.wait_sum_ns),
        run=Durations(list(LATENCY_MS), list(counts.run), counts.run_sum_ns),
    )


def _mean_seconds(sum_ns: int, calls: int) -> float | None:
    return sum_ns / calls / 1e9 if calls else None


def describe_consumers(runners: Sequence[JobRunner], streams: Sequence[StreamStatus] | None) -> list[ConsumerStatus]:
    """Describe each deployed consumer, by name. `streams` is None if the store did not answer."""
    groups: dict[tuple[str, str], GroupInfo] = {}
    record_counts = None
    if streams is not None:
        record_counts = {stream.info.name: stream.records for stream in streams}
        for stream in streams:
            groups.update({(group.stream, group.name): group for group in stream.groups})
    consumers = []
    for runner in runners:
        if not runner.deployed:
            continue
        for report in runner.consumers:
            group = groups.get((report.stream, report.group))
            consumers.append(_describe_consumer(runner, report, group, record_counts))
    return sorted(consumers, key=lambda consumer: consumer.name)


def _consumer_state(runner: JobRunner, report: ConsumerReport, group: GroupInfo | None) -> tuple[str, str]:
    """Return a consumer's state, and its problem, which may be empty."""
    why_down = _why_down(runner)
    if why_down:
        return "down", why_down
    if report.problem:
        return "failing", headline(report.problem)
    if group is not None and group.blocked:
        from zcluster.streams.groups.info import explain_block

        first = group.blocked[0]
        return "blocked" if first.attempts else "failing", explain_block(first._replace(error=headline(first.error)))
    if runner.paused:
        return "unknown", ""
    if report.running:
        return "running", ""
    return "starting", ""


def _describe_consumer(
    runner: JobRunner, report: ConsumerReport, group: GroupInfo | None, record_counts: Mapping[str, int] | None
) -> ConsumerStatus:
    """Describe one consumer. `record_counts` has the length of each stream, or is None if the store did not answer."""
    state, problem = _consumer_state(runner, report, group)
    dead_letter_count = None
    if report.dead_letters and record_counts is not None:
        dead_letter_count = record_counts.get(report.dead_letters, 0)
    return ConsumerStatus(
        name=report.name,
        stream=report.stream,
        group=report.group,
        function=report.function,
        module=runner.module or "",
        state=state,
        problem=shorten(problem, REASON_CHARACTERS_MAX) or None,
        members=0 if state == "down" else report.running,
        members_expected=report.members,
        lag=group.lag if group is not None else None,
        errors=report.failures,
        restarts=report.restarts,
        dead_letters=report.dead_letters,
        dead_letter_count=dead_letter_count,
        warnings=list(report.warnings),
    )


def _why_down(runner: JobRunner) -> str:
    """Return why a job runner cannot keep its services and consumers alive, or "" if it can."""
    if runner.state == "starting" and runner.quick_deaths >= CRASHES_MIN:
        return "its job runner keeps crashing"
    return {"failed": "its job runner cannot start", "starting": "its job runner is starting"}.get(runner.state, "")
