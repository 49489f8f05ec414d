"""An alias of `zcluster.jobs.workflow.uncommitted`, kept for programs and pickles that name this path."""

from zcluster.jobs.workflow.uncommitted import WaitInTransaction

__all__ = ["WaitInTransaction"]
