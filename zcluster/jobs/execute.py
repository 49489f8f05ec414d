"""The task that runs a job: from a claim to an outcome, in a task runner.

Only this process decodes the arguments, so the job runner never depends on their types. The outcome of the function is
always the task's *result*. An exception of the task therefore means that the job did not start, or that its process
was ended.
"""

from __future__ import annotations

import importlib
import os
import pickle
import time
from collections.abc import Callable
from functools import cache, lru_cache, partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from zcluster.errors import StorageError
from zcluster.jobs import logs, rate, records
from zcluster.jobs.definition import Function, hooked_jobs, required_spec
from zcluster.jobs.exceptions import describe
from zcluster.jobs.journal import Journal, Replaced, Suspend, patiently
from zcluster.jobs.presence import Presence, run_mark, runner_mark
from zcluster.jobs.records import INLINE_BYTES_MAX, QueueKeys
from zcluster.jobs.run import Run, current
from zcluster.jobs.transitions import Lost, NotStarted, Outcome, Returned, Suspended
from zcluster.jobs.values import NONE, signature_of
from zcluster.tasks.forks import exit_fork
from zcluster.transport import liveness
from zcluster.types import SECOND

if TYPE_CHECKING:
    from zcluster.api import Client

FRESH_CLAIM: Final = SECOND
"""A run whose claim is older than this checks the store before it starts."""
MARK_POLL_S: Final = 0.005

decode_report: Final = msgspec.msgpack.Decoder(tuple[Outcome, int | None]).decode
"""Decodes the result of a task: the outcome, and the nanoseconds that the function took."""


class Target(NamedTuple):
    """Everything that the runs of one function in one queue have in common.

    Attributes:
        function: the job function, or the module and name under which a hook provides it.
        store: a pickled client.
        directory: the cluster's, for marks of `presence`; empty if there are none.
    """

    function: Function | tuple[str, str]
    queue: str
    runner: str
    store: bytes
    directory: str


def make_task(target: Target) -> Callable[[str, bytes], bytes]:
    """Return the function to submit, which takes a job's id and its claimed record.

    Each job function gets one of its own, because the router learns by function how long tasks take.
    """
    fields = tuple(target)  # a closure of plain tuples is pickled only once

    def run_job(job_id: str, claim: bytes) -> bytes:
        return execute(fields, job_id, claim)

    return run_job


def execute(fields: tuple[Any, ...], job_id: str, claim: bytes) -> bytes:
    """Run a job, and return its outcome for `decode_report`. `fields` are those of a Target."""
    return records.encode(_job_task(fields).run(job_id, claim))


class JobTask:
    """Runs the jobs of one Target in this process. Raises: whatever keeps it from finding the function."""

    def __init__(self, target: Target) -> None:
        function = target.function
        if isinstance(function, tuple):
            module, name = function
            function = hooked_jobs(importlib.import_module(module))[name]
        self._function = function
        self._spec = required_spec(function)
        self._signature = signature_of(function)
        self._keys = QueueKeys(target.queue)
        self._runner = target.runner
        self._runner_mark = runner_mark(target.runner)
        self._connect = partial(_connect, target.store)
        self._presence = _presence(target.directory) if target.directory else None

    def run(self, job_id: str, claim: bytes) -> tuple[Outcome, int | None]:
        presence = self._presence
        if presence is None:
            return self._run(job_id, claim)
        mark = run_mark(self._runner, self._keys.jobs + job_id)
        presence.set(mark)
        try:
            while presence.is_set(mark):  # the process of an earlier attempt is still being killed
                presence.clear(mark)
                time.sleep(MARK_POLL_S * (1 + os.getpid() % 7))
                presence.set(mark)
            return self._run(job_id, claim) if presence.is_set(self._runner_mark) else (NotStarted(), None)
        finally:
            presence.clear(mark)

    def _run(self, job_id: str, claim: bytes) -> tuple[Outcome, int | None]:
        journal = Journal(self._keys, job_id, claim, self._connect)
        try:
            arguments = self._prepare(journal)
        except (Replaced, Suspend):
            return NotStarted(), None
        if not isinstance(arguments, bytes):
            return arguments, None
        began, token = time.monotonic_ns(), current.set(Run(journal))
        try:
            outcome = self._call(journal, arguments)
        finally:
            current.reset(token)
        if isinstance(journal.ending, Suspend):
            outcome = Suspended(journal.ending.wait)
        elif journal.ending is not None:
            outcome = Lost("it was replaced", charged=False)
        return outcome, time.monotonic_ns() - began

    def _prepare(self, journal: Journal) -> bytes | Outcome:
        """Return the job's arguments if the function may be called now, or else the outcome of the run."""
        spec = self._spec
        if time.time_ns() - journal.record.started > FRESH_CLAIM:
            journal.check_claim()
        arguments = journal.record.arguments or journal.get(journal.data.arguments)
        if arguments is None:
            return describe(StorageError("the job's arguments were deleted from the store"), final=True)
        if spec.rate is not None:
            later = patiently(partial(rate.wait_for_start, self._connect().kv, spec.name, spec.rate))
            if later:
                return NotStarted(later)
        # Dask and Ray repeat the task of a lost worker unasked. A new claim counts the attempt and fences the old run.
        if self._presence is None and not journal.start_claim():
            return Lost("its worker was lost", charged=True)
        if not spec.rerun and not journal.begin_once():
            return Lost("an earlier run was interrupted", charged=True)
        return arguments

    def _call(self, journal: Journal, arguments: bytes) -> Outcome:
        forks = liveness.forks
        try:
            args, kwargs = self._signature.decode_arguments(arguments)
            result = self._function(*args, **kwargs)
            if type(result) is CoroutineType:
                import asyncio

                result = asyncio.run(result)
        except BaseException as error:  # after a timeout or a cancellation, the task runner discards this outcome
            if liveness.forks != forks:
                exit_fork(error)
            if journal.ending is not None:
                return Suspended(None)
            outcome = describe(error, skipped_frames=1, final=error is journal.final_error)
            return logs.report_exception(journal, error, outcome, self._spec.retries)
        if liveness.forks != forks:
            exit_fork()
        if result is None:
            return Returned(NONE, journal.has_data)
        try:
            what = f"the result of {self._spec.name}"
            data = self._signature.result.encode(result, what)
            if len(data) > INLINE_BYTES_MAX:
                journal.check_size(data, f"{what} has")
        except Exception as error:  # if it left the task, the job would count as not started, and run again
            return logs.report_exception(journal, error, describe(error, final=True), self._spec.retries)
        return Returned(data, journal.has_data)


@lru_cache(maxsize=1024)
def _job_task(fields: tuple[Any, ...]) -> JobTask:
    return JobTask(Target(*fields))


@cache
def _presence(directory: str) -> Presence | None:
    return Presence.open(directory)


_clients: Final[dict[bytes, Client]] = {}


def _connect(store: bytes) -> Client:
    client = _clients.get(store)
    if client is None or client.closed:
        client = _clients[store] = pickle.loads(store)
    return client
