"""Stored pickles name this module: `current_job`, among the globals of a stored function."""

from zcluster.jobs.workflow.direct import current_job
from zcluster.jobs.workflow.run import Child, ChildOptions, Run

__all__ = ["Child", "ChildOptions", "Run", "current_job"]
