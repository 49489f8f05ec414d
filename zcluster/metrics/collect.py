"""Collect the current values of a cluster's metrics."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from zcluster.admin.status import overview
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.records import MethodStatus, NodeStatus, ProcessStatus, Status, WorkerStatus
from zcluster.admin.status.replies import Durations, GatewayProcess, NodeReply, RouterReply
from zcluster.admin.status.shared_data import SharedData
from zcluster.api import Client
from zcluster.base import wire
from zcluster.base.histogram import REQUESTS_MS, TASKS_MS
from zcluster.base.text.escaping import escape
from zcluster.base.wire import polling
from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import Error, NotRunning
from zcluster.metrics.catalog import COUNTER, HISTOGRAM, METRICS
from zcluster.system import outsiders
from zcluster.system.ask import ROUTER, ask
from zcluster.system.process import read_usage
from zcluster.tasks.queries import GetAccounts, ask_router
from zcluster.tasks.running import read_record

if TYPE_CHECKING:
    from prometheus_client.core import Metric as Family

    from zcluster.jobs.model.info import FunctionInfo

ANSWER_S: Final = 1.0
STATES: Final = ("healthy", "degraded", "no_quorum", "stopped")
UNKNOWN: Final = "(unknown)"
PARTS: Final = {"log": "wal", "checkpoints": "checkpoints", "streams": "files"}
"""The subdirectories of a node's data directory."""


class StatusSource(Protocol):
    """The part of `admin.cluster.Cluster` that metrics need."""

    directory: Path

    def describe(self) -> Status: ...


class Sample(NamedTuple):
    """One value of a metric: a number, or the durations of a histogram."""

    metric: str
    labels: tuple[str, ...]
    value: float | Durations


def collect(cluster: StatusSource) -> Iterator[Sample]:
    """Yield the current samples of a cluster. Their `labels` are in the catalog's order, without `cluster`.

    Raises:
        NotRunning: There is no such cluster.
    """
    status = cluster.describe()
    yield from _of_cluster(status)
    if status.archive is not None:
        yield from _of_archive(status.archive)
    if status.state == "stopped":
        return
    spec = load_spec(cluster.directory)
    replies, router = _ask(spec, [node.name for node in status.nodes if node.responsive])
    for node in status.nodes:
        name = node.name
        yield Sample("zcluster_node_up", (name,), int(node.responsive))
        yield Sample("zcluster_node_leader", (name,), int(name == status.leader))
        yield from _of_disk(name, spec.data_directory(name))
        if name in replies:
            yield from _of_node(name, replies[name])
    if router is not None:
        yield from _of_tasks(router)
    yield from _of_jobs(status)
    yield from _of_apps(status)
    if status.shared_data is not None:
        yield from _of_shared_data(status.shared_data)
    if status.stream_count and (status.leader or status.shared_data):
        yield from _of_streams(spec)
    yield from _of_processes(spec, status)
    if status.gateway is not None:
        yield from _of_gateway(status.gateway)


def _ask(spec: ClusterSpec, nodes: Iterable[str]) -> tuple[dict[str, NodeReply], RouterReply | None]:
    """Return the status, with metrics, of each node that responds in time, by name, and of the router."""
    questions = {**dict.fromkeys(nodes, wire.METRICS), ROUTER: b""}
    answers = ask(spec, questions, wire.STATUS, questions, timeout_s=ANSWER_S)
    statuses = {name: wire.decode(body) for name, (kind, body) in answers.items() if kind == wire.RESULT}
    router = statuses.pop(ROUTER, None)
    if router is not None:  # a silent router costs one timeout, shared with the nodes
        router = RouterReply.read(ask_router(partial(ask, spec, timeout_s=ANSWER_S), GetAccounts()) or router)
    return {name: NodeReply.read(status) for name, status in statuses.items()}, router


def _of_cluster(status: Status) -> Iterator[Sample]:
    for state in STATES:
        yield Sample("zcluster_state", (state,), int(state == status.state))
    yield Sample("zcluster_nodes_expected", (), len(status.nodes) - len(status.draining))
    yield Sample("zcluster_workers", (), sum(worker.registered for worker in status.workers))
    yield Sample("zcluster_workers_expected", (), status.workers_expected)
    for capacity in status.capacities:
        yield Sample("zcluster_capacity_used", (capacity.name, capacity.setting), capacity.used)
        if capacity.limit:
            yield Sample("zcluster_capacity_limit", (capacity.name, capacity.setting), capacity.limit)


