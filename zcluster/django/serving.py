"""The side of `django.tasks` that runs tasks: each task of a project becomes a job function."""

from __future__ import annotations

import pkgutil
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, reset_queries
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.module_loading import module_has_submodule

from zcluster.django.backend import JobsBackend
from zcluster.django.results import as_enqueued, as_json, class_path, job_name, new_result, time_of, update, worker_ids
from zcluster.jobs.definition import JOBS_HOOK, QUEUES_ATTRIBUTE, Function, JobSpec, mark_job, spec_of
from zcluster.jobs.run import current_job


def serve_tasks(module: str) -> None:
    """Set up Django, and let the module of this name provide the project's tasks to `zcluster jobs deploy` and `run`.

    The tasks are those that are imported by then, by the URL configuration, or by a `tasks` module or package of an
    installed app. The job runner serves the `QUEUES` of every `JobsBackend`.

    Raises: ImproperlyConfigured, if `TASKS` has no `JobsBackend` or its settings are wrong.
    """
    if not apps.ready:
        django.setup()
    backends = [backend for backend in task_backends.all() if isinstance(backend, JobsBackend)]
    if not backends:
        raise ImproperlyConfigured('no backend in the setting TASKS has "BACKEND": "zcluster.django.JobsBackend"')
    if problems := [problem.msg for backend in backends for problem in backend.check()]:
        raise ImproperlyConfigured(" ".join(problems))
    _import_tasks()
    queues = sorted({queue for backend in backends for queue in backend.queues})
    vars(sys.modules[module]).update({JOBS_HOOK: job_functions, QUEUES_ATTRIBUTE: queues})


def _import_tasks() -> None:
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            tasks = import_module(f"{app.name}.tasks")
            for each in pkgutil.walk_packages(getattr(tasks, "__path__", []), f"{tasks.__name__}."):
                if not any(part.startswith(("test_", "__")) or part == "tests" for part in each.name.split(".")):
                    import_module(each.name)
    if urls := getattr(settings, "ROOT_URLCONF", None):
        import_module(urls)


def job_functions() -> list[Function]:
    """Return a job function for each imported task. Tasks of other backends count, because `using` can send them."""
    functions: dict[str, Function] = {}
    for module in list(sys.modules.values()):
        for value in list(getattr(module, "__dict__", {}).values()):
            if issubclass(type(value), Task):  # `isinstance` would evaluate lazy objects
                functions.setdefault(job_name(value), _job_function(value))
    return list(functions.values())


@cache
def _job_function(task: Task) -> Function:
    """Wrap a task. If its function is also marked with `zcluster.job`, the options given there apply."""

    def run_task(*args: Any, **kwargs: Any) -> Any:
        return _run(task, args, kwargs)

    spec = spec_of(task.func) or JobSpec(job_name(task))
    return mark_job(run_task, spec._replace(queue=task.queue_name, priority=int(task.priority)))


def _run(task: Task, args: object, kwargs: object) -> Any:
    run, now = current_job(), timezone.now()
    result = new_result(
        as_enqueued(task, run.queue, run.metadata),
        run.id,
        args,
        kwargs,
        status=TaskResultStatus.RUNNING,
        enqueued_at=time_of(run.enqueued_at),
        started_at=now,
        last_attempted_at=now,
        worker_ids=worker_ids(run.attempt),
    )
    with _like_a_request():
        return _call_with_signals(result)


def _call_with_signals(result: TaskResult) -> Any:
    """Call a task. The error of a signal's receiver is logged, and does not change the task's outcome."""
    task = result.task
    sender = type(task.get_backend())
    context = [TaskContext(task_result=result)] if task.takes_context else []
    task_started.send_robust(sender, task_result=result)
    try:
        value = as_json(task.call(*context, *result.args, **result.kwargs))
    except (Exception, SystemExit) as error:  # a workflow that begins to wait raises another kind
        text = "".join(traceback.format_exception(error))
        result.errors.append(TaskError(exception_class_path=class_path(type(error)), traceback=text))
        update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
        task_finished.send_robust(sender, task_result=result)  # inside the handler: Django logs `sys.exc_info()`
        raise
    update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
    task_finished.send_robust(sender, task_result=result)
    return value


@contextmanager
def _like_a_request() -> Iterator[None]:
    """Drop broken and expired database connections before and after a task, as Django does for a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()
