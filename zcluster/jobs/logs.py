"""An alias of `zcluster.jobs.runner.logs`, kept for programs that import this path."""

from zcluster.jobs.runner.logs import JobFilter

__all__ = ["JobFilter"]
