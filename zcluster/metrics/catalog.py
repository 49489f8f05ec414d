"""Which metrics there are. docs/metrics.md and examples/grafana are held against this table by tests."""

from __future__ import annotations

from typing import Final, NamedTuple

COUNTER: Final = "counter"
GAUGE: Final = "gauge"
HISTOGRAM: Final = "histogram"


class Metric(NamedTuple):
    """`labels`: beside `cluster`, which all have. A counter's name gets `_total`, by the format's rules."""

    kind: str
    help: str
    labels: tuple[str, ...] = ()


METRICS: Final[dict[str, Metric]] = {
    # -- the cluster
    "zcluster_state": Metric(GAUGE, "1 for the state that the cluster is in", ("state",)),
    "zcluster_nodes_expected": Metric(GAUGE, "Nodes that there are to be"),
    "zcluster_workers": Metric(GAUGE, "Workers that the router knows"),
    "zcluster_workers_expected": Metric(GAUGE, "Workers that there are to be"),
    # -- each node
    "zcluster_node_up": Metric(GAUGE, "Whether the node answers", ("node",)),
    "zcluster_node_leader": Metric(GAUGE, "Whether the node leads", ("node",)),
    "zcluster_term": Metric(GAUGE, "The latest term, or ballot, that the node knows", ("node",)),
    "zcluster_leader_changes": Metric(COUNTER, "Times that the node became the leader", ("node",)),
    "zcluster_unserved_seconds": Metric(
        COUNTER, "Time without service that ended when this node began to lead, or went on", ("node",)
    ),
    "zcluster_operations": Metric(COUNTER, "Operations on the store, by kind", ("node", "operation")),
    "zcluster_request_seconds": Metric(
        HISTOGRAM, "From a request's arrival at the node to its answer", ("node", "request")
    ),
    "zcluster_requests_refused": Metric(COUNTER, "Requests that were sent elsewhere or refused", ("node", "reason")),
    "zcluster_messages_lost": Metric(COUNTER, "Messages that were dropped, or could not be sent", ("node", "reason")),
    "zcluster_events": Metric(COUNTER, "Events that the node recorded, by kind", ("node", "event")),
    "zcluster_keys": Metric(GAUGE, "Keys in the store", ("node",)),
    "zcluster_store_bytes": Metric(GAUGE, "Size of the store, as its quota counts it", ("node",)),
    "zcluster_store_quota_bytes": Metric(GAUGE, "The store's quota, while one is in force", ("node",)),
    "zcluster_sessions": Metric(GAUGE, "Clients whose writes are remembered", ("node",)),
    "zcluster_leases": Metric(GAUGE, "Leases, and keys with a ttl", ("node",)),
    "zcluster_watches": Metric(GAUGE, "Watches that the node serves", ("node",)),
    # -- log, checkpoints, disk
    "zcluster_log_index": Metric(GAUGE, "Last entry of the log that is committed", ("node",)),
    "zcluster_applied_index": Metric(GAUGE, "Last entry of the log that is applied", ("node",)),
    "zcluster_checkpoint_index": Metric(GAUGE, "Last entry that the newest checkpoint covers", ("node",)),
    "zcluster_log_written_bytes": Metric(COUNTER, "Written to the log", ("node",)),
    "zcluster_log_sync_seconds": Metric(HISTOGRAM, "Duration of the log's syncs", ("node",)),
    "zcluster_disk_bytes": Metric(GAUGE, "Room on the disk that log and checkpoints take", ("node", "part")),
    # -- tasks
    "zcluster_tasks_queued": Metric(GAUGE, "Tasks that wait for a worker"),
    "zcluster_tasks_running": Metric(GAUGE, "Workers that run a task"),
    "zcluster_tasks": Metric(COUNTER, "Tasks that have ended", ("result",)),
    "zcluster_task_seconds": Metric(HISTOGRAM, "Duration of the runs of tasks, but for the shortest"),
    "zcluster_function_runs": Metric(COUNTER, "Runs of each function (a part of a map is one)", ("function",)),
    "zcluster_function_seconds": Metric(COUNTER, "Time that the runs of each function took", ("function",)),
    "zcluster_task_clients": Metric(GAUGE, "Programs that the router serves"),
    # -- processes
    "zcluster_process_cpu_seconds": Metric(
        COUNTER, "Processor time; kind `tasks`: of a process that runs a worker's tasks", ("node", "process", "kind")
    ),
    "zcluster_process_memory_bytes": Metric(GAUGE, "Resident memory", ("node", "process", "kind")),
    "zcluster_process_restarts": Metric(COUNTER, "Restarts after a crash", ("node", "process", "kind")),
}


def sample_names(name: str) -> tuple[str, ...]:
    """What queries call it.

    >>> sample_names("zcluster_tasks"), sample_names("zcluster_task_seconds")[0]
    (('zcluster_tasks_total',), 'zcluster_task_seconds_bucket')
    """
    kind = METRICS[name].kind
    if kind == HISTOGRAM:
        return f"{name}_bucket", f"{name}_sum", f"{name}_count"
    return (f"{name}_total",) if kind == COUNTER else (name,)
