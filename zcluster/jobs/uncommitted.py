"""A released import path of `zcluster.jobs.workflow.uncommitted`."""

from zcluster.jobs.workflow.uncommitted import WaitInTransaction

__all__ = ["WaitInTransaction"]
