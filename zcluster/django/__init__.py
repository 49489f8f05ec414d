"""A backend for `django.tasks` (Django 6) that stores and runs tasks as durable jobs. See docs/frameworks.md.

    backend   `JobsBackend`, in the web process: enqueueing, and looking up results
    serving   `serve_tasks`, in the job runner: finding a project's tasks
    attempts  running one attempt of a task, and sending Django's signals for it
    results   how a task is named as a job, and how a job is shown as a `TaskResult`

Django is imported only when `JobsBackend` or `serve_tasks` is used.
"""

from __future__ import annotations

from importlib import import_module

from zcluster import _import_on_use

TYPE_CHECKING = False  # see zcluster/__init__.py
if TYPE_CHECKING:
    from zcluster.django.backend import JobsBackend
    from zcluster.django.serving import serve_tasks

__all__ = ["JobsBackend", "serve_tasks"]
_MODULES = {"JobsBackend": ".backend", "serve_tasks": ".serving"}


def _require_django() -> None:
    try:
        import_module("django.tasks")
    except ModuleNotFoundError as error:
        raise ImportError(f"zcluster.django needs Django 6 or newer ({error}): pip install django") from None


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, _MODULES, check=_require_django)
