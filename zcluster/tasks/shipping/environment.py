"""What a program's tasks find around them: path, working directory, environment, arguments, logging, filters of
warnings.

    program     Surroundings().described()  --definition-->  enter(new, old)     home
                same(), at each submit

All of it is the program's. It may hold secrets, so nothing here has a repr that shows it.
"""

from __future__ import annotations

import _warnings
import functools
import os
import pickle
import sys
import sysconfig
import time
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from zcluster.tasks.shipping import logs

_OURS: Final = (b"ZCLUSTER_DIRECTORY", b"ZCLUSTER_NAME")
"""In a home these name the cluster that it belongs to, whatever the program has."""
_environment: Final[dict[bytes, bytes]] = getattr(os.environ, "_data", {})
"""The environment as `os` keeps it: compared at each submit, and many times quicker than through `os.environ`."""

_getcwd: Final = os.getcwd


class Surroundings:
    """Those of a program at some moment."""

    __slots__ = ("_filters", "_logging", "_variables", "arguments", "cwd", "environment", "path")

    def __init__(self) -> None:
        self.path = list(sys.path)
        self.cwd = working_directory()
        self.environment = dict(_environment)
        # Quicker to compare than the dictionary. A new variable is the last one.
        self._variables = [*self.environment.values(), *islice(reversed(self.environment), 1)]
        self.arguments = list(getattr(sys, "argv", ()))
        self._logging = logs.Snapshot()
        self._filters = list(_filters())

    def all_same(self) -> bool:
        """Is everything still like this?"""
        return self._logging.all_same() and self.same()

    def same(self) -> bool:
        """The same, but for some details of logging, as there may be hundreds of loggers. Asked at each submit."""
        try:
            return (
                self._variables == [*_environment.values(), *islice(reversed(_environment), 1)]
                and self.path == sys.path
                and self.cwd == _getcwd()
                and self.arguments == sys.argv
                and self._logging.same()
                and self._filters == _filters()
            )
        except FileNotFoundError:
            return self.cwd == ""

    def _absolute(self, entry: str) -> str:
        """An entry of `sys.path` that is no file may be a marker for a path hook, as in editable installs."""
        if not entry or not isinstance(entry, str):
            return entry
        joined = os.path.join(self.cwd, entry)
        return joined if os.path.exists(os.path.join(self.cwd, entry.partition(os.sep)[0])) else entry

    def described(self, overrides: dict[bytes, bytes]) -> dict[str, Any]:
        """Return them for `enter`, with some environment variables replaced."""
        return {
            "path": [self._absolute(entry) for entry in self.path],
            "cwd": self.cwd,
            "environment": self.environment | overrides,
            "arguments": self.arguments,
            "logging": logs.serve(self._logging.description),
            "warnings": [found for one in self._filters if (found := _dump_filter(one))],
        }


def working_directory() -> str:
    """Empty when it was removed under us."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _filters() -> list[Any]:
    """What `warnings` goes by; also before it is loaded."""
    found: list[Any] = getattr(sys.modules.get("warnings", _warnings), "filters", [])
    return found


def _dump_filter(one: object) -> bytes:
    """Empty if its category is the script's own: a home does not know that yet when it sets its filters."""
    try:
        data = pickle.dumps(one, 5)
    except Exception:
        return b""
    return b"" if b"__main__" in data else data


def enter(new: dict[str, Any], old: dict[str, Any] | None) -> None:
    """Make this process's surroundings those that were `described`; only what differs from `old`, the ones before."""
    before = old or {}
    if new["path"] != before.get("path"):
        added_here = [entry for entry in sys.path if entry not in before.get("path", sys.path) + new["path"]]
        sys.path[:] = new["path"] + added_here
    if new["cwd"] != before.get("cwd"):
        with suppress(OSError):  # not there any more: relative paths will say so
            os.chdir(new["cwd"])
    if new["arguments"] != before.get("arguments"):
        sys.argv[:] = new["arguments"]
    _enter_environment(new["environment"], dict(os.environb) if old is None else old["environment"])
    if new["logging"] != before.get("logging"):
        logs.enter(new["logging"])
    if new["warnings"] != before.get("warnings"):
        _enter_warnings(new["warnings"])


def enter_for_imports(new: dict[str, Any]) -> None:
    """Enter only the path and the environment. Libraries read their thread limits when they are imported."""
    sys.path[:] = new["path"]
    _enter_environment(new["environment"], dict(os.environb))


def _enter_environment(new: dict[bytes, bytes], old: dict[bytes, bytes]) -> None:
    for name in old.keys() - new.keys():
        if name not in _OURS:
            os.environb.pop(name, None)
    for name, value in new.items():
        if name not in _OURS and old.get(name) != value:
            os.environb[name] = value
    if old.get(b"TZ") != new.get(b"TZ"):
        time.tzset()


def _enter_warnings(filters: list[bytes]) -> None:
    import warnings

    found = [one for one in _filters() if one[2].__module__ == "__main__"]  # these have come by `replay`
    for data in filters:
        with suppress(Exception):  # its category is in a module that is not here
            found.append(pickle.loads(data))
    warnings.resetwarnings()
    warnings.filters[:] = found  # type: ignore[index]


# -- installed modules -------------------------------------------------------------------------------------------------
_INSTALLED: Final = ("site-packages", "dist-packages")
_paths = sysconfig.get_paths()
_LEFT_OUT: Final = tuple(
    {
        resolve(_paths[name]) + os.sep
        for name in ("stdlib", "platstdlib", "purelib", "platlib")
        for resolve in (str, os.path.realpath)
    }
)


_ZCLUSTER: Final = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep


@functools.lru_cache(maxsize=20_000)
def is_installed(path: str) -> bool:
    """Return whether the file belongs to the interpreter, to zcluster or to an installed package."""
    if path.startswith((*_LEFT_OUT, _ZCLUSTER)) or any(f"{os.sep}{name}{os.sep}" in path for name in _INSTALLED):
        return True
    entries = [entry for entry in sys.path if isinstance(entry, str) and path.startswith(entry + os.sep)]
    return any(path[len(entry) + 1 :].partition(os.sep)[0] in _installed_into(entry) for entry in entries)


@functools.cache
def _installed_into(directory: str) -> set[str]:
    """Return the files and packages that an installer has put into a directory, as `pip install --target` does."""
    names: set[str] = set()
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.endswith(".dist-info"):
                with suppress(OSError), open(os.path.join(directory, name, "RECORD"), errors="replace") as file:
                    names.update(line.partition(",")[0].partition("/")[0] for line in file)
    return names
