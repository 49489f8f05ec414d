"""Read the jobs, streams, services and actors of a running cluster, for the status and the other tools.

Nothing here imports a user's code, joins a group or changes the store.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.records import ActorStatus, GroupStatus, JobFunction, StreamStatus
from zcluster.base.text.formatting import duration_text, size_text, span_text
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.model.info import FunctionInfo, JobInfo, QueueInfo, StepInfo, StoredScheduleInfo
    from zcluster.jobs.model.records import State
    from zcluster.machines.streams.records import StreamInfo
    from zcluster.services.overview import ServiceInfo
    from zcluster.streams.groups.info import GroupInfo

JOB_STATES: Final[tuple[State, ...]] = ("waiting", "running", "done", "failed", "cancelled")


def job_functions(queues: Iterable[QueueInfo]) -> list[JobFunction]:
    """Describe each job function that has had jobs, over all of the `queues`, in the order of the names."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    figures: defaultdict[str, list[FunctionInfo]] = defaultdict(list)
    for queue in queues:
        for function, states in queue.functions.items():
            counts[function].update(states)
        for function, of_queue in queue.figures.items():
            figures[function].append(of_queue)
    has_run = {name for name in figures if any(any(one.run_counts) for one in figures[name])}
    return [
        JobFunction(
            function=name,
            counts={state: counts[name][state] for state in JOB_STATES},
            mean_run_seconds=_mean([(one.run_seconds, one.run_counts) for one in figures[name]]),
            mean_wait_seconds=_mean([(one.wait_seconds, one.wait_counts) for one in figures[name]]),
            oldest_due_at=min(filter(None, (one.oldest_due_at for one in figures[name])), default=None),
        )
        for name in sorted({*counts, *has_run})
    ]


def _mean(histograms: Sequence[tuple[float, list[int]]]) -> float | None:
    """Return the mean duration over histograms, each given as its total seconds and its counts."""
    count = sum(sum(counts) for _, counts in histograms)
    if not count:
        return None
    return round(sum(seconds for seconds, _ in histograms) / count, 6)


def arguments_text(info: JobInfo | StoredScheduleInfo) -> str:
    """Format the arguments of a job or schedule as they would stand in a call."""
    keywords = [f"{name}={value!r}" for name, value in info.kwargs.items()]
    text = ", ".join([*map(repr, info.args), *keywords])
    if not text and info.arguments_hidden:
        return "(hidden)"
    return text


def job_values(info: JobInfo) -> dict[str, str]:
    """Return the options and data of a job as Python literals, by label. Those that it lacks are left out."""
    values = {
        "arguments": arguments_text(info),
        "attempt": str(info.attempt or ""),
        "priority": str(info.priority or ""),
        "key": info.key,
        "unique": info.unique,
        "parent": info.parent,
        "steps": ", ".join(info.steps),
    }
    if info.unreceived:
        values["unreceived"] = repr(info.unreceived)
    if info.progress is not None:
        values["progress"] = repr(info.progress)
    if info.state == "done":
        values["result"] = repr(info.result)
    return {label: value for label, value in values.items() if value}


def step_duration_text(step: StepInfo) -> str:
    if step.started_at is None or step.ended_at is None:
        return "-"
    return span_text(max(0.0, step.ended_at - step.started_at))


def step_outcome_text(step: StepInfo) -> str:
    if step.result is not None:
        return repr(step.result)
    if step.state == "registered" and not step.error:
        return "runs only if the job fails or is cancelled"
    return step.waiting_for or headline(step.error)


def output_note(client: Client, shown: int, is_cut: bool) -> str:
    """Say what may be missing from the lines of `Job.output` that are shown; "" if nothing is known to be."""
    notes = []
    if is_cut:
        notes.append(f"These are only the last {shown:,} lines.")
    if not shown:
        notes.append("No output is kept: the job has printed nothing, or the log has been rotated since.")
    if client.systems.store is not client.systems.tasks:
        notes.append("A job's output lies on the host that ran it, and only this host's is shown.")
    return " ".join(notes)


