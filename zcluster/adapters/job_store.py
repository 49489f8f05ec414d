"""The store that a plain `connect()` reaches inside a job on Dask or Ray.

A cluster's processes find their cluster through a variable of the environment. A worker of Dask serves many programs in
one process, so there the store comes with each call. A store is given as a pickled client.

The store also holds in the job's threads, in `on_start` and during the module's import, but not in a child process.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from zcluster.errors import Conflict

NO_JOB: Final = b""

_of_call: Final[ContextVar[bytes | None]] = ContextVar("zcluster.job_store", default=None)
_of_running_jobs: Final[list[bytes]] = []


@contextmanager
def using(store: bytes) -> Iterator[None]:
    """Surround a call on a worker, including the imports that it causes. A plain task has NO_JOB."""
    token = _of_call.set(store)
    if store:
        _of_running_jobs.append(store)
    try:
        yield
    finally:
        if store:
            _of_running_jobs.remove(store)
        _of_call.reset(token)


def current() -> bytes:
    """Return the store of the calling job, or NO_JOB. A thread that no call owns gets that of the running jobs.

    Raises:
        Conflict: The caller is such a thread, and the running jobs have different stores.
    """
    store = _of_call.get()
    if store is not None:
        return store
    if not _of_running_jobs:
        return NO_JOB
    stores = set(_of_running_jobs)
    if len(stores) > 1:
        raise Conflict(
            "this worker runs jobs of several stores, so connect() cannot choose one for a new thread; "
            "pass it zcluster.current_job().client"
        )
    return next(iter(stores), NO_JOB)
