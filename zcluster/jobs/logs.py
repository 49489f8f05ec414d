"""An alias of `zcluster.jobs.workflow.logs`, kept for programs that import this path."""

from zcluster.jobs.workflow.logs import JobFilter

__all__ = ["JobFilter"]
