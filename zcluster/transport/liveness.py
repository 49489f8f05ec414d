"""Proof that a process has exited.

A process is named by (pid, start ticks): the pid alone may have been given to a stranger, or to one of its threads. The
descriptor is opened first and the start time read after that, so it is known to belong to the process that was meant.
"""

from __future__ import annotations

import select
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, Final

from zcluster import platform
from zcluster.guest.unfaked import os

forks = 0
"""How many forks lie between this process and the one that imported this module: a cheap way to notice one."""
pool_task: object = None
"""Stands for the pool's task that this process is running, if any. A lock that a task holds ends with the task."""


_fork_count = 0
_pid = os.getpid()
_fork_hooks: Final[list[Callable[[], object]]] = []
_uwsgi: Final[Any] = sys.modules.get("uwsgi")  # that server forks in C, and by default runs none of Python's hooks
UNDER_UWSGI: Final = _uwsgi is not None


def after_fork(hook: Callable[[], object]) -> None:
    """Call `hook` in each forked child, even if the fork bypasses `os.register_at_fork`, as uWSGI's does."""
    _fork_hooks.append(hook)


def _notice_fork() -> int:
    """Count a fork that has happened since the last call, and run the hooks.

    Returns:
        `forks`.
    """
    global _fork_count, _pid, forks
    pid = os.getpid()
    if pid != _pid:
        _pid, _fork_count = pid, _fork_count + 1
        if _uwsgi is None:
            forks = _fork_count
        for hook in _fork_hooks:
            hook()
    return _fork_count


def _handle_fork() -> None:
    global _pid
    _pid = 0  # the first process of a new PID namespace may have its parent's id
    _notice_fork()


def warn_of_thread_in_uwsgi_master() -> None:
    """Warn if this is a uWSGI master that forks without the GIL: a worker hangs if another thread had it then."""
    if _uwsgi is not None and _uwsgi.masterpid() == os.getpid() and "py-call-uwsgi-fork-hooks" not in _uwsgi.opt:
        warnings.warn(
            "zcluster is used while the application loads in uWSGI's master, which starts a thread there. uWSGI's "
            "workers can then hang at their start. Add --py-call-uwsgi-fork-hooks or --lazy-apps to its options",
            RuntimeWarning,
            stacklevel=2,
        )


def _follow_uwsgi() -> None:
    """Hook into uWSGI's forks. The application may replace its one hook, so each read of `forks` checks as well."""
    earlier = getattr(_uwsgi, "post_fork_hook", lambda: None)

    def post_fork_hook() -> None:
        _notice_fork()
        earlier()

    def read_missing(name: str) -> int:
        if name != "forks":
            raise AttributeError(name)
        return _notice_fork()

    _uwsgi.post_fork_hook = post_fork_hook
    del globals()["forks"]
    globals()["__getattr__"] = read_missing


os.register_at_fork(after_in_child=_handle_fork)
if _uwsgi is not None:
    _follow_uwsgi()

OWNER_VARIABLE: Final = "ZCLUSTER_OWNER"
"""From the supervisor of a private cluster to its children: "pid:start ticks" of the process that it belongs to."""
CLEANUP_VARIABLE: Final = "ZCLUSTER_CLEANUP"
"""The module that ends such a cluster without its supervisor: `python -m MODULE CLUSTER_DIRECTORY`."""
OWNER_GRACE_MS: Final = 2_000


def start_ticks(pid: int) -> int | None:
    """Start time of a process in clock ticks since boot; None if it is gone or a zombie."""
    stat = platform.read_stat(pid)
    return None if stat is None or stat.dead else stat.start_ticks


def works_in(pid: int, directory: str | os.PathLike[str]) -> bool | None:
    """Whether a process has this working directory, by whatever path and name it is known; None: it cannot be seen,
    because one of them is gone, or not ours to see."""
    try:
        return os.path.samestat(os.stat(platform.working_directory(pid)), os.stat(directory))
    except OSError:
        return None


class ProcessWatch:
    """Watches one process. `dead` turns True on proof only; `fd` becomes readable when the process exits.

    `fd` is -1 where the system offers no proof, as for a process of another PID `namespace` (see `platform.life`):
    then `dead` stays False for ever.
    """

    def __init__(self, pid: int, ticks: int, namespace: str | None = None) -> None:
        self.pid = pid
        self.dead = False
        self.fd = -1
        if namespace is not None and namespace != platform.pid_namespace():
            return
        try:
            self.fd = platform.open_process(pid)
        except OSError as error:
            self.dead = error.errno in platform.NO_PROCESS
            return
        self.dead = platform.life(pid, ticks) is platform.Life.DEAD

    def check(self) -> bool:
        """Ask the system now, without waiting. True: it has exited."""
        if not self.dead and self.fd >= 0:
            self.dead = platform.has_exited(self.fd)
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
