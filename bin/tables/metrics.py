"""The table of metrics, from their catalog."""

from __future__ import annotations

from tables.markdown import table
from zcluster.metrics.catalog import METRICS, sample_names


def metric_table() -> str:
    rows = []
    for name, metric in METRICS.items():
        labels = "{" + ",".join(metric.labels) + "}" if metric.labels else ""
        rows.append((f"`{sample_names(name)[0]}{labels}`", metric.help))
    return table(("metric and labels", "meaning"), rows)


TABLES = {("docs/reference/metrics.md", "metrics"): metric_table}
