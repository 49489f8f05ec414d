"""Generate board.json, a Grafana dashboard of a cluster's metrics: python make_board.py

Edit the panels here rather than in the JSON file, so that their queries are checked against the existing metrics.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

from zcluster.metrics.catalog import METRICS, sample_names

BOARD = Path(__file__).with_name("board.json")
COLUMNS = 24  # of Grafana's grid
HEIGHT = 8
CHOSEN = 'cluster=~"$cluster"'


class Panel(NamedTuple):
    """`queries`: (PromQL, legend); `{}` in a query stands for the selected cluster."""

    title: str
    unit: str
    queries: tuple[tuple[str, str], ...]
    width: int = 8
    kind: str = "timeseries"


def quantiles(metric: str, by: str = "", chosen: str = "{}") -> tuple[tuple[str, str], ...]:
    """Median and 99th percentile of a histogram, for each value of a label."""
    labels, legend = (f"le, {by}", f"{{{{{by}}}}} ") if by else ("le", "")
    return tuple(
        (f"histogram_quantile({share}, sum by ({labels}) (rate({metric}_bucket{chosen}[$__rate_interval])))", name)
        for share, name in ((0.5, f"{legend}median"), (0.99, f"{legend}99 %"))
    )


PANELS = (
    Panel("State", "none", (("zcluster_state{} == 1", "{{state}}"),), 6, "stat"),
    Panel("Nodes that answer", "none", (("sum(zcluster_node_up{})", "nodes"),), 4, "stat"),
    Panel("Leader", "none", (("zcluster_node_leader{} == 1", "{{node}}"),), 4, "stat"),
    Panel("Changes of leader", "none", (("sum(increase(zcluster_leader_changes_total{}[$__range]))", ""),), 5, "stat"),
    Panel(
        "Time without service", "s", (("sum(increase(zcluster_unserved_seconds_total{}[$__range]))", ""),), 5, "stat"
    ),
    Panel(
        "Operations",
        "ops",
        (("sum by (operation) (rate(zcluster_operations_total{}[$__rate_interval]))", "{{operation}}"),),
    ),
    Panel("Latency at the node", "s", quantiles("zcluster_request_seconds", "request")),
    Panel("Syncs of the log", "s", quantiles("zcluster_log_sync_seconds", "node")),
    Panel("Tasks", "ops", (("sum by (result) (rate(zcluster_tasks_total{}[$__rate_interval]))", "{{result}}"),)),
    Panel(
        "Queue and workers",
        "none",
        (
            ("zcluster_tasks_queued{}", "waiting"),
            ("zcluster_tasks_running{}", "running"),
            ("zcluster_workers{}", "workers"),
        ),
    ),
    Panel("Duration of tasks", "s", quantiles("zcluster_task_seconds")),
    Panel(
        "Functions that take the time",
        "none",
        (("topk(8, sum by (function) (rate(zcluster_function_seconds_total{}[$__rate_interval])))", "{{function}}"),),
        12,
    ),
    Panel(
        "Entries behind the leader",
        "none",
        (("max by (cluster) (zcluster_log_index{}) - on (cluster) group_right zcluster_applied_index{}", "{{node}}"),),
        12,
    ),
    Panel(
        "Processor, by node",
        "percentunit",
        (("sum by (node, kind) (rate(zcluster_process_cpu_seconds_total{}[$__rate_interval]))", "{{node}} {{kind}}"),),
    ),
    Panel(
        "Memory, by node", "bytes", (("sum by (node, kind) (zcluster_process_memory_bytes{})", "{{node}} {{kind}}"),)
    ),
    Panel("Disk space", "bytes", (("sum by (node, part) (zcluster_disk_bytes{})", "{{node}} {{part}}"),)),
    Panel("Jobs", "none", (("zcluster_jobs{}", "{{queue}} {{state}}"),)),
    Panel("Jobs that end", "ops", (("rate(zcluster_jobs_ended_total{}[$__rate_interval])", "{{queue}} {{state}}"),)),
    Panel("Wait of the oldest due job", "s", (("zcluster_jobs_oldest_due_seconds{}", "{{queue}}"),)),
    Panel("Jobs by function", "none", (("zcluster_job_function_jobs{} > 0", "{{function}} {{state}}"),)),
    Panel("Run time of jobs", "s", quantiles("zcluster_job_run_seconds", "function")),
    Panel("Waiting time of jobs", "s", quantiles("zcluster_job_wait_seconds", "function")),
    Panel("Replicas of services", "none", (("zcluster_service_replicas{}", "{{service}}"),)),
    Panel(
        "Calls of services",
        "ops",
        (
            ("rate(zcluster_service_calls_total{}[$__rate_interval])", "{{service}}"),
            ("rate(zcluster_service_errors_total{}[$__rate_interval])", "{{service}} errors"),
        ),
    ),
    Panel("Latency of services", "s", quantiles("zcluster_service_call_seconds", "service")),
    Panel("Appended records", "ops", (("rate(zcluster_stream_next_offset{}[$__rate_interval])", "{{stream}}"),)),
    Panel("Lag of consumer groups", "none", (("zcluster_group_lag{}", "{{stream}} {{group}}"),)),
    Panel("Size of streams", "bytes", (("zcluster_stream_bytes{}", "{{stream}}"),)),
)


def make_board() -> dict[str, Any]:
    panels = []
    x = y = 0
    for number, panel in enumerate(PANELS, 1):
        if x + panel.width > COLUMNS:
            x, y = 0, y + HEIGHT
        targets = [
            {"refId": chr(ord("A") + i), "expr": query.replace("{}", f"{{{CHOSEN}}}"), "legendFormat": legend}
            for i, (query, legend) in enumerate(panel.queries)
        ]
        named = {"textMode": "name"} if panel.title in ("State", "Leader") else {}
        panels.append(
            {
                "id": number,
                "type": panel.kind,
                "title": panel.title,
                "datasource": {"type": "prometheus", "uid": "${source}"},
                "gridPos": {"x": x, "y": y, "w": panel.width, "h": HEIGHT},
                "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
                "options": named,
                "targets": targets,
            }
        )
        x += panel.width
    source = {"name": "source", "label": "Source", "type": "datasource", "query": "prometheus"}
    cluster = {
        "name": "cluster",
        "label": "Cluster",
        "type": "query",
        "datasource": {"type": "prometheus", "uid": "${source}"},
        "query": "label_values(zcluster_state, cluster)",
        "refresh": 2,
        "includeAll": False,
    }
    return {
        "title": "zcluster",
        "uid": "zcluster",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-30m", "to": "now"},
        "templating": {"list": [source, cluster]},
        "panels": panels,
    }


def unknown_metrics(board: dict[str, Any]) -> set[str]:
    """Return the names in the dashboard's queries that are not metrics."""
    queries = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    queries += [variable["query"] for variable in board["templating"]["list"]]
    there_are = {name for metric in METRICS for name in sample_names(metric)}
    return {name for query in queries for name in re.findall(r"\bzcluster_\w+", query)} - there_are


if __name__ == "__main__":
    board = make_board()
    assert not unknown_metrics(board), unknown_metrics(board)
    BOARD.write_text(json.dumps(board, indent=2) + "\n")
