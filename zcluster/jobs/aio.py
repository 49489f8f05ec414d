"""Stored pickles name this module: the handle of a job in a `Dict`, for example."""

from zcluster.jobs.client.aio import AsyncJob, AsyncJobs

__all__ = ["AsyncJob", "AsyncJobs"]
