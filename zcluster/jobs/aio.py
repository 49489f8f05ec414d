"""A released import path of `zcluster.jobs.client.aio`."""

from zcluster.jobs.client.aio import AsyncJob, AsyncJobs

__all__ = ["AsyncJob", "AsyncJobs"]