def _of_shared_data(shared: SharedData) -> Iterator[Sample]:
    if shared.is_postgres:
        yield Sample("zcluster_shared_data_up", ("postgresql",), int(not (shared.kv_error or shared.streams_error)))
        if shared.size_bytes:
            yield Sample("zcluster_postgresql_bytes", (), shared.size_bytes)
        return
    yield Sample("zcluster_shared_data_up", ("etcd",), int(not shared.kv_error))
    if shared.streams:
        yield Sample("zcluster_shared_data_up", ("nats",), int(not shared.streams_error))
    if shared.size_bytes:
        yield Sample("zcluster_etcd_bytes", (), shared.size_bytes)
    if shared.quota_bytes:
        yield Sample("zcluster_etcd_quota_bytes", (), shared.quota_bytes)


def _of_node(name: str, reply: NodeReply) -> Iterator[Sample]:
    """Yield the samples that a node reports about itself."""
    gauges = {
        "term": reply.term,
        "log_index": reply.commit_index,
        "applied_index": reply.last_applied,
        "checkpoint_index": reply.checkpoint_index,
        "leases": reply.leases,
        "watches": reply.watches,
        "log_written_bytes": reply.bytes_written,
        "log_unsynced_bytes": reply.unsynced_bytes,
        "log_unsynced_seconds": None if reply.unsynced_ms is None else reply.unsynced_ms / 1000,
        "disk_wait_seconds": None if reply.disk_wait_ms is None else reply.disk_wait_ms / 1000,
        "store_bytes": reply.store_bytes,
        "store_quota_bytes": reply.quota_bytes or None,
        "streams_bytes": reply.streams_bytes,
        "stream_segments_lost": None if reply.streams_bytes is None else reply.files.lost if reply.files else 0,
        "streams_limit_bytes": reply.streams_bytes_max,
    }
    yield from (Sample(f"zcluster_{metric}", (name,), value) for metric, value in gauges.items() if value is not None)
    yield from _by_label("zcluster_messages_lost", name, reply.counters)
    metrics = reply.metrics
    if metrics is None:
        return
    yield Sample("zcluster_leader_changes", (name,), metrics.leader_changes)
    yield Sample("zcluster_unserved_seconds", (name,), metrics.unserved_ns / 1e9)
    yield Sample("zcluster_log_sync_seconds", (name,), metrics.syncs)
    yield Sample("zcluster_keys", (name,), metrics.keys)
    yield Sample("zcluster_sessions", (name,), metrics.sessions)
    yield from _by_label("zcluster_operations", name, metrics.operations)
    yield from _by_label("zcluster_request_seconds", name, metrics.requests)
    yield from _by_label("zcluster_requests_refused", name, metrics.refused)
    yield from _by_label("zcluster_events", name, metrics.events)


def _by_label(metric: str, first_label: str, values: Mapping[str, float | Durations]) -> Iterator[Sample]:
    """Yield a sample for each item of `values`, labelled with `first_label` and the item's key."""
    return (Sample(metric, (first_label, label), value) for label, value in sorted(values.items()))


def _of_disk(name: str, directory: Path) -> Iterator[Sample]:
    for part, folder in PARTS.items():
        size_bytes = 0
        with suppress(OSError), os.scandir(directory / folder) as entries:
            for entry in entries:
                with suppress(OSError):  # the node has just been removed
                    size_bytes += entry.stat(follow_symlinks=False).st_blocks * 512
        yield Sample("zcluster_disk_bytes", (name, part), size_bytes)


def _of_tasks(router: RouterReply) -> Iterator[Sample]:
    yield Sample("zcluster_tasks_queued", (), router.queued)
    yield Sample("zcluster_tasks_running", (), router.running)
    yield Sample("zcluster_task_clients", (), router.clients)
    metrics = router.metrics
    if metrics is None:
        return
    yield Sample("zcluster_tasks", ("returned",), metrics.returned)
    yield Sample("zcluster_tasks", ("failed",), metrics.failed)
    yield Sample("zcluster_task_seconds", (), metrics.runs)
    totals: defaultdict[tuple[str, str], float] = defaultdict(int)  # two names may be equal after escaping
    for account in router.functions:
        label = escape(account.function or UNKNOWN)
        totals["runs", label] += account.runs
        totals["seconds", label] += account.seconds
    yield from (Sample(f"zcluster_function_{figure}", (name,), total) for (figure, name), total in totals.items())


