"""Keep a test from reaching the developer's own clusters and servers.

The fence is up while a test with zcluster's fixtures runs, and while Django's test environment is on. Clients, cluster
handles and commands then refuse any cluster that is older than the test run, and any address but that of the test's
database. `raised` also sets VARIABLE, which carries the fence into child processes.
"""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

from zcluster.errors import Conflict
from zcluster.host import platform
from zcluster.host.platform.clock import file_time

VARIABLE: Final = "ZCLUSTER_TESTS_BEGAN_NS"
DATABASES_VARIABLE: Final = "ZCLUSTER_TESTS_DATABASES"
"""The databases that tests have named with `database=`, a line for each."""
DJANGO_SETTING: Final = "ZCLUSTER_ALLOW_EXISTING"
LIFTED: Final = "lifted"

in_process = ""
"""The value of VARIABLE where it must hold even if a test clears `os.environ`, or LIFTED."""
reached: Final[set[str]] = set()
"""Directories of clusters that this process has opened outside the fence; the plugin warns of those during imports."""
_new: Final[set[tuple[str, int]]] = set()
"""The directories that `recheck` has let through, each with the start of the tests."""
_REACHED_MAX: Final = 16
_SECOND_NS: Final = 1_000_000_000
_WAY_OUT: Final = (
    f"To allow it, mark the test with @pytest.mark.zcluster_allow_existing, or set Django's {DJANGO_SETTING} = True"
)


def _in_django_tests() -> bool:
    """The module that knows belongs to a higher layer, so it is loaded by name, and only beside Django's test tools."""
    return (
        "django.test.utils" in sys.modules
        and import_module("zcluster.jobs.databases.connections").in_test_environment()
    )


def began_ns() -> int:
    """Return the wall-clock time at which the tests began, or 0 if the fence is down."""
    if in_process == LIFTED or _is_lifted_by_django():
        return 0
    given = in_process or os.environ.get(VARIABLE, "")
    if given.isdecimal():
        return int(given)
    return _start_of_program_ns() if _in_django_tests() else 0


def _is_lifted_by_django() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and settings.configured and getattr(settings, DJANGO_SETTING, False) is True


@cache
def _start_of_program_ns() -> int:
    """The workers of `manage.py test --parallel` count from the start of their parent."""
    parent = sys.modules["multiprocessing"].parent_process() if "multiprocessing" in sys.modules else None
    stat = (parent and platform.read_stat(parent.pid)) or platform.read_stat(os.getpid())
    assert stat is not None, "this process is alive"
    return int((file_time() - stat.age_seconds) * _SECOND_NS)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def variables(values: Mapping[str, str | None]) -> ExitStack:
    """Set or remove environment variables until the returned stack closes."""
    stack = ExitStack()
    stack.callback(_set_variables, {name: os.environ.get(name) for name in values})
    _set_variables(values)
    return stack


@contextmanager
def _holding(value: str) -> Iterator[None]:
    global in_process
    earlier, in_process = in_process, value
    try:
        with variables({VARIABLE: value if value.isdecimal() else None}):
            yield
    finally:
        in_process = earlier


def raised(time_ns: int) -> AbstractContextManager[None]:
    """Refuse the clusters from before this wall-clock time while the block runs, unless the fence is lifted."""
    return _holding(LIFTED if in_process == LIFTED or _is_lifted_by_django() else str(time_ns))


def lifted() -> AbstractContextManager[None]:
    """Allow all clusters and servers while the block runs."""
    return _holding(LIFTED)


def check(directory: Path | str) -> None:
    """Refuse a cluster that is older than the running tests. Outside a test, only note it in `reached`.

    Raises:
        Conflict: A test is running, and the cluster existed before the tests started.
    """
    time_ns = began_ns()
    if not time_ns:
        if len(reached) < _REACHED_MAX:
            reached.add(str(directory))
    elif existed_before(directory, time_ns):
        raise Conflict(
            f"a test tried to use the cluster in {directory}, which existed before the tests started. Give the test a "
            "cluster with a fixture or jobs_under_test, and connect without a name once that is set up; at import, "
            f"use LazyClient(). {_WAY_OUT}"
        )


