"""A released import path of `zcluster.jobs.model.definition`."""

from zcluster.jobs.model.definition import JobSpec, job

__all__ = ["JobSpec", "job"]
