"""`Retry` and `Abort`, and what any exception of a job's function means for the job."""

from typing import Final

from zcluster.base.types import SECOND
from zcluster.jobs import options
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.transitions import Deferred, Raised
from zcluster.jobs.options import Duration

RETRY_AFTER: Final = SECOND
"""The wait of a `Retry` without `after`, if the function has no `backoff`."""


class Retry(Exception):
    """Raise this in a job to run it again later, without using up one of its `retries`.

    Args:
        reason: is shown with the job's earlier attempts.
        after: seconds or a timedelta; by default the function's `backoff`, or a second if it has none.
    """

    def __init__(self, reason: str = "", *, after: Duration | None = None) -> None:
        if isinstance(reason, int | float):
            raise TypeError(f"Retry takes its wait as a keyword: Retry(after={reason!r})")
        super().__init__(reason)
        self.after = after
        if after is not None:
            options.checked_duration("after", after)


class Abort(Exception):
    """Raise this in a job to make it fail now, whatever its `retries` says."""


def outcome_of(
    error: BaseException, spec: JobSpec, *, skipped_frames: int | None = None, final: bool = False
) -> Raised | Deferred:
    """Return the outcome of a run that ended with this exception. The keywords are those of `describe`.

    An exception group, as from a `TaskGroup`, counts as its members: it is retried only if each of them would be.
    """
    errors = members(error)
    retries = [member for member in errors if isinstance(member, Retry)]
    if len(retries) == len(errors):
        return Deferred(max(_wait(retry, spec) for retry in retries), describe(retries[0]).error)
    if spec.retry_on is not None and not isinstance(error, spec.retry_on):
        final = final or not all(isinstance(member, (Retry, *spec.retry_on)) for member in errors)
    final = final or any(isinstance(member, Abort) for member in errors)
    return describe(error, skipped_frames=skipped_frames, final=final)


def members(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group, at any depth, or else the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [member for inner in error.exceptions for member in members(inner)]
    return [error]


def _wait(retry: Retry, spec: JobSpec) -> int:
    """Return the nanoseconds until the next attempt after a `Retry`. This does not wait."""
    after = getattr(retry, "after", None)  # a subclass may not have called the constructor
    return (spec.backoff or RETRY_AFTER) if after is None else options.checked_duration("after", after)