def _of_jobs(status: Status) -> Iterator[Sample]:
    for runner in status.job_runners:
        if runner.deployed and runner.module:
            up = runner.state == "running" and not runner.paused
            yield Sample("zcluster_job_deployment_up", (escape(runner.module),), int(up))
            yield Sample("zcluster_process_restarts", ("", runner.name, "jobs"), runner.restarts)
    for queue in status.job_queues or ():
        name = escape(queue.name)
        yield from _by_label("zcluster_jobs", name, queue.counts)
        yield from _by_label("zcluster_jobs_ended", name, queue.totals)
        yield Sample("zcluster_jobs_delayed", (name,), queue.delayed)
        # A large queue without a job runner is not counted by function.
        undeployed = sum(queue.undeployed.values()) if queue.runners else queue.counts["waiting"]
        yield Sample("zcluster_jobs_undeployed", (name,), undeployed)
        yield Sample("zcluster_jobs_oldest_due_seconds", (name,), _age(queue.oldest_due_at))
        yield Sample("zcluster_job_runners", (name,), len(queue.runners))
        yield Sample("zcluster_job_queue_paused", (name,), int(queue.paused))
        yield Sample("zcluster_job_schedules_held", (name,), sum(bool(one.held_by) for one in queue.schedules))
        for function, figures in queue.figures.items():
            yield from _of_job_function((name, escape(function)), queue.functions.get(function, {}), figures)


def _of_job_function(labels: tuple[str, str], counts: Mapping[str, int], figures: FunctionInfo) -> Iterator[Sample]:
    for state in overview.JOB_STATES:
        yield Sample("zcluster_job_function_jobs", (*labels, state), counts.get(state, 0))
    for outcome, count in figures.ended.items():
        yield Sample("zcluster_job_function_ended", (*labels, outcome), count)
    yield Sample("zcluster_job_function_retries", labels, figures.retried)
    yield Sample("zcluster_job_function_oldest_due_seconds", labels, _age(figures.oldest_due_at))
    yield Sample("zcluster_job_run_seconds", labels, _job_durations(figures.run_counts, figures.run_seconds))
    yield Sample("zcluster_job_wait_seconds", labels, _job_durations(figures.wait_counts, figures.wait_seconds))


def _job_durations(counts: list[int], seconds: float) -> Durations:
    return Durations(list(TASKS_MS), counts, round(seconds * 1e9))


def _age(since: float | None) -> float:
    return max(0.0, time.time() - since) if since else 0.0


def _of_apps(status: Status) -> Iterator[Sample]:
    """Yield the samples of services and consumers. A consumer's lag is that of its group; see `_of_streams`."""
    for service in status.services:
        if service.state == "unknown":
            continue
        values: dict[str, float | Durations | None] = {
            "up": int(service.problem is None),
            "replicas": service.replicas or 0,
            "load": service.load,
            "calls": service.calls,
            "errors": service.errors,
            "call_seconds": service.latency,
            "restarts": service.restarts,
        }
        for metric, value in values.items():
            if value is not None:
                yield Sample(f"zcluster_service_{metric}", (escape(service.name),), value)
        for method in service.methods:
            yield from _of_method((escape(service.name), escape(method.name)), method)
    for consumer in status.consumers:
        labels = (consumer.stream, consumer.group)
        yield Sample("zcluster_consumer_up", labels, int(consumer.problem is None))
        yield Sample("zcluster_consumer_errors", labels, consumer.errors)
        yield Sample("zcluster_consumer_restarts", labels, consumer.restarts)


def _of_method(labels: tuple[str, str], method: MethodStatus) -> Iterator[Sample]:
    yield Sample("zcluster_method_calls", labels, method.calls)
    yield Sample("zcluster_method_errors", labels, method.errors)
    yield Sample("zcluster_method_unserved", labels, method.unserved)
    yield Sample("zcluster_method_call_seconds", labels, method.latency)
    yield Sample("zcluster_method_wait_seconds", labels, method.wait)
    yield Sample("zcluster_method_run_seconds", labels, method.run)


def _of_streams(spec: ClusterSpec) -> Iterator[Sample]:
    """Yield the samples of the streams and their groups; none if the store does not answer."""
    try:
        with polling(), Client(spec) as client:
            streams = overview.streams(client, ANSWER_S)
    except Error:
        return
    for stream in streams:
        name = stream.info.name
        yield Sample("zcluster_stream_first_offset", (name,), stream.info.first)
        yield Sample("zcluster_stream_next_offset", (name,), stream.info.end)
        yield Sample("zcluster_stream_bytes", (name,), stream.info.size_bytes)
        for group in stream.groups:
            labels = (name, group.name)
            yield Sample("zcluster_group_lag", labels, group.lag)
            yield Sample("zcluster_group_members", labels, len(group.members))
            yield Sample("zcluster_group_blocked", labels, len(group.blocked))
            yield Sample("zcluster_group_compacted", labels, int(group.compacted))


