"""Task errors that also derive from errors of `concurrent.futures`. Import them from `zcluster.errors`.

They are defined separately because every process imports `zcluster.errors`, and `concurrent.futures` is slow to import.
"""

from concurrent.futures import BrokenExecutor

from zcluster.errors import Error

try:  # code written for a process pool may expect its error
    from concurrent.futures.process import BrokenProcessPool
except ImportError, RuntimeError:  # the import fails during interpreter shutdown
    BrokenProcessPool = BrokenExecutor  # type: ignore[misc,assignment]


class WorkerDied(Error, BrokenProcessPool):
    """The worker died while running the task, and the task has `rerun=False` or has used up its attempts."""

    exit_code = 10


class OverMemory(WorkerDied, MemoryError):
    """The task exceeded the worker's memory limit and was stopped."""


class InitializerFailed(Error, BrokenProcessPool):
    """The initializer of the executor raised an exception, so its tasks cannot be run."""

    exit_code = 10


class TaskTimeout(Error, TimeoutError):
    """The task ran longer than its `timeout` and was stopped."""

    exit_code = 10


for _error in (WorkerDied, OverMemory, InitializerFailed, TaskTimeout):
    _error.__module__ = "zcluster.errors"
