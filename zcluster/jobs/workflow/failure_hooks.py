"""`on_failure`: a hook that is called for each job that has failed for good.

A hook is called by a job of its own, which the job runner stores in the same transaction as the failure; see
`transitions.with_hooks`. So the call has the guarantees of any job. That job carries a copy of the failed record,
because the original may have been retried by the time the hook runs.
"""

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from zcluster.base.signatures import read_signature
from zcluster.base.types import SECOND
from zcluster.errors import Conflict, InvalidInput, UnknownJob, WrongType
from zcluster.jobs.model import definition, records
from zcluster.jobs.model.definition import Function, JobSpec
from zcluster.jobs.model.info import JobInfo, job_info
from zcluster.jobs.workflow.direct import current_job
from zcluster.jobs.workflow.journal import patiently

RETRIES: Final = 8
BACKOFF: Final = 5 * SECOND
"""A hook that raises an exception is tried again for about twenty minutes."""
DATA_FIELDS: Final = ("args", "kwargs", "progress", "steps", "attempts")
TIMEOUT: Final = 600 * SECOND

_hooks: Final[dict[str, Function]] = {}
"""The job functions that call this program's hooks, by name."""


def on_failure[H: Callable[[JobInfo], object]](hook: H) -> H:
    """Register a function that gets the `JobInfo` of each job that fails for good, at least once. It may be async.

    That includes jobs that time out or lose their process. It applies to the job runners that this program starts
    afterwards.

    The hook sees hidden arguments. Its call is a job, `on_failure:MODULE:NAME`, which goes first in the same queue.
    That job has 8 retries over about twenty minutes, and on a cluster a timeout of ten minutes. It is deleted when it
    is done. If it fails for good, it stays and calls no hook.

    Raises:
        WrongType: The hook is not a function, or is a generator.
        InvalidInput: The hook cannot be called with one argument.
        Conflict: The hook is a lambda with the same name as an earlier hook.
    """
    if not inspect.isfunction(hook) or inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
        raise WrongType(f"on_failure decorates a function that is not a generator, unlike {hook!r}")
    try:
        read_signature(hook).bind(None)
    except TypeError as error:
        raise InvalidInput(f"on_failure calls {hook.__name__} with one argument, a JobInfo: {error}") from None
    name = records.HOOK_PREFIX + definition.default_name(hook)
    if hook.__name__ == "<lambda>" and name in _hooks:
        raise Conflict("two hooks of on_failure are lambdas, so they have the same name; use def")
    spec = JobSpec(name, retries=RETRIES, backoff=BACKOFF, timeout=TIMEOUT, keep=0, hide_arguments=True)
    _hooks[name] = definition.mark_job(_caller(hook), spec)
    return hook


def job_functions() -> list[Function]:
    """Return the job functions that call this program's hooks."""
    return list(_hooks.values())


def _caller(hook: Callable[[JobInfo], object]) -> Function:
    """Return the job function that calls a hook with the failed job's `JobInfo`, and discards the hook's result."""

    def call_hook(queue: str, job_id: str, value: bytes, traceback: bytes) -> Any:
        result = hook(_info(queue, job_id, value, traceback))
        return _discard_result(result) if inspect.isawaitable(result) else None

    return call_hook


async def _discard_result(awaitable: Any) -> None:
    await awaitable


def _info(queue: str, job_id: str, value: bytes, traceback: bytes) -> JobInfo:
    """Describe the job as it failed. What its record does not hold comes from the store, if the job is still there."""
    failed = job_info(queue, job_id, records.JOB.read(job_id, value))
    with suppress(UnknownJob):
        stored = patiently(lambda: current_job().client.jobs.get(job_id, queue).info(reveal=True))
        if stored.enqueued_at == failed.enqueued_at:
            failed = replace(failed, **{name: getattr(stored, name) for name in DATA_FIELDS})
        if stored.ended_at == failed.ended_at and not traceback:  # it was stored before the compensations ran
            return replace(failed, traceback=stored.traceback)
    return replace(failed, traceback=traceback.decode(errors="replace"))
