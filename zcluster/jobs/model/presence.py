"""Marks that exist exactly as long as their process: the kernel's proof that a job runner or a run is gone.

A mark is a hash, held on the cluster's directory through `platform.Marks`. The kernel drops it when the process dies or
the machine restarts, and a copy of the directory has none. A forked child would keep it alive, so it closes its copy.

A run sets its mark and then looks for its job runner's. A successor sees that the job runner's mark is gone, and then
looks for the run's. So either the run does not start, or the successor waits for its end.

Marks prove nothing about another host. So where hosts share a store, a job runner's record names its *site*.
"""

import os
import socket
import weakref
from hashlib import blake2b
from typing import Final

from zcluster.host import platform
from zcluster.jobs.model.records import RunnerRecord
from zcluster.system.process import boot_id
from zcluster.transport import liveness


def runner_mark(runner: str) -> int:
    """Return the number of the mark that a job runner holds while it lives: a hash of its id."""
    return int.from_bytes(blake2b(runner.encode(), digest_size=8).digest()) >> 2


def run_mark(runner: str, job_key: str) -> int:
    """Return the number of the mark that a process holds while it runs this job for this job runner."""
    return runner_mark(f"{runner} {job_key}")


def site_of(directory: str) -> str:
    """Return a name for this directory in this running kernel. Host names, paths and copied files may be equal."""
    status = os.stat(directory)
    identity = (boot_id(), socket.gethostname(), status.st_dev, status.st_ino)
    return blake2b(repr(identity).encode(), digest_size=8).hexdigest()


class Presence:
    """One holder of marks. It does not see its own marks, but those of other holders in the same process."""

    def __init__(self, marks: platform.Marks, site: str) -> None:
        self.site = site
        self._marks = marks
        weakref.finalize(self, marks.close).atexit = False
        _holders.add(self)

    @classmethod
    def open(cls, directory: str) -> Presence | None:
        """Return a holder, or None if the directory cannot be locked."""
        try:
            site = site_of(directory)
            presence = cls(platform.Marks(directory), site)
        except OSError:
            return None
        try:
            presence.set(0)
            presence.clear(0)
        except OSError:
            return None
        return presence

    def set(self, mark: int) -> None:
        self._marks.set(mark)

    def clear(self, mark: int) -> None:
        self._marks.clear(mark)

    def is_set(self, mark: int) -> bool:
        """Return whether another holder has this mark."""
        return self._marks.is_set(mark)

    def proves_dead(self, runner_id: str, record: RunnerRecord) -> bool:
        """Return whether another job runner has held its mark in this directory, and no longer does."""
        is_local = record.present or record.site == self.site
        return is_local and not self.is_set(runner_mark(runner_id))


_holders: Final[weakref.WeakSet[Presence]] = weakref.WeakSet()


def _close_inherited() -> None:
    for presence in _holders:
        presence._marks.close(inherited=True)


liveness.after_fork(_close_inherited)