def retention_text(stream: StreamInfo) -> str:
    """Describe a stream's retention.

    >>> from zcluster.streams import StreamInfo
    >>> retention_text(StreamInfo("orders", max_age=86_400, max_bytes=1 << 30))
    '1d, 1.0G'
    """
    limits = []
    if stream.max_age:
        limits.append(duration_text(stream.max_age))
    if stream.max_bytes:
        limits.append(size_text(stream.max_bytes))
    if stream.until_consumed:
        limits.append("until consumed")
    return ", ".join(limits) or "everything"


def streams(client: Client, timeout: float) -> list[StreamStatus]:
    """Describe each stream with its consumer groups."""
    from zcluster.client.steps import run
    from zcluster.streams.groups.admin import all_groups

    infos = client.streams(timeout=timeout)
    if not infos:
        return []
    groups = run(client.kv, all_groups(infos), monotonic() + timeout)
    return [StreamStatus(info=info, records=info.end - info.first, groups=groups.get(info.name, [])) for info in infos]


def absence(client: Client, stream: StreamStatus, group: GroupInfo, timeout: float) -> str:
    """Name the member that has stopped asking and so makes a group lag, or return an empty string."""
    from zcluster.client.steps import run
    from zcluster.streams.groups.lag import read_absence

    return run(client.kv, read_absence(client.stream_backend, group, stream.info), monotonic() + timeout)


def groups(client: Client, timeout: float) -> list[GroupStatus]:
    """Describe each consumer group; see `groups.read_groups`."""
    from zcluster.admin.status.groups import read_groups  # a cluster without groups needs none of their imports

    return read_groups(client, timeout)


def services(client: Client, timeout: float) -> list[ServiceInfo]:
    """Describe each service whose job runner lives.

    A restored store has the records of the original cluster's services until their leases end. Those are left out:
    their modules are inactive here, and their replicas are not actors of this cluster.
    """
    from zcluster.services.overview import describe_services
    from zcluster.system.deployments import read_inactive

    if client.spec.shares_data:  # services stay on their host
        with closing(client.service_backend.open_store()) as kv:
            infos = describe_services(kv, timeout)
    else:
        infos = describe_services(client.kv, timeout)
    inactive = {deployment.module for deployment in read_inactive(client.spec.path)}
    if not inactive:
        return infos
    own_pids = {actor.pid for actor in actors(client.spec.path)}
    living = []
    for info in infos:
        is_restored = info.module in inactive and bool(info.pids) and own_pids.isdisjoint(info.pids)
        if not is_restored:
            living.append(info)
    return living


def actors(directory: Path, *, ended: bool = False) -> list[ActorStatus]:
    """Describe the actors of the cluster in `directory`, the oldest first. `ended`: also those that died recently."""
    from zcluster.system.outsiders import is_unseen_by
    from zcluster.system.process import read_usage
    from zcluster.tasks.actor_hosting.files import ActorFiles
    from zcluster.tasks.actor_hosting.records import DEAD

    now = time.time()
    pids_are_visible = not is_unseen_by(directory, "supervisor")  # not from another container
    described = []
    for record in ActorFiles(directory).read_all():
        pid = record.pid
        worker = record.worker
        if record.state == DEAD:
            if not ended:
                continue
            pid = 0
            worker = ""
        rss_bytes = None
        if pid and pids_are_visible:
            rss_bytes = read_usage(pid)[1] or None
        described.append(
            ActorStatus(
                id=record.id,
                name=record.name or None,
                class_name=record.class_name,
                state=record.state,
                node=worker.partition(".")[0] or None,
                worker=worker or None,
                pid=pid or None,
                creator_pid=record.creator.pid,
                restarts=record.deaths,
                restarts_max=record.restarts,
                age_seconds=round(max(0.0, now - record.created_at), 1),
                rss_bytes=rss_bytes,
                cause=record.cause or None,
                service=record.service or None,
            )
        )
    return described