def may_hold() -> bool:
    """Return whether the calls of a client need a check, because it may have connected before the test. It is quick."""
    return bool(in_process) or "django.test.utils" in sys.modules


def recheck(directory: str) -> None:
    """Do `check` for a call of a client. A cluster is examined only once."""
    if may_hold() and (time_ns := began_ns()) and (directory, time_ns) not in _new:
        check(directory)
        _new.add((directory, time_ns))


def check_address(address: str) -> None:
    """Refuse a server, unless this is the address of the test's database.

    Raises:
        Conflict: A test is running.
    """
    if not began_ns():
        return
    if address.startswith("postgres"):
        place, name = _database_of(address)
        if f"{place}/{name}" in os.environ.get(DATABASES_VARIABLE, "").splitlines() or _is_made_by_django(name):
            return
    from zcluster.base.text.addresses import hide_secrets

    raise Conflict(
        f"a test tried to use {hide_secrets(address)}, which is not the test's database. Give the test a cluster with "
        f"a fixture or jobs_under_test, and connect without an address. {_WAY_OUT}"
    )


@contextmanager
def allowing_database(address: str) -> Iterator[None]:
    """Let the database at this address of PostgreSQL count as the test's, also in child processes."""
    line = "{}/{}\n".format(*_database_of(address))
    os.environ[DATABASES_VARIABLE] = os.environ.get(DATABASES_VARIABLE, "") + line
    try:
        yield
    finally:
        _set_variables({DATABASES_VARIABLE: os.environ.get(DATABASES_VARIABLE, "").replace(line, "", 1) or None})


def _database_of(address: str) -> tuple[str, str]:
    """Return the server and the database that an address of PostgreSQL names.

    >>> _database_of("postgresql://ada:secret@db/shop?schema=blue"), _database_of("postgresql://?host=db&dbname=shop")
    (('db:5432', 'shop'), ('db:5432', 'shop'))
    """
    from urllib.parse import parse_qsl, unquote

    location, _, query = address.partition("://")[2].partition("?")
    server, _, name = location.partition("/")
    host, _, port = unquote(server.rpartition("@")[2]).partition(":")
    options = {"host": host, "port": port or "5432", "dbname": unquote(name), **dict(parse_qsl(query))}
    return f"{options['host']}:{options['port']}", options["dbname"]


def _is_made_by_django(name: str) -> bool:
    """Return whether an alias leads to this database, and the name is one that Django gives a test database."""
    if not _in_django_tests():
        return False
    return any(
        name == given["NAME"] and name.startswith(str(given["TEST"]["NAME"] or "test_"))
        for given in sys.modules["django.db"].connections.settings.values()
    )


def existed_before(directory: Path | str, time_ns: int) -> bool:
    """Return whether the directory holds a cluster that existed before the wall-clock time `time_ns`.

    The oldest entry decides: some, such as the lock files, never change, and a copy's `st_ctime` is its own.
    """
    with suppress(OSError), os.scandir(directory) as entries:
        changed_ns = {entry.name: _changed_ns(entry) for entry in entries if entry.name != "lost+found"}
        return "cluster.json" in changed_ns and any(0 < each < time_ns for each in changed_ns.values())
    return False


def _changed_ns(entry: os.DirEntry[str]) -> int:
    """Return an entry's change time, or 0 if it is gone. A time in whole seconds counts as the end of that second."""
    try:
        changed_ns = entry.stat(follow_symlinks=False).st_ctime_ns
    except FileNotFoundError:  # a temporary file
        return 0
    return changed_ns if changed_ns % _SECOND_NS else changed_ns + _SECOND_NS  # some file systems round down
