"""Lead Django in a test's runners to the test's databases and mail backend. Their settings name the real ones."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any, Final

_PLACE: Final = ("NAME", "HOST", "PORT", "USER", "PASSWORD")

tests: Final[set[object]] = set()
"""The running tests that have asked for a database. Without one, runners keep their own settings."""


def read() -> dict[str, dict[str, Any]]:
    """Return the place of each of Django's databases, by its alias."""
    if not tests:
        return {}
    from django.db import connections

    return {alias: {name: given[name] for name in _PLACE} for alias, given in connections.settings.items()}


def write(places: dict[str, dict[str, Any]]) -> None:
    """Apply the result of `read` in a runner, and end the connections that Django's set-up has opened."""
    for alias, place in places.items():
        from django.db import connections

        tests.add(alias)  # for the tasks that this runner submits
        connection = connections[alias]
        connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
        connection.settings_dict.update(place)


def read_environment() -> dict[str, bool]:
    """Return the arguments for Django's `setup_test_environment` if it is in force, which its mail outbox shows."""
    if tests and hasattr(sys.modules.get("django.core.mail"), "outbox"):
        return {"debug": sys.modules["django.conf"].settings.DEBUG}
    return {}


def write_environment(arguments: dict[str, bool]) -> None:
    """Set up a runner as Django sets up the processes of a parallel test run."""
    if arguments:
        from django.test.utils import setup_test_environment

        with suppress(RuntimeError):  # it is in force already
            setup_test_environment(**arguments)
