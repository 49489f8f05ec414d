"""Lead Django in a test's runners to the test's databases and mail backend. Their settings name the real ones.

Django makes test databases only for the aliases that tests declare, so a runner refuses the others. That holds for the
clusters of zcluster's fixtures, and for any other while Django's test environment is on.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.jobs.databases.connections import in_test_environment, uses_django
from zcluster.system import fence

Places = dict[str, tuple[dict[str, Any], bool | None]]
"""The place of each alias, and whether it may be used. None: only if the place is a test database."""

_PLACE: Final = ("NAME", "HOST", "PORT", "USER", "PASSWORD")
_OTHERS: Final = "*"
"""In Places, it stands for all aliases that are not listed."""


class Rules(NamedTuple):
    """A test's `permissions`.

    Attributes:
        is_strict: none of them counts unless its alias has a test database.
        needs_django: they apply only once the test's process uses Django, or names its settings.
    """

    permissions: dict[str, bool]
    is_strict: bool = True
    needs_django: bool = False


tests: Final[dict[object, Rules]] = {}
"""The rules of the open clusters of tests, by directory."""
unprotected: Final[set[object]] = set()
"""The clusters and runs of pytest that have turned the protection off."""
_received: Final[Places] = {}
_real_names: Final[set[str]] = set()
"""The names in a runner's own settings. Django replaces a name only in the test's process, by a test database's."""


def permissions(*, is_one_test: bool = False) -> dict[str, bool]:
    """Return whether the running test may use each alias. Leave out those on which no test's declaration decides.

    Args:
        is_one_test: the caller is no shared fixture, which pytest-django blocks just as a test without `django_db`.
    """
    if not uses_django():
        return {}
    from django.db import connections
    from django.db.backends.base.base import BaseDatabaseWrapper

    guard = BaseDatabaseWrapper.ensure_connection.__module__  # both test runners replace this method
    if in_test_environment() and not (guard == "django.test.testcases" or (is_one_test and "pytest_django" in guard)):
        return {}
    passed = {alias: _passes_guard(alias) for alias in connections}
    primaries = {alias: given.get("TEST", {}).get("MIRROR") or alias for alias, given in connections.settings.items()}
    names = {alias: given["NAME"] for alias, given in connections.settings.items()}
    allowed = {
        alias: True
        for alias, primary in primaries.items()
        if passed.get(primary) and (passed[alias] or names[alias] == names[primary])
    }
    return {alias: False for alias in passed if not passed[alias]} | allowed


def _passes_guard(alias: str) -> bool:
    """Return whether a new thread of the test could connect. No connection is made."""
    from django.core.exceptions import SynchronousOnlyOperation
    from django.db import connections
    from django.db.backends.base.base import BaseDatabaseWrapper

    try:
        connection = connections.create_connection(alias)
        connection.connect = lambda: None
        BaseDatabaseWrapper.ensure_connection(connection)  # a backend may override it without the guard
    except Exception as error:
        return isinstance(error, SynchronousOnlyOperation)  # on an event loop, this comes after the guard's check
    return True


def governs(cluster: object) -> bool:
    """Return whether a cluster has rules that apply now."""
    rules = tests.get(cluster)
    return rules is not None and (not rules.needs_django or uses_django() or "DJANGO_SETTINGS_MODULE" in os.environ)


def _current_rules() -> Rules | None:
    """Return the rules of the newest cluster, or those for a Django test's own pools and clusters."""
    for cluster, rules in reversed(list(tests.items())):
        if governs(cluster):
            return rules
    return Rules({}) if in_test_environment() and not unprotected and not _received else None


def read() -> Places:
    """Return the places for the newest test's runners. A runner passes its own on to the tasks that it submits."""
    rules = _current_rules()
    if rules is None:
        return dict(_received)
    places: Places = {_OTHERS: ({}, False)} if rules.is_strict else {}
    if uses_django():
        from django.db import connections

        for alias, given in connections.settings.items():
            is_allowed = rules.permissions.get(alias)
            if rules.is_strict and is_allowed is not False:
                is_allowed = False if _is_in_memory(given) else None
            places[alias] = {name: given[name] for name in _PLACE}, is_allowed
    return places


