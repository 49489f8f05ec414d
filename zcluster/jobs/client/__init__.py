"""The facades of `jobs.calls`: `blocking` for threads, and `aio` for coroutines. Both use `task_calls`."""

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.client.blocking import Job, Jobs

__all__ = ["Job", "Jobs"]  # programs and pickles name them by this package

if not TYPE_CHECKING:
    __getattr__ = _import_on_use(__name__, dict.fromkeys(__all__, ".blocking"))
