"""Directories that are removed however the program ends.

* Normally the program removes its directory: on `remove`, when the object is collected, or at exit.
* Each directory has a *guard*, a shell in a session of its own that waits for the end of a pipe from the program and
  then removes the directory. That covers `kill -9`. The router cannot do this, because Dask and Ray have none and a
  private cluster ends with its program.
* If the guard dies too, as in a power cut, the next run in the same place finds the directory unlocked and removes it.
"""

import os
import subprocess
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

from zcluster.errors import Conflict, StorageError
from zcluster.host.platform.clock import file_time
from zcluster.mapreduce import files
from zcluster.system import run_files
from zcluster.system.mounts import IN_MEMORY, file_system
from zcluster.transport import liveness

PREFIX: Final = ".zcluster-mapreduce"
LEFTOVER_AGE_S: Final = 60
"""A younger directory may be unlocked because it is just being created."""
ON_DISK: Final = Path("/var/tmp")
_LOCK: Final = "lock"
# Service managers and batch systems send their signal to all processes of a program, including the guard.
# `rm` fails if a task that still runs creates a file at the same moment.
_GUARD: Final = (
    'trap "" HUP INT TERM; read -r line; for attempt in 1 2 3 4 5; do rm -rf -- "$1" && break; sleep 1; done'
)

_guards: Final[set[subprocess.Popen[bytes]]] = set()


def default_place() -> Path:
    """Return the temporary directory, or /var/tmp if that is the only one of the two on a disk."""
    place = Path(tempfile.gettempdir())
    if file_system(place) in IN_MEMORY and os.access(ON_DISK, os.W_OK) and file_system(ON_DISK) not in IN_MEMORY:
        return ON_DISK
    return place


class Scratch:
    """A new private directory in `place`.

    Raises:
        StorageError: The directory cannot be created, or its guard cannot be started.
    """

    def __init__(self, place: Path) -> None:
        _remove_leftovers(place)
        self.path = place / files.unique_name(PREFIX)
        locks: list[int] = []
        with files.reporting("create a directory in", place):
            guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, "zcluster-scratch-guard", self.path],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                bufsize=0,
                cwd="/",
                env={
                    "PATH": f"{os.defpath}:{os.environ.get('PATH', '')}"
                },  # without the marks of a cluster's processes
                start_new_session=True,
            )
            _guards.add(guard)
            self.remove = weakref.finalize(self, _remove, self.path, guard, locks)
            try:
                self.path.mkdir(0o700)
                locks.append(run_files.lock(self.path / _LOCK))
            except BaseException:
                self.remove()
                raise


def _remove(path: Path, guard: subprocess.Popen[bytes], locks: list[int]) -> None:
    if guard not in _guards:  # in a forked child
        return
    _guards.remove(guard)
    assert guard.stdin is not None
    with guard.stdin, suppress(StorageError):  # if this fails or is interrupted, the guard takes over
        for descriptor in locks:
            run_files.unlock(descriptor)
        run_files.remove_tree(path)
        guard.kill()
    guard.wait()


def _remove_leftovers(place: Path) -> None:
    """Remove this user's directories whose program and guard have both died."""
    for path in place.glob(f"{PREFIX}-*"):
        with suppress(OSError, Conflict, StorageError):
            status = path.lstat()
            if status.st_uid == os.geteuid() and file_time() - status.st_mtime > LEFTOVER_AGE_S:
                run_files.unlock(run_files.lock(path / _LOCK))
                run_files.remove_tree(path)


def _disown_guards() -> None:
    """Close the pipes in a forked child, which would otherwise keep the guards waiting."""
    for guard in _guards:
        assert guard.stdin is not None
        guard.stdin.close()
        guard.returncode = 0  # it is not this process's child
    _guards.clear()


liveness.after_fork(_disown_guards)
