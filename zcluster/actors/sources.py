"""Notice that a named actor runs an older version of its class.

Each incarnation stores the source files of its class and of the base classes. A program that gets the actor compares
their `class` statements with today's. Comments, layout and the rest of the files do not count. Nothing is imported.
"""

import ast
import sys
import warnings
from contextlib import suppress
from typing import Final

import msgspec

from zcluster.host.guest.unfaked import read_bytes
from zcluster.system.run_files import write_file
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import RUNNING, ActorRecord


class Source(msgspec.Struct, array_like=True, frozen=True):
    """A class, and the whole `text` of the file that defines it."""

    module: str
    qualname: str
    path: str
    text: bytes


_decode: Final = msgspec.msgpack.Decoder(list[Source]).decode


def store(files: ActorFiles, actor_id: str, cls: type) -> None:
    """Store the sources of the class that this process has imported, if the actor has a name."""
    with suppress(OSError):  # the actor serves all the same
        record = files.read(actor_id)
        if record is not None and record.name:
            paths = [(base, _path_of(base.__module__)) for base in cls.__mro__]
            found = [Source(base.__module__, base.__qualname__, p, read_bytes(p)) for base, p in paths if p]
            write_file(files.sources_path(actor_id), msgspec.msgpack.encode(found))


def _path_of(module: str) -> str:
    """Return the source file of an imported module; "" if it has none, or belongs to the standard library."""
    path: str = getattr(sys.modules.get(module), "__file__", None) or ""
    return path if path.endswith(".py") and module.partition(".")[0] not in sys.stdlib_module_names else ""


def warn_if_changed(files: ActorFiles, record: ActorRecord) -> None:
    """Warn if the actor's class differs from this program's module, or else from the file that it was loaded from."""
    try:
        sources = _decode(read_bytes(files.sources_path(record.id))) if record.state == RUNNING else []
    except OSError, msgspec.DecodeError:
        return
    for source in sources:
        path = _path_of(source.module) or source.path
        with suppress(OSError, SyntaxError, ValueError):  # it cannot be compared
            text = read_bytes(path)
            if text != source.text and _statements(text, source.qualname) != _statements(source.text, source.qualname):
                warnings.warn(
                    f"{record.label} runs another version of the class {source.qualname} than the one in {path}. End "
                    f"it with client.actors.end({record.name!r}) and create it again, or deploy it as a service",
                    RuntimeWarning,
                    stacklevel=_level_of_caller(),
                )
                return


def _statements(text: bytes, qualname: str) -> list[str]:
    """Return the `class` statements that have this qualified name, without positions."""
    found: list[ast.AST] = [ast.parse(text)]
    for name in qualname.split("."):
        inner = (node for outer in found for node in ast.walk(outer) if node is not outer)
        found = [node for node in inner if isinstance(node, ast.ClassDef) and node.name == name]
    return [ast.dump(node) for node in found]


def _level_of_caller() -> int:
    """Return the `stacklevel` of the innermost frame outside zcluster."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] == "zcluster":
        level, frame = level + 1, frame.f_back
    return level
