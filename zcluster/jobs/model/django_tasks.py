"""Recognizing Django's tasks and their metadata, without importing Django. `zcluster.django` does the rest."""

import sys
from collections.abc import Mapping
from typing import Any, Final, Protocol

PATH: Final = "django_task"
"""The key of a task's import path in the metadata of its job."""
_METADATA_KEYS: Final = frozenset({PATH, "enqueued_at", "backend", "priority", "takes_context", "run_after"})


class DjangoTask(Protocol):
    """A `django.tasks.Task`, for type checkers."""

    @property
    def module_path(self) -> str: ...
    def get_backend(self) -> Any: ...


def is_task(value: object) -> bool:
    """Return whether this is a `django.tasks.Task`. Unlike `isinstance`, the check evaluates no lazy object."""
    tasks = sys.modules.get("django.tasks")
    return tasks is not None and issubclass(type(value), tasks.Task)


def imported_task(path: str) -> Any:
    """Return the task at "module:name" if its backend is a `JobsBackend`, or else None. This does not import it."""
    module, _, name = path.partition(":")
    value: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return value if is_task(value) and hasattr(value.get_backend(), "child_call") else None


def without_task(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's metadata without the entries that describe its Django task, which no other job may inherit."""
    if PATH not in metadata:
        return dict(metadata)
    return {key: value for key, value in metadata.items() if key not in _METADATA_KEYS}
