"""The side of `django.tasks` that runs tasks: each task of a project becomes a job function."""

from __future__ import annotations

import inspect
import pkgutil
import sys
from functools import cache, partial
from importlib import import_module
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, task_backends
from django.utils.module_loading import module_has_submodule

from zcluster.django.attempts import STOPS, announce_stop, run_async_task, run_task
from zcluster.django.backend import JobsBackend
from zcluster.django.results import job_name
from zcluster.jobs.model.definition import JOBS_HOOK, QUEUES_ATTRIBUTE, Function, JobSpec, defined, mark_job, spec_of
from zcluster.jobs.model.info import JobInfo
from zcluster.jobs.model.records import HOOK_PREFIX
from zcluster.jobs.model.shell_arguments import ANNOTATED_ATTRIBUTE
from zcluster.jobs.workflow.failure_hooks import on_failure


def serve_tasks(module: str) -> None:
    """Set up Django, and let the module of this name provide the project's tasks to `zcluster deploy` and `jobs run`.

    The tasks are those that are imported by then, by the URL configuration, or by a `tasks` module or package of an
    installed app. The job runner serves the `QUEUES` of every `JobsBackend`.

    Raises:
        ImproperlyConfigured: `TASKS` has no `JobsBackend`, or its settings are wrong.
    """
    if not apps.ready:
        django.setup()
    backends = [backend for backend in task_backends.all() if isinstance(backend, JobsBackend)]
    if not backends:
        raise ImproperlyConfigured('no backend in the setting TASKS has "BACKEND": "zcluster.django.JobsBackend"')
    problems: list[str] = []
    for backend in backends:
        problems.extend(problem.msg for problem in backend.check())
    if problems:
        raise ImproperlyConfigured(" ".join(problems))
    _import_tasks()
    on_failure(task_finished)
    queues: set[str] = set()
    for backend in backends:
        queues.update(backend.queues)
    vars(sys.modules[module]).update({JOBS_HOOK: job_functions, QUEUES_ATTRIBUTE: sorted(queues)})


def _import_tasks() -> None:
    """Import the `tasks` modules of the installed apps, without their tests, and the URL configuration."""
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            tasks = import_module(f"{app.name}.tasks")
            for each in pkgutil.walk_packages(getattr(tasks, "__path__", []), f"{tasks.__name__}."):
                if not any(part.startswith(("test_", "__")) or part == "tests" for part in each.name.split(".")):
                    import_module(each.name)
    urls = getattr(settings, "ROOT_URLCONF", None)
    if urls:
        import_module(urls)


def job_functions() -> list[Function]:
    """Return a job function for each imported task, and the project's other functions with `@zcluster.job`.

    Tasks of other backends count, because `using` can send them.
    """
    tasks = {name: _job_function(task) for name, task in _imported_tasks().items()}
    others = {name: function for name, function in defined.items() if not name.startswith(HOOK_PREFIX)}
    return list((others | tasks).values())


def _imported_tasks() -> dict[str, Task]:
    """Return the tasks by the names of their job functions."""
    tasks: dict[str, Task] = {}
    for module in list(sys.modules.values()):
        for value in list(getattr(module, "__dict__", {}).values()):
            if issubclass(type(value), Task):  # `isinstance` would evaluate lazy objects
                tasks.setdefault(job_name(value), value)
    return tasks


def task_finished(info: JobInfo) -> None:
    """Send Django's signal for a failed task whose own process could not. This name appears in listings of jobs."""
    if info.error_type not in STOPS:
        return
    task = _imported_tasks().get(info.function)
    if task is not None:
        announce_stop(task, info)


@cache
def _job_function(task: Task) -> Function:
    """Wrap a task. If its function is also marked with `zcluster.job`, the options given there apply."""
    spec = spec_of(task.func) or JobSpec(job_name(task))

    def call(*args: Any, **kwargs: Any) -> Any:
        return run_task(task, spec, args, kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await run_async_task(task, spec, args, kwargs)

    function = call_async if inspect.iscoroutinefunction(task.func) else call
    setattr(function, ANNOTATED_ATTRIBUTE, partial(task.func, None) if task.takes_context else task.func)
    return mark_job(function, spec._replace(queue=task.queue_name, priority=int(task.priority)))
