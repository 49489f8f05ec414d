"""Stored pickles name this module: `on_failure`, among the globals of a stored function."""

from zcluster.jobs.workflow.failure_hooks import on_failure

__all__ = ["on_failure"]
