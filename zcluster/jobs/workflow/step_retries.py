"""Trying one step again, for `run.options(retries=...).step`.

Each try is a call of the step, whose failure is stored. Each back-off is a sleep, so it takes no worker.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, TypedDict

from zcluster.jobs.model import definition, transitions
from zcluster.jobs.model.definition import Exceptions, JobSpec
from zcluster.jobs.options import Duration
from zcluster.jobs.retries import outcome_of
from zcluster.jobs.workflow.steps import enclosing_tries

if TYPE_CHECKING:
    from zcluster.jobs.workflow.run import Run


class StepOptions(TypedDict, total=False):
    """The keywords of `Run.options` for steps. They mean the same as those of `zcluster.job`."""

    retries: int
    backoff: Duration
    backoff_max: Duration | None
    jitter: float
    retry_on: Exceptions | None


DEFAULTS: Final[Mapping[str, Any]] = {"retries": 0, "backoff": 0, "retry_on": None, "backoff_max": None, "jitter": 0}


def checked(chosen: Mapping[str, Any]) -> JobSpec:
    """Return a spec with these options.

    Raises:
        InvalidInput, WrongType: A value is not valid, or has no effect.
    """
    return definition.with_retries(JobSpec(""), **{**DEFAULTS, **chosen})


class RetriedStep:
    """One call of a step with retries.

    Args:
        prepare: reserves the step's name for a try, and returns the function that makes that try.
    """

    def __init__(self, run: Run, name: str, spec: JobSpec, prepare: Callable[[], Callable[[], Any]]) -> None:
        self._run = run
        self._name = name
        self._spec = spec
        self._prepare = prepare
        self._next_try = prepare()  # as for any step, the name is reserved at the call

    def call(self) -> Any:
        for number in itertools.count(1):
            with self._trying(number):
                return self._next_try()
            self._run._back_off(self._name, self._pause(number))
            self._next_try = self._prepare()
        raise AssertionError

    async def call_async(self) -> Any:
        for number in itertools.count(1):
            with self._trying(number):
                return await self._next_try()
            await self._run._back_off_async(self._name, self._pause(number))
            self._next_try = self._prepare()
        raise AssertionError

    @contextmanager
    def _trying(self, number: int) -> Iterator[None]:
        """Surround a try, and suppress its exception if another one is to follow."""
        token = enclosing_tries.set(f"{enclosing_tries.get()}.{number}" if number > 1 else enclosing_tries.get())
        try:
            yield
        except Exception as error:
            outcome = outcome_of(error, self._spec)
            if not isinstance(outcome, transitions.Raised) or outcome.final or number > self._spec.retries:
                raise
        finally:
            with suppress(ValueError):  # an abandoned coroutine is closed in another context
                enclosing_tries.reset(token)

    def _pause(self, failures: int) -> int:
        return transitions.retry_pause(self._spec, failures, f"{self._run.id} {self._name} {failures}".encode())
