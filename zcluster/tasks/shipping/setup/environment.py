"""Give tasks the program's path, working directory, variables, arguments, Python, logging and warning filters.

    client    Environment().describe()  --definition-->  enter(new, old)    runner
              unchanged(), at each submit

The environment may hold secrets, so nothing here has a repr that shows it.
"""

import _warnings
import pickle
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.base import default_cluster
from zcluster.host.guest.unfaked import os
from zcluster.host.release.starting import set_executable
from zcluster.tasks.shipping.setup import logs

_CLUSTER_VARIABLES: Final = tuple(name.encode() for name in default_cluster.CLUSTER_VARIABLES)
"""A runner does not copy these from the program; see `join_cluster`."""
_pool = ""
"""In a runner of a private pool, the directory of the pool's cluster."""
_variables: Final[dict[bytes, bytes]] = getattr(os.environ, "_data", {})
"""The variables as `os` stores them. They are compared at each submit, which `os.environ` would slow down."""
_FILTERS_BY_CONTEXT: Final = bool(sys.flags.context_aware_warnings)

_OWN_PATH: Final = tuple(sys.path)
"""In a runner, the import path of the cluster's Python, before any program's has replaced it."""


class EnvironmentDescription(NamedTuple):
    """An `Environment` as it is sent."""

    path: list[str]
    cwd: str
    variables: dict[bytes, bytes]
    arguments: list[str]
    logging: logs.LoggingSetup
    warning_filters: list[bytes]  # each is pickled separately, because its category may not be importable
    cwd_inode: int = 0  # a new directory may have the name of an earlier one
    executable: str = ""  # the stored recipes of named actors may lack these two

    def __repr__(self) -> str:
        return "<EnvironmentDescription>"


class Environment:
    """A snapshot of the program's environment."""

    __slots__ = ("_filters", "_logging", "arguments", "cwd", "cwd_inode", "path", "variables")

    def __init__(self) -> None:
        self.path = list(sys.path)
        self.cwd, self.cwd_inode = _locate()
        self.variables = dict(_variables)
        self.arguments = list(getattr(sys, "argv", ()))
        self._logging = logs.LoggingSnapshot()
        self._filters = list(current_filters())

    def all_unchanged(self) -> bool:
        """Return whether the whole environment still equals this snapshot."""
        return self._logging.all_unchanged() and self.unchanged()

    def details_unchanged(self) -> bool:
        """Compare what `unchanged` skips."""
        return self._logging.details_unchanged()

    def unchanged(self) -> bool:
        """Do the fast check of each submit, which skips some details of logging: there may be hundreds of loggers."""
        try:
            return (
                self.variables == _variables
                and self.path == sys.path
                and self.arguments == sys.argv
                and self._logging.unchanged()
                and self._filters == current_filters()
                and self.cwd == os.getcwd()
                and self.cwd_inode == os.stat(b".").st_ino
            )
        except OSError:
            return (self.cwd, self.cwd_inode) == _locate()

    def _absolute(self, entry: str) -> str:
        """Make an entry of `sys.path` absolute, unless it is no file: editable installs use such markers."""
        if not entry or not isinstance(entry, str):
            return entry
        joined = os.path.join(self.cwd, entry)
        return joined if os.path.exists(os.path.join(self.cwd, entry.partition(os.sep)[0])) else entry

    def describe(self, overrides: dict[bytes, bytes]) -> EnvironmentDescription:
        """Return the snapshot for `enter`, with the environment variables in `overrides` replaced."""
        filters = self._filters
        return EnvironmentDescription(
            path=[self._absolute(entry) for entry in self.path],
            cwd=self.cwd,
            variables=self.variables | overrides,
            arguments=self.arguments,
            logging=logs.serve(self._logging.description),
            warning_filters=[data for one in filters if (data := _dump_filter(one))],
            cwd_inode=self.cwd_inode,
            executable=sys.executable or "",
        )


