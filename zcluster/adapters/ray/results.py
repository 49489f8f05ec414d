"""The large results that Ray keeps, and Ray's errors. Tasks and actors share both."""

from __future__ import annotations

from concurrent.futures import CancelledError, Future
from typing import Any, Final

import ray
from ray import exceptions

from zcluster.adapters.calls import kept_outcome
from zcluster.errors import Closed, Error, OverMemory, WorkerDied
from zcluster.release.moved import keep_pickled_names


class ObjectStore:
    """The `Keeper` for all clients of the program's Ray."""

    def fetch(self, reference: Any) -> Future[bytes | BaseException]:
        if not ray.is_initialized():  # a call of Ray would start another one
            raise Closed("Ray was shut down before the program had this large result")
        outcome: Future[bytes | BaseException] = Future()

        def report(ended: Future[Any]) -> None:
            error = ended.exception()
            outcome.set_result(kept_outcome(ended.result()) if error is None else translate(error))

        reference.future().add_done_callback(report)
        return outcome


OBJECT_STORE: Final = ObjectStore()


def translate(error: BaseException) -> BaseException:
    """Return zcluster's error for one of Ray."""
    if isinstance(error, exceptions.TaskCancelledError):
        return CancelledError(str(error))
    if isinstance(error, exceptions.OutOfMemoryError):
        return OverMemory(str(error))
    if isinstance(error, exceptions.WorkerCrashedError | exceptions.NodeDiedError | exceptions.ObjectLostError):
        return WorkerDied(f"every worker that ran the task died: {error}")
    return Error(f"Ray could not run the task: {type(error).__name__}: {error}")


keep_pickled_names(__name__)
