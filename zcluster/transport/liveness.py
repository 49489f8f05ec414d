"""Proof that a process has exited.

A process is identified by (pid, start ticks), because its pid alone may have been reused for another process or thread.
A watcher first opens the process's descriptor, and then reads its start time. If the time matches, the descriptor is
known to refer to the intended process.
"""

import select
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, Final

from zcluster.host import platform
from zcluster.host.guest.unfaked import os

forks = 0
"""The number of forks between the process that imported this module and this process. Comparing it with an earlier
value is a cheap way to detect a fork."""
pool_task: object = None
"""A token that identifies the task that this runner is executing, if any. It serves as the owner of the locks that the
task takes, so that they are released when the task ends."""


_fork_count = 0
_pid = os.getpid()
_fork_hooks: Final[list[Callable[[], object]]] = []
_uwsgi: Final[Any] = sys.modules.get("uwsgi")  # uWSGI forks in C, and by default runs none of Python's fork hooks
UNDER_UWSGI: Final = _uwsgi is not None


def after_fork(hook: Callable[[], object]) -> None:
    """Call `hook` in each forked child, even if the fork bypasses `os.register_at_fork`, as uWSGI's does."""
    _fork_hooks.append(hook)


def _notice_fork() -> int:
    """Count a fork that has happened since the last call, and run the hooks.

    Returns:
        The current value of `forks`.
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
    """Warn if this is a uWSGI master that forks without holding the GIL.

    A uWSGI worker hangs if another thread held the GIL at the moment of the fork.
    """
    if _uwsgi is not None and _uwsgi.masterpid() == os.getpid() and "py-call-uwsgi-fork-hooks" not in _uwsgi.opt:
        warnings.warn(
            "zcluster is used while the application loads in uWSGI's master, which starts a thread there. uWSGI's "
            "workers can then hang at their start. Add --py-call-uwsgi-fork-hooks or --lazy-apps to its options",
            RuntimeWarning,
            stacklevel=2,
        )


def _follow_uwsgi() -> None:
    """Install a hook that detects uWSGI's forks.

    uWSGI has only one such hook, which the application may replace. So each read of `forks` also checks for a fork.
    """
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
"""The environment variable in which a private cluster's supervisor names the cluster's owner to its children, as
"pid:start ticks"."""
CLEANUP_VARIABLE: Final = "ZCLUSTER_CLEANUP"
"""The environment variable that names the module that cleans up a private cluster whose supervisor is gone. The module
is run as `python -m MODULE CLUSTER_DIRECTORY`."""
OWNER_GRACE_MS: Final = 2_000


def start_ticks(pid: int) -> int | None:
    """Return the start time of a process in clock ticks since boot, or None if it is gone or a zombie."""
    stat = platform.read_stat(pid)
    return None if stat is None or stat.dead else stat.start_ticks


def works_in(pid: int, directory: str | os.PathLike[str]) -> bool | None:
    """Return whether `directory` is the working directory of a process, comparing inodes rather than paths.

    Return None if that cannot be determined, because the process or the directory is gone, or access is denied.
    """
    try:
        return os.path.samestat(os.stat(platform.working_directory(pid)), os.stat(directory))
    except OSError:
        return None


class ProcessWatch:
    """Watches one process. `dead` becomes True only with proof of its exit; `fd` becomes readable when it exits.

    `fd` is -1 if the system offers no such proof, as for a process of another PID `namespace` (see `platform.life`). In
    that case `dead` always stays False.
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
        """Return whether the process has exited, checking with the system without waiting."""
        if not self.dead and self.fd >= 0:
            self.dead = platform.has_exited(self.fd)
        return self.dead

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def exit_with_owner() -> None:
    """End this process of a private cluster soon after the cluster's owner has exited.

    Normally the supervisor ends all processes of the cluster at once. This function covers the case that the supervisor
    has been killed as well. A thread waits in poll(2), which uses no CPU, and then replaces this process with the
    clean-up module that CLEANUP_VARIABLE names. That module ends all other processes, paused ones included, and removes
    the cluster's files. If CLEANUP_VARIABLE is not set, the process just exits. If OWNER_VARIABLE is not set, this
    function does nothing.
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
