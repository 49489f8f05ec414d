"""Trying one step again, for `run.options(retries=...).step`.

Each try is a call of the step, whose failure is stored. Each back-off is a sleep, so it takes no worker.

Each run would replay all earlier tries. So those after the first TRIES_KEPT are *folded*: each deletes what the one
before it has stored, and a replay skips to the latest. Only the end of the last try has a place in the order of
branches, since the workflow sees no other.

    outcome/folded EPOCH CALL NAME    the number of the try at which a replay goes on. CALL is the first folded one
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypedDict

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import definition, records, transitions
from zcluster.jobs.model.definition import Exceptions, JobSpec
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.records import StepBackoff, Wait
from zcluster.jobs.options import Duration, checked_duration
from zcluster.jobs.retries import outcome_of
from zcluster.jobs.workflow import deadlines, waits
from zcluster.jobs.workflow.journal import LOGGER, setting, step_write
from zcluster.jobs.workflow.steps import StepCall, enclosing_tries
from zcluster.jobs.workflow.time_limits import TimeLimit

if TYPE_CHECKING:
    from zcluster.jobs.workflow.run import Run


class StepOptions(TypedDict, total=False):
    """The keywords of `Run.options` for steps. They mean the same as those of `zcluster.job`."""

    retries: int
    backoff: Duration
    backoff_max: Duration | None
    jitter: float
    retry_on: Exceptions | None
    timeout: Duration | None


DEFAULTS: Final[Mapping[str, Any]] = {"retries": 0, "backoff": 0, "retry_on": None, "backoff_max": None, "jitter": 0}
NAMES: Final = (*DEFAULTS, "timeout")
TRIES_KEPT: Final = 5
DELETIONS_MAX: Final = 50  # they must fit into one transaction of any store


def checked(chosen: Mapping[str, Any]) -> JobSpec:
    """Return a spec with these options.

    Raises:
        InvalidInput, WrongType: A value is not valid, or has no effect.
    """
    values = {**DEFAULTS, **chosen}
    timeout = values.pop("timeout", None)
    spec = JobSpec("", timeout=0 if timeout is None else checked_duration("timeout", timeout))
    return definition.with_retries(spec, **values)


def is_retried(spec: JobSpec, tries: int, error: Exception) -> bool:
    """Return whether another try follows this many, of which the last has raised this exception."""
    outcome = outcome_of(error, spec)
    return isinstance(outcome, transitions.Raised) and not outcome.final and tries <= spec.retries


class RetriedStep:
    """One call of a step with retries. `call` is its first try."""

    _error: transitions.Raised

    def __init__(self, run: Run, call: StepCall, spec: JobSpec, is_async: bool) -> None:
        self._run = run
        self._journal = call.journal
        self._call = call
        self._spec = spec
        self._is_async = is_async
        self._folded = ""  # the name of that outcome, once tries are folded
        self._spent: list[str] = []  # the keys of the previous folded try
        if spec.timeout:
            call.limit = TimeLimit(call.name, spec.timeout / SECOND, is_async, call.journal)
        self._next_try = run._prepare_call(call, is_async)

    @property
    def _tries(self) -> int:
        return self._call.number - self._call.first + 1

    def call(self) -> Any:
        while True:
            with self._trying():
                return self._next_try()
            with self._backing_off() as (name, pause):
                if pause:
                    waits.sleep(self._journal, name, pause)
            self._advance()

    async def call_async(self) -> Any:
        while True:
            with self._trying():
                return await self._next_try()
            with self._backing_off() as (name, pause):
                if pause and not (self._folded and name in self._journal.steps):
                    await self._run._sleep_async(name, pause, is_folded=bool(self._folded))
            self._advance()

    @contextmanager
    def _trying(self) -> Iterator[None]:
        """Surround a try, and suppress its exception if another one is to follow."""
        outer = self._call.tries
        try:
            with setting(enclosing_tries, f"{outer}.{self._tries}" if self._tries > 1 else outer):
                yield
        except Exception as error:
            if not is_retried(self._spec, self._tries, error):
                raise
            self._journal.caught.note_further_try(self._call.name)
            self._error = describe(error)

    @contextmanager
    def _backing_off(self) -> Iterator[tuple[str, int]]:
        """Surround the sleep after a failed try, and yield its name and its nanoseconds."""
        journal = self._journal
        call = self._call
        error = self._error
        name = records.backoff_step(call.name, call.serial)
        pause = transitions.retry_pause(self._spec, self._tries, f"{journal.id} {call.name} {self._tries}".encode())
        failure = journal.outcomes.get(call.failure_name)
        if failure is not None and not failure.at:  # those of this run have no time
            text = "job %r (%s) will try the step %r again in %g s, after try %d: %s"
            LOGGER.warning(text, journal.id, self._run.function, call.name, pause / SECOND, self._tries, error.error)
        self._run._enter()
        sleep_keys = [journal.data.steps + name, journal.data.outcomes + deadlines.outcome_name(Wait(name))]
        journal.leftovers[call.name] += sleep_keys
        inner = {one: journal.leftovers.pop(one, []) for one in self._run._names.free_inside(call.name)}
        if self._folded:
            self._fold(inner)
            self._spent = [*sleep_keys, journal.data.outcomes + call.failure_name]
        until = deadlines.of(journal, Wait(name), pause)
        journal.backoffs[name] = StepBackoff(until, call.name, error.error, error.error_type)
        try:
            yield name, pause
        finally:
            del journal.backoffs[name]

    def _fold(self, inner: Mapping[str, list[str]]) -> None:
        """Let replays go on at the try that has just failed. Delete the one before it, and its inner steps' leftovers.

        Those of a name that has succeeded or was caught stay; see `Call.later_success` and `caught`.
        """
        journal = self._journal
        names = [name for name in inner if name not in journal.steps and not journal.caught.is_marked(name)]
        spent = self._spent + [key for name in names for key in inner[name]]
        if spent:
            write = step_write(journal.data.outcomes + self._folded, "folded", b"%d" % self._call.number)
            deletions = tuple(dict.fromkeys(spent[:DELETIONS_MAX]).items())
            journal.commit(replace(write, expected=journal.get(write.key), others=deletions))

    def _advance(self) -> None:
        """Prepare the next try, or in a replay the latest of the folded ones."""
        names = self._run._names
        name = self._call.name
        call = self._call = dataclasses.replace(self._call, number=self._call.number + 1)
        if not self._folded and self._tries > TRIES_KEPT:
            self._begin_folding()
        if self._folded:
            names.reserve(name, "step")
            call.is_retried = partial(is_retried, self._spec, self._tries)
        else:
            self._run._begin(name, "step")
        names.calls[name] = call.number
        self._next_try = self._run._prepare_call(call, self._is_async)

    def _begin_folding(self) -> None:
        """Fold the tries from this one on, unless release 0.7.0 has made it."""
        journal = self._journal
        call = self._call
        name = f"folded {call.serial} {call.name}"
        if name not in journal.outcomes:
            has_begun = journal.timeline is not None and call.event_name in journal.timeline.history.begun
            if has_begun or call.ended_at() is not None:
                return
            journal.flush_history()
            journal.store_outcome(name, "folded", b"%d" % call.number)
        self._folded = name
        journal.leftovers[call.name].append(journal.data.outcomes + name)
        call.number = int(journal.outcomes[name].value)
