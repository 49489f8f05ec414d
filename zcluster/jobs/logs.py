"""A released import path of `zcluster.jobs.workflow.logs`."""

from zcluster.jobs.workflow.logs import JobFilter

__all__ = ["JobFilter"]
