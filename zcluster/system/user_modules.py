"""Find the modules that a user names on the command line, without hiding the standard modules that zcluster needs."""

import importlib
import os
import sys
from contextlib import suppress

from zcluster.host.platform import PORTABLE

_CLIENT_MODULES = ("zcluster.api", "zcluster.tasks.client.pool", "zcluster.admin.cluster")


def add_directory(directory: str) -> None:
    """Let a command import from a directory, which comes first as that of a script does.

    A file such as `queue.py` must not replace a standard module of the client. So the client is imported first, and
    the directory then goes after the standard library, for the sake of the runners, which get this path. It stays in
    front if it also has a module like `statistics.py`, which only the user's code can mean, with a warning.
    """
    names = namesakes_in(directory)
    if not names and directory in sys.path:
        return  # the user has chosen its place, for example with PYTHONPATH
    if names:
        for module in _CLIENT_MODULES:
            importlib.import_module(module)
        if PORTABLE:
            importlib.import_module("psutil")
    place = 0
    if names and names <= sys.modules.keys():
        place = next((index + 1 for index, entry in enumerate(sys.path) if entry.endswith("lib-dynload")), 0)
    if directory not in sys.path[: place + 1]:
        sys.path.insert(place, directory)
        if not place and (hiding := names & sys.modules.keys()):
            paths = (os.path.join(directory, name) for name in sorted(hiding))
            files = ", ".join(path if os.path.isdir(path) else f"{path}.py" for path in paths)
            sys.stderr.write(f"warning: a standard module is hidden from tasks; rename {files}\n")


def namesakes_in(directory: str) -> set[str]:
    """Return the standard modules that a directory would hide."""
    with suppress(OSError):
        return {name.removesuffix(".py") for name in os.listdir(directory or ".") if _is_namesake(directory, name)}
    return set()


def _is_namesake(directory: str, entry: str) -> bool:
    """Return whether an entry of a directory is a module or package with the name of a standard one."""
    name = entry.removesuffix(".py")
    if name not in sys.stdlib_module_names and name != "test":
        return False
    return name != entry or os.path.isfile(os.path.join(directory, entry, "__init__.py"))


def locate_module(name: str) -> tuple[str, str | None]:
    """Return the name of a module and, if it is given as a file, the directory that `sys.path` needs for it.

    Raises:
        InvalidInput: If there is no such file.
    """
    from zcluster.errors import InvalidInput  # `python -m zcluster` starts faster without it

    if not name.endswith(".py"):
        return name, None
    if not os.path.isfile(name):
        raise InvalidInput(f"there is no file {name!r}")
    directory, file = os.path.split(os.path.abspath(name))
    parts = []
    if file != "__init__.py":
        parts.append(file.removesuffix(".py"))
    while os.path.isfile(os.path.join(directory, "__init__.py")) and directory != os.sep:
        directory, package = os.path.split(directory)
        parts.insert(0, package)
    return ".".join(parts), directory
