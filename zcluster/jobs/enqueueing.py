"""An alias of `zcluster.jobs.calls.enqueueing`, kept for programs and pickles that name this path."""

from zcluster.jobs.calls.enqueueing import IdTaken

__all__ = ["IdTaken"]
