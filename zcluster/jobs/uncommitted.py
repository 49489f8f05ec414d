"""Stored pickles name this module: `WaitInTransaction`, as the exception of a step."""

from zcluster.jobs.workflow.uncommitted import WaitInTransaction

__all__ = ["WaitInTransaction"]
