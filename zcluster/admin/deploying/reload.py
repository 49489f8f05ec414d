"""`jobs run --reload`: notice that a source file has changed, and start the command again."""

import importlib.util
import os
import sys
import time
import traceback
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NoReturn

from zcluster.tasks.shipping.script import is_installed

POLL_S: Final = 0.3


class Reloader:
    """Watches the program's own modules, all of their packages, and further files. Create it before the import."""

    def __init__(self, files: Iterable[str]) -> None:
        self._environment, self._directory = dict(os.environ), os.getcwd()
        self._began = time.time_ns()
        self._files = set(files)

    def add_error(self, error: BaseException | None) -> None:
        """Also watch the files in a failed import's traceback, and the .py files of the working directory.

        A module whose import has failed is not in `sys.modules`, so `wait` would not find it.
        """
        self._files.update(entry.path for entry in os.scandir(self._directory) if entry.name.endswith(".py"))
        while error is not None:
            files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
            files += [error.filename] if isinstance(error, SyntaxError) and error.filename else []
            self._files.update(file for file in files if os.path.isfile(file) and not is_installed(file))
            error = error.__cause__

    def wait(self) -> list[str]:
        """Block until files have changed, come or gone, and return them."""
        for module in list(sys.modules.values()):
            file = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and not is_installed(file):
                self._files.add(file)
        packages = {os.path.dirname(file) for file in self._files if file.endswith(".py")}
        packages = {package for package in packages if os.path.isfile(os.path.join(package, "__init__.py"))}
        packages = {package for package in packages if os.path.dirname(package) not in packages}
        before = {file: moment for file, moment in self._stat_files(packages).items() if moment < self._began}
        while True:
            now = self._stat_files(packages)
            if changed := {file for file, _ in now.items() ^ before.items()}:
                return sorted(changed)
            time.sleep(POLL_S)

    def _stat_files(self, packages: Iterable[str]) -> dict[str, int]:
        """Return the time of the last change of each file."""
        moments = {}
        for file in (*self._files, *(file for package in packages for file in _sources(package))):
            with suppress(OSError):
                moments[file] = os.stat(file).st_ctime_ns
        return moments

    def restart(self, changed: Iterable[str]) -> NoReturn:
        """Replace this process with the same command, in the environment that it had at first."""
        for file in changed:
            with suppress(OSError, NotImplementedError):  # bytecode is dated in whole seconds, so it may seem current
                os.unlink(importlib.util.cache_from_source(file))
        sys.stdout.flush()
        sys.stderr.flush()
        os.chdir(self._directory)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], self._environment)


def _sources(package: str) -> Iterator[str]:
    for directory, directories, names in os.walk(package):
        directories[:] = [
            name for name in directories if name.isidentifier() and name not in ("__pycache__", "node_modules")
        ]
        yield from (os.path.join(directory, name) for name in names if name.endswith(".py") and name[0] != ".")
