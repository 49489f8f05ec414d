"""The table of all metrics. docs/reference/metrics.md is generated from it, and a test checks examples/grafana."""

from typing import Final, NamedTuple

COUNTER: Final = "counter"
GAUGE: Final = "gauge"
HISTOGRAM: Final = "histogram"


class Metric(NamedTuple):
    """`labels`: in addition to `cluster`, which every metric has. The format appends `_total` to a counter's name."""

    kind: str
    help: str
    labels: tuple[str, ...] = ()


METRICS: Final[dict[str, Metric]] = {
    # -- the cluster
    "zcluster_state": Metric(GAUGE, "1 for the cluster's current state", ("state",)),
    "zcluster_nodes_expected": Metric(GAUGE, "Desired number of nodes"),
    "zcluster_workers": Metric(GAUGE, "Workers registered with the router"),
    "zcluster_workers_expected": Metric(GAUGE, "Desired number of workers"),
    "zcluster_capacity_used": Metric(GAUGE, "Use of a capacity that a setting limits", ("capacity", "setting")),
    "zcluster_capacity_limit": Metric(GAUGE, "Limit of a capacity, if it has one", ("capacity", "setting")),
    # -- shared data
    "zcluster_shared_data_up": Metric(GAUGE, "Whether this host can read from PostgreSQL, etcd or NATS", ("system",)),
    "zcluster_postgresql_bytes": Metric(GAUGE, "Size of zcluster's tables in PostgreSQL"),
    "zcluster_etcd_bytes": Metric(GAUGE, "Size of etcd's database, including its history"),
    "zcluster_etcd_quota_bytes": Metric(GAUGE, "Size at which etcd refuses writes"),
    # -- each node
    "zcluster_node_up": Metric(GAUGE, "Whether the node responds", ("node",)),
    "zcluster_node_leader": Metric(GAUGE, "Whether the node is the leader", ("node",)),
    "zcluster_term": Metric(GAUGE, "Latest term or ballot that the node has seen", ("node",)),
    "zcluster_leader_changes": Metric(COUNTER, "Number of times the node became the leader", ("node",)),
    "zcluster_unserved_seconds": Metric(
        COUNTER, "Total duration of the outages that ended when this node took or resumed the leadership", ("node",)
    ),
    "zcluster_operations": Metric(COUNTER, "Operations on the store, by kind", ("node", "operation")),
    "zcluster_request_seconds": Metric(
        HISTOGRAM, "Time from a request's arrival at the node to its response", ("node", "request")
    ),
    "zcluster_requests_refused": Metric(COUNTER, "Requests that were redirected or refused", ("node", "reason")),
    "zcluster_messages_lost": Metric(COUNTER, "Messages that were dropped or could not be sent", ("node", "reason")),
    "zcluster_events": Metric(COUNTER, "Events that the node recorded, by kind", ("node", "event")),
    "zcluster_keys": Metric(GAUGE, "Keys in the store", ("node",)),
    "zcluster_store_bytes": Metric(GAUGE, "Size of the store, as counted against its quota", ("node",)),
    "zcluster_store_quota_bytes": Metric(GAUGE, "Quota of the store, if one is in force", ("node",)),
    "zcluster_sessions": Metric(GAUGE, "Client sessions kept for exactly-once writes", ("node",)),
    "zcluster_leases": Metric(GAUGE, "Leases, and keys with a ttl", ("node",)),
    "zcluster_watches": Metric(GAUGE, "Watches that the node serves", ("node",)),
    # -- log, checkpoints, disk
    "zcluster_log_index": Metric(GAUGE, "Index of the last committed log entry", ("node",)),
    "zcluster_applied_index": Metric(GAUGE, "Index of the last applied log entry", ("node",)),
    "zcluster_checkpoint_index": Metric(GAUGE, "Index of the last log entry in the newest checkpoint", ("node",)),
    "zcluster_log_written_bytes": Metric(COUNTER, "Bytes written to the log", ("node",)),
    "zcluster_log_unsynced_bytes": Metric(GAUGE, "Bytes of the log that are not yet synced", ("node",)),
    "zcluster_log_unsynced_seconds": Metric(GAUGE, "Age of the oldest write that is not yet synced", ("node",)),
    "zcluster_log_sync_seconds": Metric(HISTOGRAM, "Duration of log syncs", ("node",)),
    "zcluster_disk_wait_seconds": Metric(GAUGE, "Time for which the log has been waiting for the disk", ("node",)),
    "zcluster_disk_bytes": Metric(GAUGE, "Disk space used by the log, checkpoints and streams", ("node", "part")),
    # -- tasks
    "zcluster_tasks_queued": Metric(GAUGE, "Tasks waiting for a worker"),
    "zcluster_tasks_running": Metric(GAUGE, "Workers that are running a task"),
    "zcluster_tasks": Metric(COUNTER, "Finished tasks", ("result",)),
    "zcluster_task_seconds": Metric(HISTOGRAM, "Duration of task runs, excluding the shortest ones"),
    "zcluster_function_runs": Metric(COUNTER, "Runs of each function (a chunk of a map counts as one)", ("function",)),
    "zcluster_function_seconds": Metric(COUNTER, "Total run time of each function", ("function",)),
    "zcluster_task_clients": Metric(GAUGE, "Client programs connected to the router"),
    # -- jobs
    "zcluster_jobs": Metric(GAUGE, "Jobs in the store, by state", ("queue", "state")),
    "zcluster_jobs_delayed": Metric(GAUGE, "Waiting jobs that are not due yet", ("queue",)),
    "zcluster_jobs_undeployed": Metric(GAUGE, "Waiting jobs whose function no job runner has", ("queue",)),
    "zcluster_jobs_oldest_due_seconds": Metric(GAUGE, "Time for which the oldest due job has waited", ("queue",)),
    "zcluster_jobs_ended": Metric(COUNTER, "Jobs that have ended, by outcome", ("queue", "state")),
    "zcluster_job_function_jobs": Metric(
        GAUGE, "Jobs of each function in the store, by state", ("queue", "function", "state")
    ),
    "zcluster_job_function_ended": Metric(
        COUNTER, "Jobs of each function that have ended, by outcome", ("queue", "function", "state")
    ),
    "zcluster_job_function_retries": Metric(
        COUNTER, "Attempts after which a job had to wait for another", ("queue", "function")
    ),
    "zcluster_job_function_oldest_due_seconds": Metric(
        GAUGE, "Time for which the function's oldest due job has waited", ("queue", "function")
    ),
    "zcluster_job_run_seconds": Metric(HISTOGRAM, "Duration of job runs", ("queue", "function")),
    "zcluster_job_wait_seconds": Metric(
        HISTOGRAM, "Time from when a job was due until its first start", ("queue", "function")
    ),
    "zcluster_job_queue_paused": Metric(GAUGE, "Whether the queue is paused", ("queue",)),
    "zcluster_job_schedules_held": Metric(GAUGE, "Schedules that an unfinished job holds up", ("queue",)),
    "zcluster_job_runners": Metric(GAUGE, "Live job runners that serve the queue", ("queue",)),
    "zcluster_job_deployment_up": Metric(GAUGE, "Whether the job runner of a deployed module runs", ("module",)),
    # -- services and consumers
    "zcluster_service_up": Metric(GAUGE, "Whether the service has no problem", ("service",)),
    "zcluster_service_replicas": Metric(GAUGE, "Replicas that serve", ("service",)),
    "zcluster_service_load": Metric(GAUGE, "Unanswered calls", ("service",)),
    "zcluster_service_calls": Metric(COUNTER, "Finished calls", ("service",)),
    "zcluster_service_errors": Metric(COUNTER, "Calls that failed", ("service",)),
    "zcluster_service_call_seconds": Metric(HISTOGRAM, "Time of calls from their submit", ("service",)),
    "zcluster_service_restarts": Metric(COUNTER, "Replicas that died or failed to start", ("service",)),
    "zcluster_method_calls": Metric(COUNTER, "Finished calls of a method", ("service", "method")),
    "zcluster_method_errors": Metric(COUNTER, "Calls of a method that failed", ("service", "method")),
    "zcluster_method_unserved": Metric(COUNTER, "Calls that never began, or were cut off", ("service", "method")),
    "zcluster_method_call_seconds": Metric(HISTOGRAM, "Time from the submit to the end", ("service", "method")),
    "zcluster_method_wait_seconds": Metric(HISTOGRAM, "Time from the submit to the start", ("service", "method")),
    "zcluster_method_run_seconds": Metric(HISTOGRAM, "Time from the start to the end", ("service", "method")),
    "zcluster_consumer_up": Metric(GAUGE, "Whether the deployed consumer has no problem", ("stream", "group")),
    "zcluster_consumer_errors": Metric(COUNTER, "Batches that were not committed", ("stream", "group")),
    "zcluster_consumer_restarts": Metric(COUNTER, "Members replaced after a crash", ("stream", "group")),
    # -- streams
    "zcluster_streams_bytes": Metric(GAUGE, "Size of all streams, as counted against their limit", ("node",)),
    "zcluster_streams_limit_bytes": Metric(GAUGE, "Size of all streams beyond which appends are refused", ("node",)),
    "zcluster_stream_segments_lost": Metric(GAUGE, "Stream segments of which no node has an intact copy", ("node",)),
    "zcluster_stream_first_offset": Metric(GAUGE, "Offset of the oldest record", ("stream",)),
    "zcluster_stream_next_offset": Metric(GAUGE, "Offset that the next record will get", ("stream",)),
    "zcluster_stream_bytes": Metric(GAUGE, "Size of the stream's records", ("stream",)),
    "zcluster_group_lag": Metric(GAUGE, "Records that the consumer group has not committed", ("stream", "group")),
    "zcluster_group_members": Metric(GAUGE, "Live members of the consumer group", ("stream", "group")),
    "zcluster_group_blocked": Metric(GAUGE, "Partitions that a failing record blocks", ("stream", "group")),
    "zcluster_group_compacted": Metric(GAUGE, "Whether retention has removed unread records", ("stream", "group")),
    # -- processes
    "zcluster_archive_up": Metric(GAUGE, "Whether the archiver runs and reports no error", ()),
    "zcluster_archive_lag_seconds": Metric(GAUGE, "Age of the oldest write that is not archived, or 0", ()),
    "zcluster_archive_gaps": Metric(GAUGE, "Spans of time that the archive cannot restore", ()),
    "zcluster_gateway_up": Metric(GAUGE, "Whether the HTTP gateway serves", ()),
    "zcluster_gateway_requests": Metric(COUNTER, "HTTP requests", ("method", "route", "status")),
    "zcluster_gateway_request_seconds": Metric(
        HISTOGRAM, "Time from an HTTP request's arrival until its answer begins", ("method", "route", "status")
    ),
    "zcluster_process_cpu_seconds": Metric(
        COUNTER,
        "CPU time; kind `tasks` is a runner, the process that executes a worker's tasks",
        ("node", "process", "kind"),
    ),
    "zcluster_process_memory_bytes": Metric(GAUGE, "Resident memory", ("node", "process", "kind")),
    "zcluster_process_restarts": Metric(COUNTER, "Restarts after a crash", ("node", "process", "kind")),
}


def sample_names(name: str) -> tuple[str, ...]:
    """Return the names under which a metric appears in queries.

    >>> sample_names("zcluster_tasks"), sample_names("zcluster_task_seconds")[0]
    (('zcluster_tasks_total',), 'zcluster_task_seconds_bucket')
    """
    kind = METRICS[name].kind
    if kind == HISTOGRAM:
        return f"{name}_bucket", f"{name}_sum", f"{name}_count"
    return (f"{name}_total",) if kind == COUNTER else (name,)
