"""Join the services and consumers that the deployments declare with the figures that the store has about them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from zcluster.status.records import ConsumerStatus, ServiceStatus, StreamStatus
from zcluster.status.replies import Durations, JobRunner
from zcluster.text.formatting import shorten

if TYPE_CHECKING:
    from zcluster.services.overview import ServiceInfo
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.system.deployments import ConsumerReport

REASON_CHARACTERS_MAX: Final = 500


def describe_services(runners: Sequence[JobRunner], infos: Sequence[ServiceInfo] | None) -> list[ServiceStatus]:
    """Describe each service that runs or is deployed, by name. `infos` is None if the store did not answer."""
    services = {info.name: _describe_service(info) for info in infos or ()}
    for runner in runners:
        for name in runner.services if runner.deployed else ():
            module, why = runner.module or "", _why_down(runner)
            if why or (name not in services and infos is not None):
                problem = why or f"its job runner {'is paused' if runner.paused else 'has not announced it'}"
                services[name] = ServiceStatus(name=name, module=module, state="down", problem=problem)
            elif infos is None or runner.paused:  # the replicas go on, but their figures stand still
                services[name] = ServiceStatus(name=name, module=module, state="unknown")
    return [services[name] for name in sorted(services)]


def _describe_service(info: ServiceInfo) -> ServiceStatus:
    from zcluster.services.records import LATENCY_MS

    is_idle = not info.replicas_min and not info.starting
    return ServiceStatus(
        name=info.name,
        module=info.module,
        state="failing" if info.problem else "running" if info.replicas else "idle" if is_idle else "starting",
        problem=shorten(info.problem, REASON_CHARACTERS_MAX) or None,
        replicas=info.replicas,
        replicas_starting=info.starting,
        replicas_min=info.replicas_min,
        replicas_max=info.replicas_max,
        pids=list(info.pids),
        load=info.load,
        calls=info.calls,
        errors=info.errors,
        restarts=info.restarts,
        latency_p50_seconds=info.latency_p50_s if info.calls else None,
        latency_p99_seconds=info.latency_p99_s if info.calls else None,
        latency=Durations(list(LATENCY_MS), list(info.latency_counts), info.latency_sum_ns),
    )


def describe_consumers(runners: Sequence[JobRunner], streams: Sequence[StreamStatus] | None) -> list[ConsumerStatus]:
    """Describe each deployed consumer, by name. `streams` is None if the store did not answer."""
    groups = {(group.stream, group.name): group for stream in streams or () for group in stream.groups}
    records = None if streams is None else {stream.info.name: stream.records for stream in streams}
    consumers = [
        _describe_consumer(runner, report, groups.get((report.stream, report.group)), records)
        for runner in runners
        if runner.deployed
        for report in runner.consumers
    ]
    return sorted(consumers, key=lambda consumer: consumer.name)


def _describe_consumer(
    runner: JobRunner, report: ConsumerReport, group: GroupInfo | None, records: Mapping[str, int] | None
) -> ConsumerStatus:
    if problem := _why_down(runner):
        state = "down"
    elif problem := report.problem:
        state = "failing"
    elif group is not None and group.blocked:
        state, problem = "blocked", f"the record at offset {group.blocked[0].offset} fails: {group.blocked[0].error}"
    else:
        state = "unknown" if runner.paused else "running" if report.running else "starting"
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
        dead_letter_count=records.get(report.dead_letters, 0) if report.dead_letters and records is not None else None,
    )


def _why_down(runner: JobRunner) -> str:
    """Return why a job runner cannot keep its services and consumers alive, or "" if it can."""
    return {"failed": "its job runner cannot start", "starting": "its job runner is starting"}.get(runner.state, "")
