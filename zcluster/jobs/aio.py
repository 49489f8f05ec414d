"""An alias of `zcluster.jobs.client.aio`, kept for programs and pickles that name this path."""

from zcluster.jobs.client.aio import AsyncJob, AsyncJobs

__all__ = ["AsyncJob", "AsyncJobs"]
