"""Conversions between Django's tasks and results, and zcluster's jobs.

A job's metadata holds what its record lacks: the backend's alias, the task's import path, the options of `using`, and
the time that `enqueue` has reported.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils.json import normalize_json

from zcluster.errors import JobCancelled
from zcluster.jobs.model.definition import module_name, spec_of
from zcluster.jobs.model.django_tasks import PATH
from zcluster.jobs.model.info import JobInfo

_STATUSES: Final = {
    "waiting": TaskResultStatus.READY,
    "running": TaskResultStatus.RUNNING,
    "done": TaskResultStatus.SUCCESSFUL,
    "failed": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}


def job_name(task: Task) -> str:
    """Return the name of the job function that runs a task."""
    spec = spec_of(task.func)
    if spec is not None:
        return spec.name
    return f"{module_name(task.func.__module__)}:{task.func.__qualname__}"


def metadata_of(task: Task) -> dict[str, Any]:
    """Return the metadata of a task's job. `jobs.django_tasks` lists its keys, which a child does not inherit."""
    return {
        PATH: task.module_path,
        "enqueued_at": time.time(),
        "backend": task.backend,
        "priority": int(task.priority),
        "takes_context": task.takes_context,
        "run_after": task.run_after and task.run_after.timestamp(),
    }


def as_enqueued(task: Task, queue: str, metadata: Mapping[str, Any]) -> Task:
    """Return a task with the options that it was enqueued with. A scheduled job has no metadata."""
    if PATH not in metadata:
        return task
    options = {name: metadata[name] for name in ("backend", "priority", "takes_context")}
    return replace(task, queue_name=queue, run_after=time_of(metadata["run_after"]), **options)


def enqueued_at(metadata: Mapping[str, Any], created_at: float) -> datetime | None:
    """Return when a task was enqueued. The metadata's time is preferred, since `enqueue` has reported that one."""
    if PATH not in metadata:
        return time_of(created_at)
    return time_of(metadata.get("enqueued_at", created_at))


def time_of(seconds: float | None) -> datetime | None:
    """Convert seconds since 1970 to a time of the kind that `timezone.now` returns."""
    if seconds is None:
        return None
    zone = UTC if settings.USE_TZ else None
    return datetime.fromtimestamp(seconds, zone)


def as_json(value: object) -> Any:
    """Return a value as it comes back from JSON, in which a member of `TextChoices` is a plain string.

    Raises:
        TypeError, ValueError: The value has no form in JSON.
    """
    return json.loads(json.dumps(normalize_json(value)))


def worker_ids(attempts: int) -> list[str]:
    """Return a placeholder for each attempt. Django counts attempts by this list, and a job keeps no workers."""
    return ["zcluster"] * attempts


def class_path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def new_result(task: Task, job_id: str, args: object, kwargs: object, **fields: Any) -> TaskResult:
    """Make the result of a task that has not started, with `fields` in place of those defaults."""
    times = dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at"))
    defaults = {"status": TaskResultStatus.READY, "errors": [], "worker_ids": [], **times}
    return TaskResult(task=task, id=job_id, args=args, kwargs=kwargs, backend=task.backend, **defaults | fields)


def update(result: TaskResult, **fields: object) -> None:
    """Change a result, which is a frozen dataclass, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def result_of(task: Task, info: JobInfo) -> TaskResult:
    """Return Django's result for the job of a task, from the job's description."""
    result = new_result(
        as_enqueued(task, info.queue, info.metadata),
        info.id,
        info.args,
        info.kwargs,
        status=_STATUSES[info.state],
        enqueued_at=enqueued_at(info.metadata, info.enqueued_at),
        started_at=time_of(info.first_started_at),
        last_attempted_at=time_of(info.started_at),
        finished_at=time_of(info.ended_at),
        errors=_errors(info),
        worker_ids=worker_ids(info.attempt),
    )
    update(result, _return_value=info.result)
    return result


def _errors(info: JobInfo) -> list[TaskError]:
    """Return a job's errors for Django. A job keeps the traceback of its last error only, until it is done."""
    earlier = [one for one in info.attempts if one.error_type]
    if info.error_type and earlier and earlier[-1].error == info.error:
        earlier.pop()  # the last error is added below, with its traceback
    errors = [TaskError(exception_class_path=one.error_type, traceback=f"{one.error}\n") for one in earlier]
    if info.error_type:
        errors.append(TaskError(exception_class_path=info.error_type, traceback=info.traceback or info.error))
    if info.state == "cancelled":
        errors.append(TaskError(exception_class_path=class_path(JobCancelled), traceback="The job was cancelled.\n"))
    return errors
