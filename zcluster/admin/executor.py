"""Stored pickles name this module: `Executor` and its objects, among the globals of a stored function."""

from zcluster.executor import Executor, _reopen

__all__ = ["Executor", "_reopen"]
