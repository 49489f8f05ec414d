"""A released import path of `zcluster.jobs.workflow.direct`."""

from zcluster.jobs.workflow.direct import current_job

__all__ = ["current_job"]
