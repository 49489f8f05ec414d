"""Marks that exist exactly as long as their process: the kernel's proof that a job runner or a run is gone.

A mark is a shared lock on one byte of the cluster's directory, at a position that is a hash. The kernel drops it
when the process dies or the machine restarts, and a copy of the directory has none. No file is involved. A forked
child would share the lock and keep it alive, so it closes its copy.

A run sets its mark and then looks for its job runner's. A successor sees that the job runner's mark is gone, and then
looks for the run's. So either the run does not start, or the successor waits for its end.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from hashlib import blake2b
from struct import Struct
from typing import Final

_FLOCK: Final = Struct("hhqqi4x")  # type, whence, start, length, pid


def runner_mark(runner: str) -> int:
    return int.from_bytes(blake2b(runner.encode(), digest_size=8).digest()) >> 2


def run_mark(runner: str, job_key: str) -> int:
    return runner_mark(f"{runner} {job_key}")


class Presence:
    """One holder of marks. It does not see its own marks, but those of other holders in the same process."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._close = weakref.finalize(self, os.close, descriptor)
        self._close.atexit = False
        _holders.add(self)

    @classmethod
    def open(cls, directory: str) -> Presence | None:
        """Return a holder, or None if the directory cannot be locked."""
        try:
            presence = cls(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
        except OSError:
            return None
        try:
            presence.set(0)
            presence.clear(0)
        except OSError:
            return None
        return presence

    def set(self, mark: int) -> None:
        self._control(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, mark)

    def clear(self, mark: int) -> None:
        self._control(fcntl.F_OFD_SETLK, fcntl.F_UNLCK, mark)

    def is_set(self, mark: int) -> bool:
        """Return whether another holder has this mark."""
        return bool(_FLOCK.unpack(self._control(fcntl.F_OFD_GETLK, fcntl.F_WRLCK, mark))[0] != fcntl.F_UNLCK)

    def _control(self, command: int, kind: int, mark: int) -> bytes:
        return fcntl.fcntl(self._descriptor, command, _FLOCK.pack(kind, os.SEEK_SET, mark, 1, 0))


_holders: Final[weakref.WeakSet[Presence]] = weakref.WeakSet()


def _close_inherited() -> None:
    for presence in _holders:
        presence._close()
        presence._descriptor = -1


os.register_at_fork(after_in_child=_close_inherited)
