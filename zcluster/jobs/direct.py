"""Stored pickles name this module: `current_job`, among the globals of a stored function."""

from zcluster.jobs.workflow.direct import current_job

__all__ = ["current_job"]
