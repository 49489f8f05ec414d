"""An alias of `zcluster.jobs.model.definition`, kept for programs and pickles that name this path."""

from zcluster.jobs.model.definition import JobSpec, job

__all__ = ["JobSpec", "job"]
