"""An alias of `zcluster.jobs.workflow.run`, kept for programs and pickles that name this path."""

from zcluster.jobs.workflow.run import Child, ChildOptions, Run

__all__ = ["Child", "ChildOptions", "Run"]
