"""Reuse the shared files of medium-sized values. Creating, mapping and removing such a file costs far more than a copy.

A *slot* is a shared file smaller than BYTES_MAX. Its readers copy the data, so the file is free again even if they keep
the value. Unlike the other spare files (`shared_files`), a free slot is found without searching the directory. A slot
never leaves its client's directory, and a free one is removed at the client's next sweep.

    arguments   a1 --its call has ended--> in the client's list --the client renames it--> a9
    results     r7.PID.1 --the client has copied it--> f7 --the runner of task 7 + RESULT_SLOTS renames it--> r39.PID.5

To a reader, a slot looks like any other shared file.

A slot changes its owner only by a system call or a message, so the processor's memory ordering does not matter:
  * A writer takes a slot by renaming it. Only one writer can succeed, and a name that was sent never refers to other
    data.
  * A name is sent after the last write. If the writer dies earlier, the file is removed without being read or reused.
  * A stale run of a finished call may still be reading its arguments. The kernel then refuses the write lease in
    `claim`, and the file is not reused. A run that opens the file after the lease was granted sees that the old name is
    gone, and fails before it calls the function.
  * Only the client reads a result in a slot, and it does so before it frees the slot.

Threads: `FreeSlots` needs no lock, so finalizers may use it.
"""

from contextlib import suppress
from typing import Final

from zcluster.host import platform
from zcluster.host.guest.unfaked import os

BYTES_MAX: Final = 256 << 10
ARGUMENT_SLOTS: Final = 128
RESULT_SLOTS: Final = 32
"""A client has at most ARGUMENT_SLOTS free slots for arguments, and RESULT_SLOTS for results.

Results need fewer slots, because a result occupies its slot only until it arrives.
"""


def claim(free: str, path: str, may_have_readers: bool = True) -> int:
    """Rename a free slot or a spare to `path`. Return its descriptor, or -1 if it is gone or still in use."""
    if not maybe_rename(free, path):
        return -1
    file = -1
    try:
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        if may_have_readers:
            platform.check_unshared(file)
        return file
    except OSError:
        remove(path)
        if file >= 0:
            os.close(file)
        return -1


def maybe_rename(path: str, new_path: str) -> bool:
    """Rename a file, unless another process has taken or removed it."""
    try:
        os.rename(path, new_path)
    except OSError:
        return False
    return True


def remove(path: str) -> None:
    """Remove a file, unless another process has taken or removed it."""
    with suppress(OSError):
        os.unlink(path)


def result_slot(directory: str, number: int) -> str:
    """Return the path of this task's result slot. The runner takes a free slot there, and the client puts it back."""
    return f"{directory}/f{number % RESULT_SLOTS}"


class FreeSlots:
    """The free argument slots: the files that held the arguments of calls that have ended."""

    def __init__(self) -> None:
        self._paths: list[str] = []

    def add(self, path: str) -> None:
        """Keep a file for reuse, or remove it."""
        if platform.CAN_TELL_UNSHARED and len(self._paths) < ARGUMENT_SLOTS:
            self._paths.append(path)
        else:
            remove(path)

    def claim(self, path: str) -> int:
        """Rename the most recently freed file to `path`. Return its descriptor, or -1 if there is none to use."""
        try:
            return claim(self._paths.pop(), path)
        except IndexError:
            return -1

    def clear(self) -> None:
        """Remove the files."""
        with suppress(IndexError):
            while True:
                remove(self._paths.pop())