def working_directory() -> str:
    """Return the working directory, or an empty string if it has been removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _locate() -> tuple[str, int]:
    """Return the working directory and its inode. No other directory gets that number while a runner is in this one."""
    try:
        return os.getcwd(), os.stat(".").st_ino
    except OSError:  # it has been removed, or this user may not search it
        return working_directory(), 0


def current_filters() -> list[Any]:
    """Return the list of the warning filters that are in force, even if `warnings` has not been imported."""
    warnings: Any = sys.modules.get("warnings", _warnings)
    by_context = _FILTERS_BY_CONTEXT and hasattr(warnings, "_get_filters")
    filters: list[Any] = warnings._get_filters() if by_context else getattr(warnings, "filters", [])
    return filters


def _dump_filter(one: object) -> bytes:
    """Pickle a filter. Empty if the script defines its category, which a runner lacks when it sets its filters."""
    try:
        data = pickle.dumps(one, 5)
    except Exception:
        return b""
    return b"" if b"__main__" in data else data


def join_cluster(variables: Mapping[str, str]) -> None:
    """Set the variables for the tasks of the cluster that `variables` name. Call this before `enter`."""
    global _pool
    directory = variables[default_cluster.DIRECTORY_VARIABLE]
    _pool = directory if default_cluster.is_pool(directory) else ""
    if _pool:
        default_cluster.enter_pool(_pool, os.environ)  # a fork of the program has the program's variables
    else:
        default_cluster.enter_cluster(directory, variables.get(default_cluster.NAME_VARIABLE, ""))


def enter(new: EnvironmentDescription, old: EnvironmentDescription | None) -> None:
    """Give this process the environment `new`. Parts that equal those of `old`, the one entered before, are skipped."""
    if old is None or new.path != old.path:
        added_here = [] if old is None else [entry for entry in sys.path if entry not in old.path + new.path]
        _enter_path(new.path + added_here)
    if old is None:
        set_executable(new.executable)
    if old is None or new.cwd != old.cwd or new.cwd_inode != old.cwd_inode:
        _enter_directory(new.cwd, old.cwd if old else None)
    if old is None or new.arguments != old.arguments:
        sys.argv[:] = new.arguments
    _enter_variables(new.variables, None if old is None else old.variables)
    if old is None or new.logging != old.logging:
        logs.enter(new.logging)
    if old is None or new.warning_filters != old.warning_filters:
        _enter_warnings(new.warning_filters)


def enter_for_imports(new: EnvironmentDescription) -> None:
    """Enter only the path and the variables. Libraries read their thread limits from these when they are imported."""
    if default_cluster.DIRECTORY_VARIABLE in os.environ:  # a package may connect when it is imported
        join_cluster(os.environ)
    _enter_path(new.path)
    _enter_variables(new.variables, None)


def _enter_directory(path: str, before: str | None) -> None:
    """If the directory is gone, leave the program's earlier one for a removed one, in which relative paths fail.

    A runner that was never in one of the program's directories stays, because it may be in another container.
    """
    try:
        os.chdir(path)
    except OSError:
        if working_directory() == before:
            import tempfile

            with suppress(OSError), tempfile.TemporaryDirectory() as empty:
                os.chdir(empty)


def _enter_path(path: list[str]) -> None:
    """Set the import path. A named actor may outlive its creator's packages, and the cluster's then stand in."""
    sys.path[:] = path
    packages = [entry for entry in path if isinstance(entry, str) and entry.endswith("/site-packages")]
    if not all(map(os.path.isdir, packages)):
        add_cluster_path()


def add_cluster_path() -> None:
    """Let this runner import from the cluster's environment whatever the program's path lacks."""
    sys.path.extend([entry for entry in _OWN_PATH if entry not in sys.path])


def _enter_variables(new: dict[bytes, bytes], old: dict[bytes, bytes] | None) -> None:
    if _pool and (old is None or any(new.get(name) != old.get(name) for name in _CLUSTER_VARIABLES)):
        default_cluster.enter_pool(
            _pool, {name.decode(): os.fsdecode(new.get(name, b"")) for name in _CLUSTER_VARIABLES}
        )
    if old is None:
        old = dict(os.environb)
    for name in old.keys() - new.keys():
        if name not in _CLUSTER_VARIABLES:
            os.environb.pop(name, None)
    for name, value in new.items():
        if name not in _CLUSTER_VARIABLES and old.get(name) != value:
            os.environb[name] = value
    if old.get(b"TZ") != new.get(b"TZ"):
        time.tzset()


def _enter_warnings(filters: list[bytes]) -> None:
    import warnings

    of_script, entered = read_script_filters(warnings), []
    for data in filters:
        with suppress(Exception):  # its category is in a module that cannot be imported here
            entered.append(pickle.loads(data))
    current_filters()[:] = entered
    write_script_filters(warnings, of_script)


def read_script_filters(warnings: Any) -> dict[int, Any]:
    """Return the filters for the script's own categories, by their positions. `settings` sends these."""
    return {at: one for at, one in enumerate(current_filters()) if getattr(one[2], "__module__", "") == "__main__"}


def write_script_filters(warnings: Any, of_script: dict[int, Any]) -> None:
    old = read_script_filters(warnings)
    filters = [one for at, one in enumerate(current_filters()) if at not in old]
    for at, one in of_script.items():
        filters.insert(at, one)
    warnings.resetwarnings()
    current_filters()[:] = filters
