"""One attempt of a Django task, in the job's process: its signals, and the state that must not reach the next task.

`task_finished` has the status that the job will have: READY if it will be retried. An attempt that is stopped from
outside cannot tell what follows, so it sends none. If the job then fails for good, `announce_stop` sends it.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.tasks import Task, TaskContext, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone, translation

from zcluster.django.results import (
    as_enqueued,
    as_json,
    class_path,
    enqueued_at,
    new_result,
    result_of,
    time_of,
    update,
    worker_ids,
)
from zcluster.errors import OverMemory, TaskTimeout, WorkerDied
from zcluster.jobs.databases.writes import LeftUncommitted
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.info import JobInfo, seconds
from zcluster.jobs.model.records import INLINE_BYTES_MAX
from zcluster.jobs.model.transitions import Raised, is_final
from zcluster.jobs.retries import outcome_of
from zcluster.jobs.values import PLAIN
from zcluster.jobs.workflow.direct import current_job
from zcluster.jobs.workflow.logs import stored_exception
from zcluster.jobs.workflow.uncommitted import WaitInTransaction
from zcluster.tasks import interrupt

STOPS: Final = frozenset(map(class_path, (TaskTimeout, OverMemory, WorkerDied, WaitInTransaction, LeftUncommitted)))
"""A final failure with one of these is announced by `announce_stop` alone, even if the task itself has raised it."""


def run_task(task: Task, spec: JobSpec, args: object, kwargs: object) -> Any:
    """Call a task as the current job, between its signals. Return its value as JSON would give it back."""
    attempt = Attempt(task, spec, args, kwargs)
    with _own_locale():
        attempt.start()
        try:
            value = attempt.storable(task.call(*attempt.args, **attempt.result.kwargs))
        except BaseException as error:
            attempt.fail(error)
            raise
        attempt.succeed(value)
        return value


async def run_async_task(task: Task, spec: JobSpec, args: object, kwargs: object) -> Any:
    """Await a task on the process's own event loop. Signals belong to the ORM's thread."""
    attempt = Attempt(task, spec, args, kwargs)
    with _own_locale():
        await sync_to_async(attempt.start)()
        try:
            value = attempt.storable(await task.acall(*attempt.args, **attempt.result.kwargs))
        except BaseException as error:
            this = asyncio.current_task()
            is_stopped = isinstance(error, asyncio.CancelledError) and this is not None and this.cancelling()
            if not is_stopped and not isinstance(error, GeneratorExit):
                await sync_to_async(attempt.fail)(error)
            raise
        await sync_to_async(attempt.succeed)(value)
        return value


@contextmanager
def _own_locale() -> Iterator[None]:
    """Undo a task's `activate` of a language or a time zone."""
    with translation.override(translation.get_language()), timezone.override(timezone.get_current_timezone()):
        yield


class Attempt:
    """Sends the signals of the current job. The error of a receiver is logged, and does not change the outcome.

    Attributes:
        args: the positional arguments of the task's function, with the context if it takes one.
    """

    def __init__(self, task: Task, spec: JobSpec, args: object, kwargs: object) -> None:
        run = current_job()
        self._spec = spec
        self._journal = run._journal
        self.result = new_result(
            as_enqueued(task, run.queue, run.metadata),
            run.id,
            args,
            kwargs,
            status=TaskResultStatus.RUNNING,
            enqueued_at=enqueued_at(run.metadata, run.enqueued_at),
            started_at=time_of(seconds(self._journal.record.first_started)),
            last_attempted_at=time_of(seconds(self._journal.record.started)),
            worker_ids=worker_ids(run.attempt),
        )
        context = [TaskContext(task_result=self.result)] if self.result.task.takes_context else []
        self.args = [*context, *self.result.args]
        self._sender = type(self.result.task.get_backend())

    def start(self) -> None:
        task_started.send_robust(self._sender, task_result=self.result)

    def storable(self, value: object) -> Any:
        """Return a task's value as it will be stored.

        Raises:
            Exception: Whatever would make the job fail after `succeed`.
        """
        value, subject = as_json(value), f"the result of {self._spec.name}"
        try:
            data = PLAIN.encode(value, subject)
            if len(data) > INLINE_BYTES_MAX:
                self._journal.check_size(data, f"{subject} has")
        except Exception as error:
            self._journal.final_error = error
            raise
        return value

    def succeed(self, value: object) -> None:
        """Mark the result as successful, and send `task_finished` unless the run waits, is replaced or is stopped."""
        update(self.result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
        self._finish(announce=self._journal.ending is None and not interrupt.requested)

    def fail(self, error: BaseException) -> None:
        """Report a failed attempt. Call this while handling the exception, because Django logs `sys.exc_info()`."""
        if self._journal.ending is not None or interrupt.requested:  # a workflow waits, or it is stopped
            self._finish(announce=False)
            return
        outcome = outcome_of(error, self._spec, final=error is self._journal.final_error)
        is_last = isinstance(outcome, Raised) and is_final(self._journal.record, outcome, self._spec.retries)
        if isinstance(outcome, Raised):
            text = "".join(traceback.format_exception(error))
            self.result.errors.append(TaskError(exception_class_path=outcome.error_type, traceback=text))
        if is_last:
            update(self.result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
        else:
            update(self.result, status=TaskResultStatus.READY)
        self._finish(announce=not is_last or class_path(type(error)) not in STOPS)

    def _finish(self, announce: bool) -> None:
        if announce:
            task_finished.send_robust(self._sender, task_result=self.result)


def announce_stop(task: Task, info: JobInfo) -> None:
    """Send `task_finished` for a job that has failed for good with one of the STOPS."""
    result = result_of(task, info)
    try:
        raise stored_exception(info.error, info.error_type, info.traceback)
    except Exception:
        task_finished.send_robust(type(result.task.get_backend()), task_result=result)