def _of_processes(spec: ClusterSpec, status: Status) -> Iterator[Sample]:
    rows: list[tuple[str, str, NodeStatus | ProcessStatus]] = [(node.name, "replica", node) for node in status.nodes]
    rows += [(worker.node, "worker", worker) for worker in status.workers]
    rows += [("", "router", router) for router in status.routers]
    for node, kind, process in rows:
        if process.usage is None:
            continue
        labels = (node, process.name, kind)
        yield Sample("zcluster_process_cpu_seconds", labels, process.usage.cpu_seconds)
        yield Sample("zcluster_process_memory_bytes", labels, process.usage.rss_bytes)
        yield Sample("zcluster_process_restarts", labels, process.restarts)
        if isinstance(process, WorkerStatus) and (runner := _runner_of(spec, process)):
            # One sample per runner: a worker has several over time, and a sum that forgot one would fall.
            labels = (node, f"{process.name}/{runner}", "tasks")
            cpu_s, rss_bytes = read_usage(runner, children=True)
            yield Sample("zcluster_process_cpu_seconds", labels, cpu_s)
            yield Sample("zcluster_process_memory_bytes", labels, rss_bytes)


def _of_gateway(gateway: GatewayProcess) -> Iterator[Sample]:
    yield Sample("zcluster_gateway_up", (), int(gateway.state == "running" and not gateway.paused))
    for group in gateway.requests:
        labels = (group.method, group.route, str(group.status))
        durations = Durations(list(REQUESTS_MS), group.buckets, group.sum_ns)
        yield Sample("zcluster_gateway_requests", labels, group.count)
        yield Sample("zcluster_gateway_request_seconds", labels, durations)
    yield from _of_single_process(gateway.name, gateway.pid, gateway.restarts)


def _of_archive(archive: ArchiveStatus) -> Iterator[Sample]:
    yield Sample("zcluster_archive_up", (), int(archive.state == "running" and not archive.error))
    yield Sample("zcluster_archive_lag_seconds", (), archive.lag_seconds)
    yield Sample("zcluster_archive_gaps", (), archive.gaps)
    yield from _of_single_process("archiver", archive.pid, archive.restarts)


def _of_single_process(kind: str, pid: int | None, restarts: int) -> Iterator[Sample]:
    """Yield the samples of a process that belongs to no node, and is named after its kind."""
    labels = ("", kind, kind)
    yield Sample("zcluster_process_restarts", labels, restarts)
    if pid is not None:
        cpu_s, rss_bytes = read_usage(pid)
        yield Sample("zcluster_process_cpu_seconds", labels, cpu_s)
        yield Sample("zcluster_process_memory_bytes", labels, rss_bytes)


def _runner_of(spec: ClusterSpec, worker: WorkerStatus) -> int:
    """Return the pid of the worker's current runner, or 0 if it has none."""
    if worker.pid is None or outsiders.is_outsider(spec.path):
        return 0
    record = read_record(spec.path / "run", worker.name, worker.pid)
    if record is None:
        return 0
    runner = record.runner()
    record.close()
    return runner


# -- in the library's form --------------------------------------------------------------------------------------------
class Collector:
    """A collector for `prometheus_client`, which adds a cluster's metrics to those that your program exposes.

    prometheus_client.REGISTRY.register(Collector(cluster))
    """

    def __init__(self, cluster: StatusSource) -> None:
        self._cluster = cluster

    def collect(self) -> Iterable[Family]:
        """Return every metric that currently has a value; nothing if the cluster no longer exists."""
        try:
            samples = list(collect(self._cluster))
        except NotRunning:
            return []
        return families(self._cluster.directory.name, samples)


def families(cluster: str, samples: Iterable[Sample]) -> list[Family]:
    """Group samples by metric into the families of `prometheus_client`, and add the label `cluster` to each."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

    found: dict[str, Any] = {}
    for sample in samples:
        kind, text, labels = METRICS[sample.metric]
        family = found.get(sample.metric)
        if family is None:
            make = {COUNTER: CounterMetricFamily, HISTOGRAM: HistogramMetricFamily}.get(kind, GaugeMetricFamily)
            family = found[sample.metric] = make(sample.metric, text, labels=("cluster", *labels))
        values = (escape(cluster), *sample.labels)
        if isinstance(sample.value, Durations):
            buckets = zip(map(_bound, sample.value.bounds_ms), accumulate(sample.value.counts), strict=False)
            total = ("+Inf", sum(sample.value.counts))
            family.add_metric(values, buckets=[*buckets, total], sum_value=sample.value.sum_ns / 1e9)
        else:
            family.add_metric(values, sample.value)
    return list(found.values())


def _bound(milliseconds: float) -> str:
    """Format a bucket bound in seconds, without floating-point noise.

    >>> _bound(0.1), _bound(2500)
    ('0.0001', '2.5')
    """
    return f"{milliseconds / 1000:.10f}".rstrip("0").rstrip(".")
