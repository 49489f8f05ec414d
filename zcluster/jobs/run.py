"""A released import path of `zcluster.jobs.workflow.run`."""

from zcluster.jobs.workflow.run import Child, ChildOptions, Run

__all__ = ["Child", "ChildOptions", "Run"]
