"""Start a Python process that imports zcluster from this process's snapshot.

    python -c 'import os;exec(os.pread(4,5000,0))' 4 -m zcluster.node ...

The child inherits a file without a name that holds the snapshot, and runs the importer at its beginning.
"""

import fcntl
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, NamedTuple

from zcluster.host import platform
from zcluster.host.release import keeping
from zcluster.host.release.importer import OWN_PATH, PATH_OPTION, Snapshot, map_file

INHERITED_MIN: Final = 5
"""The lowest number of the descriptor that a child inherits. Lower ones are free for the child's other files."""
_CODE_START: Final = "import os;exec(os.pread("
_FLAG_LETTERS: Final = {
    "optimize": "O",
    "debug": "d",
    "dont_write_bytecode": "B",
    "verbose": "v",
    "bytes_warning": "b",
    "quiet": "q",
}
_PATH_FLAG_LETTERS: Final = {"isolated": "I", "ignore_environment": "E", "no_user_site": "s", "no_site": "S"}
_replaced_executable = ""


class Start(NamedTuple):
    """How to start a child.

    Attributes:
        arguments: for the interpreter.
        descriptors: those that the child must inherit, as `subprocess` takes them.
        spawn_actions: the same, as `os.posix_spawn` takes them.
    """

    arguments: list[str]
    descriptors: list[int]
    spawn_actions: list[tuple[int, int, int]]


@contextmanager
def same_release(arguments: Sequence[str]) -> Iterator[Start]:
    """Prepare the start of a child, which must happen within the block.

    Args:
        arguments: for the interpreter. Only those that begin with -m or -c get the snapshot.

    Raises:
        OSError: the snapshot cannot be written, and the installed files are of another release.
    """
    snapshot = keeping.keep()
    with ExitStack() as opened:
        descriptor = None
        if snapshot is not None and arguments[0] in ("-m", "-c"):
            try:
                descriptor = _open(snapshot)
            except OSError:  # a full disk in portable mode, or a limit on the size of files
                if keeping.is_replaced():
                    raise
        if snapshot is None or descriptor is None:
            yield Start(list(arguments), [], [])
            return
        opened.callback(os.close, descriptor)
        # Duplicating a descriptor onto itself does not make it inheritable on every system, so there are two.
        copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, INHERITED_MIN)
        opened.callback(os.close, copy)
        code = f"{_CODE_START}{copy},{len(snapshot.source(OWN_PATH))},0))"
        yield Start(["-c", code, str(copy), *arguments], [copy], [(os.POSIX_SPAWN_DUP2, descriptor, copy)])


def own_executable() -> str:
    """Return the Python for zcluster's own processes. The `sys.executable` of a task may lack zcluster's libraries."""
    return _replaced_executable or sys.executable


def set_executable(path: str) -> None:
    """Make `path` the `sys.executable` that users' code sees. If it is no file here, they see `own_executable`."""
    global _replaced_executable
    own = own_executable()
    is_other = path != own and os.path.isfile(path)
    sys.executable, _replaced_executable = (path, own) if is_other else (own, "")


def interpreter_options() -> list[str]:
    """Return the options of this Python that `multiprocessing` passes on, for a child that `same_release` starts.

    With -I, -E or -S, the child ignores the PYTHONPATH that leads to zcluster's libraries, so one more option brings it
    this process's path. The snapshot's importer reads that. Without a snapshot, those flags stay out.
    """
    letters, extended = _FLAG_LETTERS, dict(sys._xoptions)
    if keeping.keep() is not None:
        letters = letters | _PATH_FLAG_LETTERS
        if sys.flags.ignore_environment or sys.flags.no_site:
            path = os.pathsep.join(os.path.abspath(entry) for entry in sys.path if isinstance(entry, str))
            extended.setdefault(PATH_OPTION, path)
    return [
        *(f"-{letter * count}" for flag, letter in letters.items() if (count := getattr(sys.flags, flag))),
        *(f"-W{option}" for option in sys.warnoptions if option),
        *(f"-X{name}" if value is True else f"-X{name}={value}" for name, value in extended.items() if name),
    ]


def without_snapshot(command_line: list[str]) -> list[str]:
    """Return a process's command line without the three words that `same_release` may have added."""
    for position, word in enumerate(command_line):
        if word.startswith(_CODE_START):
            return command_line[: position - 1] + command_line[position + 2 :]
    return command_line


def installation_of(snapshot: Snapshot) -> tuple[bytes, dict[str, object]]:
    """Return the arguments of an `exec` that installs a snapshot, for a child that `multiprocessing` starts."""
    code = snapshot.source(OWN_PATH) + b"\nSnapshot(data).install()"
    return code, {"__name__": "zcluster_release", "data": snapshot.data[:]}


def share_with_children() -> None:
    """Keep the snapshot in one file for all later children, instead of writing one for each."""
    snapshot = keeping.keep()
    if snapshot is not None and snapshot.file is None:
        with suppress(OSError):  # each start tries again
            descriptor = _open(snapshot)
            snapshot.file = (descriptor, os.fstat(descriptor))
            snapshot.data = map_file(descriptor)


def is_snapshot_file(status: os.stat_result) -> bool:
    """Return whether this is the status of the file in which this process keeps its snapshot."""
    snapshot = keeping.keep()
    return snapshot is not None and snapshot.file is not None and os.path.samestat(status, snapshot.file[1])


def _open(snapshot: Snapshot) -> int:
    """Return a new descriptor, from INHERITED_MIN on, of a file that holds the snapshot.

    Raises:
        OSError: The file cannot be written, or no descriptor is free.
    """
    if snapshot.file is not None:
        descriptor, status = snapshot.file
        with suppress(OSError):  # a user's code may have closed the descriptor, and opened another file
            if os.path.samestat(os.fstat(descriptor), status):
                return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, INHERITED_MIN)
    with open(platform.memory_file("zcluster-release"), "wb") as file:
        file.write(snapshot.data)
        file.flush()
        return fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, INHERITED_MIN)
