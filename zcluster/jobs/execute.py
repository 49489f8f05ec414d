"""The task that runs a job: from a claim to an outcome, in a task runner.

Only this process decodes the arguments, so the job runner never depends on their types. The outcome of the function is
always the task's *result*. An exception of the task therefore means that the job did not start, or that its process
was ended.
"""

from __future__ import annotations

import importlib
import inspect
import os
import pickle
import time
import traceback
from collections.abc import Callable
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from zcluster.errors import TooLarge, WrongType
from zcluster.jobs import rate, records
from zcluster.jobs.definition import Function, hooked_jobs, required_spec
from zcluster.jobs.presence import Presence, run_mark
from zcluster.jobs.records import INLINE_BYTES_MAX, SECOND, JobRecord, QueueKeys
from zcluster.jobs.run import Replaced, Run, current, patiently
from zcluster.jobs.transitions import Lost, NotStarted, Outcome, Raised, Returned, Suspended
from zcluster.jobs.values import NONE, signature_of

if TYPE_CHECKING:
    from zcluster.api import Client

ERROR_LENGTH_MAX: Final = 300
TRACEBACK_LENGTH_MAX: Final = 16_000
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
    return records.encode(_executor(fields).run(job_id, claim))


class Executor:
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
            return self._run(job_id, claim) if presence.is_set(self._runner) else (NotStarted(), None)
        finally:
            presence.clear(mark)

    def _run(self, job_id: str, claim: bytes) -> tuple[Outcome, int | None]:
        record = records.JOB.read(job_id, claim)
        run = Run(self._keys, job_id, claim, record, self._connect)
        try:
            arguments = self._prepare(run, record)
        except Replaced:
            return NotStarted(), None
        except BaseException:
            if run.ending is None:
                raise
            return Suspended(None), None
        if not isinstance(arguments, bytes):
            return arguments, None
        began, token = time.monotonic_ns(), current.set(run)
        try:
            outcome = self._call(run, arguments)
        finally:
            current.reset(token)
        if run.ending is not None:
            outcome = Lost("replaced", False) if isinstance(run.ending, Replaced) else Suspended(run.wait)
        return outcome, time.monotonic_ns() - began

    def _prepare(self, run: Run, record: JobRecord) -> bytes | Outcome:
        """Return the job's arguments if the function may be called now, or else the outcome of the run."""
        spec = self._spec
        if time.time_ns() - record.started > FRESH_CLAIM:
            run.check_claim()
        arguments = record.arguments or patiently(lambda: run.client.kv.get(run.data.arguments))
        if arguments is None:
            run.check_claim()
            return Raised("StorageError: its arguments were deleted", "zcluster.errors.StorageError", final=True)
        if spec.rate is not None:
            later = patiently(partial(rate.wait_for_start, run.client.kv, spec.name, spec.rate))
            if later:
                return NotStarted(later)
        if not spec.rerun and not run.begin_once():
            return Lost("an earlier run was interrupted", charged=True)
        return arguments

    def _call(self, run: Run, arguments: bytes) -> Outcome:
        try:
            args, kwargs = self._signature.decode_arguments(arguments)
            result = self._function(*args, **kwargs)
            if result is not None and inspect.iscoroutine(result):
                import asyncio

                result = asyncio.run(result)
        except BaseException as error:
            if run.ending is not None:
                return Suspended(None)
            if type(error).__module__ == "zcluster.tasks.interrupt":  # a timeout or a cancellation
                raise
            return describe(error)
        if run.ending is not None:
            return Suspended(None)
        try:
            what = f"the result of {self._spec.name}"
            data = NONE if result is None else self._signature.result.encode(result, what)
            return Returned(data if len(data) <= INLINE_BYTES_MAX else run.encode(data, f"{what} has"), run.has_written)
        except (WrongType, TooLarge) as error:
            return describe(error, with_traceback=False, final=True)


def describe(error: BaseException, *, with_traceback: bool = True, final: bool = False) -> Raised:
    """Turn an exception into text that can be stored, whatever the exception holds."""
    kind = type(error)
    try:
        message = str(error)
    except Exception:
        message = "<str() of the exception failed>"
    text = ""
    if with_traceback:
        frames = error.__traceback__
        text = "".join(traceback.format_exception(kind, error, frames.tb_next or frames if frames else None))
    if len(text) > TRACEBACK_LENGTH_MAX:
        text = f"{text[: TRACEBACK_LENGTH_MAX // 2]}\n[...]\n{text[-TRACEBACK_LENGTH_MAX // 2 :]}"
    summary = f"{kind.__name__}: {message}" if message else kind.__name__
    if len(summary) > ERROR_LENGTH_MAX:
        text, summary = text or summary, summary[: ERROR_LENGTH_MAX - 3] + "..."
    return Raised(_storable(summary), f"{kind.__module__}.{kind.__qualname__}", _storable(text), final)


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


@lru_cache(maxsize=1024)
def _executor(fields: tuple[Any, ...]) -> Executor:
    return Executor(Target(*fields))


@cache
def _presence(directory: str) -> Presence | None:
    return Presence.open(directory)


_clients: Final[dict[bytes, Client]] = {}


def _connect(store: bytes) -> Client:
    client = _clients.get(store)
    if client is None or client.closed:
        client = _clients[store] = pickle.loads(store)
    return client
