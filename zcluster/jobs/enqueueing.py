"""Stored pickles name this module: `IdTaken`, as the exception of a step."""

from zcluster.jobs.calls.enqueueing import IdTaken

__all__ = ["IdTaken"]
