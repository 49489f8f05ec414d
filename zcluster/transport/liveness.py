"""Proof that a process has exited: pidfds.

A process is named by (pid, start ticks): the pid alone may have been given to a stranger, or to one of its threads. For
a thread's id /proc has an entry, kill(2) finds its process, and pidfd_open(2) says that there is none. The pidfd is
opened first and the start time read after that, so the descriptor is known to belong to the process that was meant.
"""

from __future__ import annotations

import errno
import os
import select
import sys
import threading
from typing import Final

from zcluster import syscalls

forks = 0
"""How many forks lie between this process and the one that imported this module: a cheap way to notice one."""
pool_task: object = None
"""Stands for the pool's task that this process is running, if any. A lock that a task holds ends with the task."""


def _count_fork() -> None:
    global forks
    forks += 1


os.register_at_fork(after_in_child=_count_fork)

OWNER_VARIABLE: Final = "ZCLUSTER_OWNER"
"""From the supervisor of a private cluster to its children: "pid:start ticks" of the process that it belongs to."""
CLEANUP_VARIABLE: Final = "ZCLUSTER_CLEANUP"
"""The module that ends such a cluster without its supervisor: `python -m MODULE CLUSTER_DIRECTORY`."""
OWNER_GRACE_MS: Final = 2_000
DEAD_STATES: Final = (b"Z", b"X", b"x")
"""Of a process that has exited and whose parent has not asked how."""
NO_PROCESS: Final = (errno.ESRCH, errno.ENOENT, errno.EINVAL)
"""What pidfd_open(2) says of an id that no process has; the last two, by the kernel's age, where a thread has it."""


def read_stat_fields(pid: int) -> list[bytes] | None:
    """What /proc/<pid>/stat says behind the name, from the state (field 3) on; None when there is no such process."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            if b"\nTgid:\t%d\n" % pid not in file.read():
                return None  # a thread's id
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rsplit(b")", 1)[1].split()
    except (FileNotFoundError, ProcessLookupError, IndexError):
        return None


def start_ticks(pid: int) -> int | None:
    """Start time of a process in clock ticks since boot; None if it is gone or a zombie."""
    fields = read_stat_fields(pid)
    return None if fields is None or fields[0] in DEAD_STATES else int(fields[19])


def works_in(pid: int, directory: str | os.PathLike[str]) -> bool | None:
    """Whether a process has this working directory, by whatever path and name it is known; None: nobody can tell,
    because one of them is gone, or not ours to see."""
    try:
        return os.path.samestat(os.stat(f"/proc/{pid}/cwd"), os.stat(directory))
    except OSError:
        return None


class ProcessWatch:
    """Watches one process. `dead` turns True on proof only; `fd` becomes readable when the process exits.

    `fd` is -1 where the system offers no proof (no pidfd support): then `dead` stays False for ever.
    """

    def __init__(self, pid: int, ticks: int) -> None:
        self.pid = pid
        self.dead = False
        self.fd = -1
        try:
            self.fd = syscalls.pidfd_open(pid)
        except OSError as error:
            self.dead = error.errno in NO_PROCESS
            return
        if start_ticks(pid) != ticks:
            self.dead = True

    def check(self) -> bool:
        """Ask the system now, without waiting. True: it has exited."""
        if not self.dead and self.fd >= 0:
            poller = select.poll()
            poller.register(self.fd, select.POLLIN)
            self.dead = bool(poller.poll(0))
        return self.dead

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def exit_with_owner() -> None:
    """End this process, one of a private cluster, soon after the cluster's owner has exited.

    The supervisor ends all of them at once; this is for the case that it has been killed as well. A thread waits in
    poll(2), which costs nothing, and then turns this process into the clean-up that the supervisor has named: it ends
    all others, paused ones included, and removes the files. Without OWNER_VARIABLE: nothing.
    """
    owner = os.environ.get(OWNER_VARIABLE, "")
    pid, _, ticks = owner.partition(":")
    if not (pid.isdigit() and ticks.isdigit()):
        return
    watch = ProcessWatch(int(pid), int(ticks))

    def wait() -> None:
        poller = select.poll()
        if not watch.dead:
            if watch.fd < 0:
                return
            poller.register(watch.fd, select.POLLIN)
            while not poller.poll():
                pass
            poller.unregister(watch.fd)
        poller.poll(OWNER_GRACE_MS)
        module = os.environ.get(CLEANUP_VARIABLE)
        if module is None:
            os._exit(0)
        directory = os.environ.get("ZCLUSTER_DIRECTORY", "")
        os.execv(sys.executable, [sys.executable, "-P", "-m", module, directory])

    threading.Thread(target=wait, name="owner-watch", daemon=True).start()
