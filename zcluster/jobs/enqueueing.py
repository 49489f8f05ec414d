"""A released import path of `zcluster.jobs.calls.enqueueing`."""

from zcluster.jobs.calls.enqueueing import IdTaken

__all__ = ["IdTaken"]
