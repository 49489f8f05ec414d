"""The real `os`, `fcntl` and `open`, for the descriptors and files that a client shares with other processes.

pyfakefs replaces each global that is one of these modules or functions. The objects here are neither, so it leaves them
alone. They share the real modules' dictionaries, so gevent's patches apply to them.

The methods of `pathlib.Path` that touch files are always faked. A client's code uses this module instead.
"""

from __future__ import annotations

from functools import partial

from zcluster.host.guest.fakes import import_real

__all__ = ["fcntl", "open", "os", "read_bytes", "write_bytes"]

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module


class _ModuleView:
    """Has the attributes of a module, without being one."""

    def __init__(self, name: str) -> None:
        self.__dict__ = vars(import_real(name))


if TYPE_CHECKING:
    import builtins
    import fcntl
    import os

    open = builtins.open
else:
    fcntl = _ModuleView("fcntl")
    os = _ModuleView("os")
    open = partial(import_real("io").open)


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def write_bytes(path: str | os.PathLike[str], data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(data)
