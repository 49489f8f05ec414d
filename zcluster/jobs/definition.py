"""Stored pickles name this module: `zcluster.job`, among the globals of a stored function."""

from zcluster.jobs.model.definition import JobSpec, job

__all__ = ["JobSpec", "job"]
