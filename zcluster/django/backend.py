"""`JobsBackend`: the side of `django.tasks` that enqueues tasks and looks up their results."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.tasks import Task, TaskResult
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.module_loading import import_string

from zcluster.django.results import as_json, job_name, metadata_of, new_result, result_of, time_of, update
from zcluster.errors import InvalidInput, NotRunning, UnknownJob, WrongCluster, WrongType
from zcluster.jobs.client.blocking import Jobs
from zcluster.jobs.model.django_tasks import PATH
from zcluster.jobs.model.info import JobInfo
from zcluster.jobs.model.records import encode
from zcluster.jobs.model.request import Options
from zcluster.jobs.options import checked_queue
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow.children import ChildCall
from zcluster.lazy import LazyClient

OPTIONS: Final = ("CLUSTER",)

_clients: Final[dict[object, LazyClient]] = {}
"""Django makes a backend for each thread and each async request, so the clients are shared by the whole process."""


class JobsBackend(BaseTaskBackend):  # type: ignore[misc]
    """Stores each task as a durable job. Name it as a `BACKEND` in the setting `TASKS`.

    Its only option, `CLUSTER`, is the argument of `zcluster.connect`. The backend connects on first use.

    Results:
    * `errors` has the last 20 failed attempts, and in a signal only the current one. Only an unsuccessful task's latest
      error has a full traceback. A cancelled task is FAILED with `JobCancelled`.
    * `worker_ids` has one placeholder for each attempt.

    Signals:
    * `task_enqueued` is sent in the enqueueing process, at the call and so before any commit.
    * `task_started` and `task_finished` are sent in the job's process, for each attempt. A receiver's exception is only
      logged.
    * The status in `task_finished` is READY if the task will be retried. After a timeout or a lost process, only a
      final failure sends the signal. A cancellation sends none.

    A task of this backend may also be passed to `client.jobs.enqueue` or `enqueue_many`. That gives the same job as its
    own `enqueue`, in that client's store. The client's `options` replace the task's queue, priority and `run_after`. If
    the task also has `@zcluster.job`, and you use `id`, `unique` or `key`, pass it in the same way everywhere. These
    options apply within one queue, and the task's name or `func` can lead to another queue than the task itself.

    A language or time zone that a task activates ends with the task. `manage.py check` reports unknown options
    (zcluster.E001) and invalid queue names (zcluster.E002), without connecting.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if problem := _queue_problem(task.queue_name):
            raise InvalidTask(problem)

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store the task, whether or not a database transaction is open. The task is durable when this returns."""
        self.validate_task(task)
        result = new_result(task, uuid.uuid4().hex, as_json(args), as_json(kwargs))
        metadata = metadata_of(task)
        with self._jobs() as jobs:
            jobs.options(
                id=result.id,
                queue=task.queue_name,
                priority=int(task.priority),
                at=task.run_after and task.run_after.timestamp(),
                metadata=metadata,
            ).enqueue(job_name(task), *result.args, **result.kwargs)
        update(result, enqueued_at=time_of(metadata["enqueued_at"]))
        task_enqueued.send(type(self), task_result=result)
        return result

    def child_call(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], chosen: Options) -> ChildCall:
        """Return a task as the call of a job, for `Run.enqueue` and `Jobs.enqueue`.

        Args:
            chosen: the job's options, which replace the task's own.

        Raises:
            InvalidTask: Django does not allow the queue or the priority.
        """
        task = task.using(queue_name=chosen.queue or None, priority=chosen.priority)
        chosen = chosen.updated({"queue": task.queue_name, "priority": int(task.priority)})
        if task.run_after is not None and not chosen.delay and not chosen.at:
            chosen = chosen.updated({"at": task.run_after.timestamp()})
        metadata = metadata_of(task)
        if chosen.metadata:
            metadata = decode_plain(chosen.metadata) | metadata
        json_args = as_json(args)
        json_kwargs = as_json(kwargs)

        def announce(job_id: str) -> None:
            result = new_result(task, job_id, json_args, json_kwargs, enqueued_at=time_of(metadata["enqueued_at"]))
            task_enqueued.send_robust(type(self), task_result=result)

        return ChildCall(job_name(task), json_args, json_kwargs, chosen._replace(metadata=encode(metadata)), announce)

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current result of the task with this id.

        Raises:
            TaskResultDoesNotExist: No such job is kept.
            ImportError: The task's function has been removed or renamed.
        """
        with self._jobs() as jobs:
            try:
                info = jobs.get(result_id).info(reveal=True)
            except UnknownJob, InvalidInput, WrongType:  # an id often comes from a URL
                raise TaskResultDoesNotExist(result_id) from None
        return result_of(self._task_of(info), info)

    def _task_of(self, info: JobInfo) -> Task:
        """Import the task that a job calls. Raise TaskResultDoesNotExist if the job is not known to be a task's."""
        if PATH in info.metadata:
            task = import_string(info.metadata[PATH])
            if isinstance(task, Task):
                return task
            return self.task_class(func=task, backend=self.alias, queue_name=info.queue)  # from `a = task(b)`
        path = info.function.replace(":", ".")  # a job from a schedule or from `zcluster jobs enqueue` has no metadata
        if info.attempt or _is_own_module(path.rpartition(".")[0]):  # a caller of the gateway may have chosen the name
            with suppress(ImportError):
                task = import_string(path)
                if isinstance(task, Task):
                    return task
        raise TaskResultDoesNotExist(info.id)

    def check(self, **kwargs: object) -> list[checks.CheckMessage]:
        """Check the settings. The cluster need not run, or `migrate` and `collectstatic` would depend on it."""
        known = ", ".join(OPTIONS)
        problems = {
            "E001": [f"{name!r} is not an option; use {known}" for name in self.options if name not in OPTIONS],
            "E002": [problem for queue in sorted(self.queues, key=str) if (problem := _queue_problem(queue))],
        }
        return [
            checks.Error(f"TASKS[{self.alias!r}]: {text}.", id=f"zcluster.{code}")
            for code, texts in problems.items()
            for text in texts
        ]

    @contextmanager
    def _jobs(self) -> Iterator[Jobs]:
        """Yield the `jobs` of this process's shared client. Drop that client if its cluster is gone or replaced."""
        cluster = self.options.get("CLUSTER")
        client = _clients.get(cluster) or _clients.setdefault(cluster, LazyClient(cluster))
        try:
            yield client.jobs
        except NotRunning, WrongCluster:  # the next call may find a new cluster of that name
            if _clients.pop(cluster, None) is client:
                client.close()
            raise


def _is_own_module(module: str) -> bool:
    """Return whether a module has been imported, or holds the tasks of an installed application."""
    packages = tuple(f"{app.name}.tasks." for app in apps.get_app_configs())
    return module in sys.modules or f"{module}.".startswith(packages)


def _queue_problem(queue: object) -> str | None:
    try:
        checked_queue(queue)
    except InvalidInput as error:
        return str(error)
    return None
