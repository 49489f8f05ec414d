"""Stored pickles name this module: `Executor`, among the globals of a stored function."""

from zcluster.executor import Executor

__all__ = ["Executor"]
