"""Definitions and contexts: the units in which a program sends its code and data to its runners.

A definition is one immutable piece of a program, such as the value of one global. A context lists the definitions that
hold for a task. Both are sent once and then named by their keys (see `protocol`). The router keeps them in its
definition cache and never looks inside. The blob of a definition is:

    | kind u8 | length of module u16 | length of variable u16 | module | variable | data: a pickle, or text |

Module and variable name a global, and are empty for all other kinds. The one exception to this layout is the
definition of the program itself, which is a bare pickle (see `description`).
"""

import enum
import mmap
import struct
from contextlib import suppress
from typing import Final, NamedTuple

from zcluster.host import platform
from zcluster.host.guest.unfaked import open, os
from zcluster.tasks.protocol import Context, Definition


class GlobalName(NamedTuple):
    """The name of a global. `module` begins with "=" if the module is sent by value, instead of being imported."""

    module: str
    variable: str


MAIN: Final = "=__main__"
"""The namespace that was `__main__` when zcluster first looked. `pickling.modules` names any others."""
UNNAMED: Final = GlobalName("", "")
"""Takes the place of the name for a value that is not a global."""


class Kind(enum.IntEnum):
    """The first byte of a definition, which says what its data is."""

    GLOBAL = 0  # the value of a global that cannot change in place
    ABSENT = 1  # a global that the program does not have, or has deleted
    LEFT_OUT = 2  # a global that the program has but did not send; the data is the reason
    FUNCTION = 3  # the function of a task, unpickled once
    FRESH = 4  # a callable that carries data, unpickled for each call as arguments are
    SCATTERED = 5  # a value from `scatter`
    ENVIRONMENT = 6  # the program's environment, if it has changed since the program's own definition was made
    INITIALIZER = 7  # (function, arguments), called before the first task
    DATA = 8  # the value of a mutable global, then a serial that stays the same while the object changes in place
    IMPORTED = 9  # a global whose value belongs to an imported module: its name there, any content, and any label
    INHERITED = 10  # a global that has not changed since the fork
    SETUP = 11  # a part of the program's set-up; see `setup.preparation`
    EAGER = 12  # the globals that tasks may find without naming them, in the order of their definition
    SCRIPT = 13  # no data; its module is the script's namespace that is to be `__main__`, if that is not MAIN
    EARLIER = 14  # the definitions of a context that a runner enters once, before this one; see `untracked`
    LOG_CODE = 32  # the filters and formatters of `logging`; see `setup.logs`


GLOBAL_KINDS: Final = frozenset((Kind.GLOBAL, Kind.ABSENT, Kind.LEFT_OUT, Kind.DATA, Kind.IMPORTED, Kind.INHERITED))
SERIAL_BYTES: Final = 8
_HEADER: Final = struct.Struct("<BHH")
ON_DISK_BYTES_MIN: Final = 8 << 20
"""A runner keeps the definition of a global of this size in a file; see `UnpackedDefinition.move_to_disk`."""
_ROOM_FACTOR: Final = 16
"""The file system must have room for this many such files, so that runners leave its last space to the tasks."""


def pack(kind: Kind, name: GlobalName, data: bytes) -> bytes:
    """Return the blob of a definition."""
    module, variable = name.module.encode(), name.variable.encode()
    return b"".join((_HEADER.pack(kind, len(module), len(variable)), module, variable, data))


class UnpackedDefinition:
    """A definition with its header decoded."""

    __slots__ = ("_data_offset", "blob", "key", "kind", "name")

    def __init__(self, definition: Definition) -> None:
        self.key = definition.key
        blob = definition.blob
        self.blob: bytes | mmap.mmap = blob
        self.kind: int
        self.kind, module_length, variable_length = _HEADER.unpack_from(blob)
        middle = _HEADER.size + module_length
        self._data_offset = end = middle + variable_length
        self.name = GlobalName(blob[_HEADER.size : middle].decode(), blob[middle:end].decode())

    @property
    def data(self) -> memoryview:
        return memoryview(self.blob)[self._data_offset :]

    def move_to_disk(self) -> None:
        """Replace the blob by the mapping of a temporary file without a name. Without such a file, keep it in memory.

        Once a global is bound, its pickle is needed only for a merge or for a child that a task spawns.
        """
        directory = os.environ.get("TMPDIR") or "/var/tmp"  # /tmp is often in memory
        with suppress(OSError), open(platform.unnamed_file(directory), "r+b") as file:
            room = os.fstatvfs(file.fileno())
            if room.f_bavail * room.f_frsize >= _ROOM_FACTOR * len(self.blob):
                file.write(self.blob)
                file.flush()
                self.blob = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    def release_pages(self) -> None:
        """Give up the memory that reading a blob on disk has taken. The blob stays readable."""
        if isinstance(self.blob, mmap.mmap):
            with suppress(OSError):  # a task has locked the process's memory
                self.blob.madvise(mmap.MADV_DONTNEED)


class ResolvedContext:
    """A context together with the definitions that it names.

    Attributes:
        wire: the context as it is sent.
        definitions: those that `wire.program` and `wire.needs` name, in the order in which they must be sent.
    """

    __slots__ = ("__weakref__", "definitions", "wire")

    def __init__(self, wire: Context, definitions: tuple[Definition, ...]) -> None:
        self.wire = wire
        self.definitions = definitions


class PreparedCall(NamedTuple):
    """Everything that a call needs besides its arguments. The client keeps it until the result has arrived."""

    function: Definition
    context: ResolvedContext
