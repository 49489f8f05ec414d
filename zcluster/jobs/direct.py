"""An alias of `zcluster.jobs.workflow.direct`, kept for programs and pickles that name this path."""

from zcluster.jobs.workflow.direct import current_job

__all__ = ["current_job"]
