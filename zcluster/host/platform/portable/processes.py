"""The identity and the state of processes. psutil is imported at the first use, because that takes long."""

from __future__ import annotations

import errno
import functools
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from zcluster.errors import NotSupported
from zcluster.host.guest import fakes
from zcluster.host.guest.unfaked import os
from zcluster.host.platform import common, procfs
from zcluster.host.platform.common import TICKS_PER_SECOND, Life, Stat

if TYPE_CHECKING:
    import psutil

_FRAMEWORK_PROGRAM: Final = ".app/Contents/MacOS/"
_LAUNCHER_VARIABLE: Final = "__PYVENV_LAUNCHER__"


@functools.cache
def boot_id() -> str:
    """A name that changes when the machine restarts, and not when its clock is set."""
    if sys.platform == "darwin":
        from zcluster.host.platform import libc

        return libc.read_sysctl("kern.bootsessionuuid").lower()
    with suppress(OSError):
        return common.read_boot_id()
    import psutil

    return f"{round(psutil.boot_time()):x}"  # a sandbox without that file; its start is a fixed time


def _start_seconds(process: Any) -> float:
    """The kernel's own record of a process's start.

    The public `create_time` follows changes of the system's clock, so a living process would seem to be another one.

    Raises:
        NotSupported: If this psutil does not give it.
    """
    import psutil

    with suppress(AttributeError, TypeError):  # this is private to psutil, and may change
        return float(process._proc.create_time(monotonic=True))
    if sys.platform != "linux":
        raise NotSupported(f"zcluster cannot identify processes with psutil {psutil.__version__}; install psutil 7.2")
    while True:  # on Linux the public time is the kernel's plus the time of the boot
        booted = psutil.boot_time()
        created = psutil.Process(process.pid).create_time()
        if psutil.boot_time() == booted:
            return created - booted


def _is_psutil_blind() -> bool:
    """Return whether pyfakefs hides /proc, so that psutil would take every process for dead."""
    return sys.platform == "linux" and fakes.are_files_faked()


def read_stat(pid: int) -> Stat | None:
    """The state of a process; None if none can be seen.

    Raises:
        OSError: If the system refuses to tell.
    """
    if _is_psutil_blind():
        return procfs.read_stat(pid)
    import psutil

    try:
        process = psutil.Process(pid)
        with process.oneshot():
            status = process.status()
            start_ticks = round(_start_seconds(process) * TICKS_PER_SECOND)
        if sys.platform == "linux" and not psutil.pid_exists(pid):  # a thread's id
            return None
    except psutil.AccessDenied:
        raise PermissionError(errno.EACCES, f"process {pid} is hidden from this user") from None
    except psutil.NoSuchProcess, ValueError, FileNotFoundError, ProcessLookupError:
        return None
    session = parent = 0
    with suppress(OSError):
        session = os.getsid(pid)
    with suppress(psutil.Error, OSError):
        parent = process.ppid()
    dead = status in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    return Stat(dead, status == psutil.STATUS_STOPPED, session, start_ticks, parent)


def life(pid: int, start_ticks: int | None = None, namespace: str | None = None) -> Life:
    """Whether a process lives. One that cannot be seen from here is UNKNOWN, never DEAD.

    Args:
        start_ticks: its start time; a process with that id and another start time is a stranger. None: any process.
        namespace: the `pid_namespace` in which it has that id. None: that of this process.
    """
    return common.judge_life(read_stat, pid, start_ticks, namespace)


def _ask[T](pid: int, question: Callable[[psutil.Process], T], unknown: T) -> T:
    """Return `question(process)` for the process with this id, or `unknown` if it is gone or hidden."""
    if _is_psutil_blind():
        return unknown
    import psutil

    try:
        return question(psutil.Process(pid))
    except psutil.Error, OSError, SystemError:  # macOS fails in several ways for a process that is exiting
        return unknown


def process_ids() -> list[int]:
    """The ids of all processes that can be seen."""
    import psutil

    return psutil.pids()


def command_line(pid: int) -> list[str]:
    """The arguments of a process; none if they cannot be read.

    In a framework build for macOS, `python` is a launcher: it replaces itself by the program in the framework, and
    puts that program's path first. Only the launcher's path tells the virtual environment, so it is put back.
    """
    if _is_psutil_blind():
        return procfs.command_line(pid)
    arguments: list[str] = _ask(pid, lambda process: process.cmdline(), [])
    if arguments and _FRAMEWORK_PROGRAM in arguments[0]:
        arguments[0] = environment_of(pid, _LAUNCHER_VARIABLE).get(_LAUNCHER_VARIABLE, arguments[0])
    return arguments


def environment_of(pid: int, prefix: str = "") -> dict[str, str]:
    """The variables with a prefix that a process was started with; none if they cannot be read."""
    if _is_psutil_blind():
        return procfs.environment_of(pid, prefix)
    variables: dict[str, str] = _ask(pid, lambda process: process.environ(), {})
    return {name: value for name, value in variables.items() if name.startswith(prefix)}


def working_directory(pid: int) -> str:
    """A path that leads to the working directory of a process, or to nothing if that is gone or unknown."""
    if _is_psutil_blind():
        return procfs.working_directory(pid)
    return _ask(pid, lambda process: process.cwd(), "") or os.devnull + "/unknown"


def root_directory(pid: int) -> str:
    """The prefix with which an absolute path means what it means to a process."""
    return ""


def open_file(pid: int, descriptor: int) -> str:
    """A path that leads to the regular file behind a descriptor of a process, or to nothing."""
    return _ask(pid, lambda process: next((one.path for one in process.open_files() if one.fd == descriptor), ""), "")


def soft_limit_of(pid: int, kind: int) -> int:
    """A resource limit of a child process. Where the system does not tell, the one that it has inherited."""
    import resource

    return resource.getrlimit(kind)[0]


def listening_sockets(directory: str, pids: Collection[int]) -> set[str]:
    """The paths in a directory at which these processes, and perhaps others, listen, even if the files are gone."""
    from socket import SOCK_STREAM

    def bound(process: psutil.Process) -> list[str]:
        return [str(one.laddr) for one in process.net_connections("unix") if one.type == SOCK_STREAM]

    return {path for pid in pids for path in _ask(pid, bound, list[str]()) if path.startswith(f"{directory}/")}


class StopProbe:
    """Tells, often and cheaply, whether one process is stopped by a signal or a tracer."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def is_stopped(self) -> bool:
        return _ask(self._pid, lambda process: process.status() in ("stopped", "tracing-stop"), False)

    def close(self) -> None:
        pass


def set_process_name(name: str) -> None:
    """Set the short name that `top` and `ps -o comm` show for this process, where the system allows it.

    Linux keeps 15 bytes. Threads and forks that start later inherit the name.
    """


def relabel(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Replace what `command_line` and `environment_of` report for this process, which must have only one thread.

    Raises:
        OSError: The system cannot do it, or the command has another program or is longer than the original one.
    """
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def accept_remote_fences() -> bool:
    """Let `fence_others` reach this process. Return False if the system cannot do that."""
    return False


def fence_others() -> bool:
    """Make a `fence` in each process that accepts it, wherever that one is. Return False if the system cannot."""
    return False


def resident_bytes() -> int:
    """The resident memory of this process."""
    return _ask(os.getpid(), lambda process: process.memory_info().rss, 0)