def _is_in_memory(settings: dict[str, Any]) -> bool:
    """Return whether these are the settings of an SQLite database that only one process can see."""
    return settings["NAME"] == ":memory:" or "mode=memory" in str(settings["NAME"])


def _is_real(settings: dict[str, Any]) -> bool:
    return "NAME" in settings and str(settings["NAME"]) != str(settings.get("TEST", {}).get("NAME"))


def _names_aliases(places: Places) -> bool:
    return bool(places.keys() - {_OTHERS})


def write(places: Places) -> None:
    """Apply the result of `read` in a runner, and end the connections that Django's set-up has opened."""
    if not places:
        return
    from django.conf import settings
    from django.db import connections
    from django.db.backends.base.base import BaseDatabaseWrapper

    if not _received and settings.configured:  # later, the test's own settings may arrive with its modules
        _real_names.update(str(given["NAME"]) for given in settings.DATABASES.values() if _is_real(given))
    if not _received:
        BaseDatabaseWrapper.connect = _guarded(BaseDatabaseWrapper.connect)
        BaseDatabaseWrapper.cursor = _guarded(BaseDatabaseWrapper.cursor)
    if _names_aliases(places) and not _names_aliases(_received):
        _real_names.update(str(given["NAME"]) for given in connections.settings.values() if _is_real(given))
    _received.pop(_OTHERS, None)
    _received.update({alias: (place, False) for alias, (place, _) in places.items()})  # in case of an error below
    if _OTHERS in places:
        _received[_OTHERS] = places[_OTHERS]
    if not _names_aliases(places):  # Django may have no settings yet
        return
    for alias in filter(places.get, connections):
        place, is_allowed = places[alias]
        connection = connections[alias]
        connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
        connection.settings_dict.update(place)
        _received[alias] = place, str(place["NAME"]) not in _real_names if is_allowed is None else is_allowed


def _is_refused(alias: str) -> bool:
    """Return whether a runner must refuse an alias. One that its work has added has no test database."""
    from django.db import connections

    rule = _received.get(alias) or _received.get(_OTHERS)
    return not rule[1] if rule else alias in connections and in_test_environment()


def _leads_elsewhere(settings: dict[str, Any]) -> bool:
    """Return whether protected work has pointed a connection at another database than one of the test's."""
    if _received.get(_OTHERS) != ({}, False):
        return False
    allowed = (place for place, is_allowed in _received.values() if is_allowed)
    return not any(all(place[part] == settings[part] for part in ("NAME", "HOST", "PORT")) for place in allowed)


def _remedy(settings: dict[str, Any]) -> str:
    if _is_in_memory(settings):
        return 'It is in the memory of the test\'s process; give it a file in DATABASES: "TEST": {"NAME": "test.db"}'
    return (
        "Add that alias, or the one that it mirrors, to `databases` of the Django test class or of django_db, and "
        "start the cluster in the test. To use the real database, pass protect_databases=False and no database="
    )


def _guarded(method: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def guarded(connection: Any) -> Any:
        alias, settings = connection.alias, connection.settings_dict
        if _is_refused(alias):
            raise AssertionError(f"work under this test may not use the database {alias!r}. {_remedy(settings)}")
        if _leads_elsewhere(settings):
            raise AssertionError(
                f"work under this test has pointed the alias {alias!r} at {str(settings['NAME'])!r}, which is no test "
                "database. To allow that, pass protect_databases=False"
            )
        return method(connection)

    return guarded


def read_environment() -> dict[str, Any]:
    """Describe Django's test environment if it is in force, which its mail outbox shows."""
    if (_current_rules() or _names_aliases(_received)) and hasattr(sys.modules.get("django.core.mail"), "outbox"):
        return {"debug": sys.modules["django.conf"].settings.DEBUG, "began_ns": fence.began_ns()}
    return {}


def write_environment(described: dict[str, Any]) -> None:
    """Set up a runner as Django sets up the processes of a parallel test run."""
    if described:
        from django.test.utils import setup_test_environment

        fence.in_process = str(described["began_ns"] or fence.LIFTED)  # the test's cluster is older than this process
        with suppress(RuntimeError):  # it is in force already
            setup_test_environment(debug=described["debug"])
