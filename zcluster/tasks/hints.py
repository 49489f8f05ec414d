"""A runner's hint: a sentence that may explain why its task raises, or why its process dies.

The hint becomes a note of each exception that leaves the runner (`payload.dump_exception`). The runner also keeps it in
a file, from which the worker adds it to the report of the runner's death.
"""

from contextlib import suppress
from typing import Final

from zcluster.host.guest.unfaked import os

SIZE_BYTES: Final = 1024

current = ""
_place: tuple[int, int, int] | None = None  # (the runner's pid, descriptor, offset)


def install(file: int, offset: int) -> None:
    """Keep this process's hint in the SIZE_BYTES at `offset` of the descriptor `file`, from now on."""
    global _place
    _place = os.getpid(), file, offset


def replace(hint: str) -> None:
    """Set the hint; an empty one removes it. A finalizer may call this."""
    global current
    current = hint
    if _place is not None and _place[0] == os.getpid():
        with suppress(OSError):  # a task has closed the descriptor
            os.pwrite(
                _place[1], hint.encode(errors="backslashreplace")[:SIZE_BYTES].ljust(SIZE_BYTES, b"\0"), _place[2]
            )


def read(file: int, offset: int) -> str:
    """Return the hint of the runner that has called `install` for this file."""
    return os.pread(file, SIZE_BYTES, offset).rstrip(b"\0").decode(errors="replace")


def add_note(error: BaseException) -> None:
    """Add the hint to an exception's notes, once. Unlike its own method, this also works for a frozen class."""
    if current and type(notes := vars(error).setdefault("__notes__", [])) is list and current not in notes:
        notes.append(current)
