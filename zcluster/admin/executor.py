"""A released import path of `zcluster.Executor`."""

from zcluster.executor import Executor

__all__ = ["Executor"]
