"""Stored pickles name this module: a `JobFilter` among the log handlers of a named actor."""

from zcluster.jobs.workflow.logs import JobFilter

__all__ = ["JobFilter"]
