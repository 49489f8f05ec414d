"""Linux mode. `portable` has the same names, and its docstrings state the contracts.

Python's own function is taken where there is one. conda's Python is built for older kernels and lacks some functions
and constants, so those have a fallback or are given as numbers here.
"""

from __future__ import annotations

import errno
import functools
import select
import signal
import sys
from _socket import AF_UNIX, SOCK_DGRAM, socket  # `socket` is slow to import
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from struct import Struct
from typing import TYPE_CHECKING, Final

from zcluster.host.guest.unfaked import fcntl, open, os
from zcluster.host.platform import common, procfs
from zcluster.host.platform.common import Life, Poller, Thread

if TYPE_CHECKING:
    import psutil

assert sys.platform == "linux"

DESCRIPTORS: Final = "/proc/self/fd"
RECEIVE_FLAGS: Final = 0x40000000  # MSG_CMSG_CLOEXEC
SEND_FLAGS: Final = 0x4000  # MSG_NOSIGNAL
CAN_SHUT_DATAGRAMS: Final = True
CAN_TELL_UNSHARED: Final = True
CAN_RUN_USER_CODE_IN_FORKS: Final = True

# The same numbers on all processors but Alpha and MIPS. The C library has functions for them only since glibc 2.36.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_MEMBARRIER: Final = {"x86_64": 324, "aarch64": 283}.get(os.uname().machine) if sys.maxsize > 1 << 32 else None
_MEMBARRIER_GLOBAL_EXPEDITED, _MEMBARRIER_REGISTER_GLOBAL_EXPEDITED = 2, 4
_MFD_CLOEXEC: Final = 1
_F_SETSIG: Final = 10
_SOCK_NONBLOCK: Final = os.O_NONBLOCK
_O_TMPFILE: Final = 0o20000000 | os.O_DIRECTORY
_F_OFD_GETLK, _F_OFD_SETLK, _F_SETPIPE_SZ, _F_GETPIPE_SZ = 36, 37, 1031, 1032
_FS_IOC_GETVERSION: Final = 0x80087601
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_SI_KERNEL: Final = 0x80
_FLOCK: Final = Struct("hhqqi4x")  # type, whence, start, length, pid
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


def missing_facility() -> str:
    """Try the calls that old kernels lack and sandboxes deny. Name the first that fails; empty if all work."""
    opened: list[int] = []
    facility = "pidfd_open"
    try:
        opened.append(open_process(os.getpid()))
        facility = "pidfd_send_signal"
        signal_process(opened[0], 0)
        facility = "memfd_create"
        opened.append(memory_file("zcluster-trial"))
        facility = "F_OFD_GETLK"
        fcntl.fcntl(opened[1], _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0))
        facility = "eventfd"
        opened.append(os.eventfd(0))
        facility = "SOCK_SEQPACKET"
        socket(AF_UNIX, common.SOCK_SEQPACKET).close()
        facility = "/proc"
        os.stat("/proc/sys/kernel/random/boot_id")
    except AttributeError, ImportError:
        return f"this Python lacks {facility}"
    except OSError as error:
        return "" if error.errno in _SHORTAGES else f"the system refuses {facility} ({error.strerror})"
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return ""


def _call(function: str, *arguments: int | bytes) -> int:
    from zcluster.host.platform import libc  # ctypes is slow to import

    return libc.call(function, *arguments)


# -- identity ---------------------------------------------------------------------------------------------------------
boot_id = functools.cache(common.read_boot_id)
read_stat = procfs.read_stat


def life(pid: int, start_ticks: int | None = None, namespace: str | None = None) -> Life:
    return common.judge_life(read_stat, pid, start_ticks, namespace)


# -- other processes --------------------------------------------------------------------------------------------------
def process_ids() -> list[int]:
    return [int(entry) for entry in os.listdir("/proc") if entry.isdigit()]


command_line = procfs.command_line
environment_of = procfs.environment_of
working_directory = procfs.working_directory


def root_directory(pid: int) -> str:
    return f"/proc/{pid}/root"


def open_file(pid: int, descriptor: int) -> str:
    """Return a path that leads to the file behind a descriptor of a process. Nothing is opened."""
    return f"/proc/{pid}/fd/{descriptor}"


def soft_limit_of(pid: int, kind: int) -> int:
    import resource

    if hasattr(resource, "prlimit"):
        return resource.prlimit(pid, kind)[0]
    from zcluster.host.platform import libc

    return libc.soft_limit_of(pid, kind)


def listening_sockets(directory: str, pids: Collection[int]) -> set[str]:
    accepts_connections = 1 << 16
    try:
        with open("/proc/net/unix", encoding=sys.getfilesystemencoding(), errors="surrogateescape") as file:
            found = [line.rstrip("\n").split(None, 7) for line in file if f" {directory}/" in line]
    except OSError:
        return set()
    return {fields[7] for fields in found if len(fields) == 8 and int(fields[3], 16) & accepts_connections}


class StopProbe:
    def __init__(self, pid: int) -> None:
        self._stat = -1
        with suppress(OSError):
            self._stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY)

    def is_stopped(self) -> bool:
        try:
            return os.pread(self._stat, 512, 0).rsplit(b")", 1)[1].split()[0] in (b"T", b"t")
        except OSError, IndexError:
            return False

    def close(self) -> None:
        if self._stat >= 0:
            os.close(self._stat)


# -- exits and signals ------------------------------------------------------------------------------------------------
def open_process(pid: int) -> int:
    """Return a pidfd, which becomes readable when the process has exited. The caller closes it."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def has_exited(process: int, timeout_s: float | None = 0.0) -> bool:
    return common.readable(process, timeout_s)


def signal_process(process: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(process, number)
    else:
        _call("syscall", _PIDFD_SEND_SIGNAL, process, number, 0, 0)


def child_has_exited(pid: int, *, wait: bool = False) -> bool:
    """Return whether a child has exited, without reaping it. With `wait`, block until it has."""
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT | (0 if wait else os.WNOHANG)) is not None


def fork() -> int:
    return os.fork()


def signal_at_parent_death(number: int) -> None:
    with suppress(OSError):
        _call("prctl", _PR_SET_PDEATHSIG, number, 0, 0, 0)


def kill_group_at_hang_up(pipe: int) -> None:
    fcntl.fcntl(pipe, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    if common.wait_for_hang_up(pipe, 0):
        os.killpg(0, signal.SIGKILL)


def wait_signal(numbers: Collection[int]) -> tuple[int, bool]:
    """Wait for one of some blocked signals. Return its number, and whether the kernel (the terminal) has sent it."""
    received = signal.sigwaitinfo(numbers)
    return received.si_signo, received.si_code == _SI_KERNEL


class Descendants:
    """The processes that call `adopt` are subreapers: a descendant that detaches itself still becomes their child."""

    def __init__(self) -> None:
        self.environment: dict[str, str] = {}

    def adopt(self) -> None:
        with suppress(OSError):
            _call("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    def strays(self) -> list[psutil.Process]:
        """Return no processes: a subreaper finds all its descendants by following children."""
        return []


# -- this process -----------------------------------------------------------------------------------------------------
def list_threads() -> list[Thread]:
    threads = []
    for entry in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{entry}/stat", "rb") as file:
                before, _, after = file.read().rpartition(b")")
        except FileNotFoundError, ProcessLookupError:  # the thread has ended
            continue
        name = before.partition(b"(")[2].decode(errors="replace")
        threads.append(Thread(int(entry), name, is_sleeping=after.startswith(b" S")))
    return threads


def set_process_name(name: str) -> None:
    with suppress(OSError), open("/proc/self/comm", "wb", buffering=0) as file:
        file.write(os.fsencode(name))


def relabel(command: Sequence[str], environment: Mapping[str, str]) -> None:
    from zcluster.host.platform import libc

    words = b"".join(os.fsencode(word) + b"\0" for word in command)
    variables = b"".join(os.fsencode(f"{name}={value}") + b"\0" for name, value in environment.items())
    libc.relabel(words, variables)


def resident_bytes() -> int:
    with open("/proc/self/statm", "rb", buffering=0) as file:
        return int(file.read().split()[1]) * _PAGE_BYTES


def read_umask() -> int:
    with open("/proc/self/status", "rb") as file:
        return next(int(line.split()[1], 8) for line in file if line.startswith(b"Umask:"))


def accept_remote_fences() -> bool:
    return _membarrier(_MEMBARRIER_REGISTER_GLOBAL_EXPEDITED)


def fence_others() -> bool:
    return _membarrier(_MEMBARRIER_GLOBAL_EXPEDITED)


def _membarrier(command: int) -> bool:
    try:
        return _MEMBARRIER is not None and _call("syscall", _MEMBARRIER, command, 0, 0) == 0
    except OSError:
        return False


# -- waiting ----------------------------------------------------------------------------------------------------------
def open_poller() -> Poller:
    if "gevent.monkey" in sys.modules or not hasattr(select, "epoll"):
        from zcluster.host.platform.green import open_epoll

        return open_epoll()
    return select.epoll()


class Wakeup:
    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def set(self) -> None:
        try:
            os.eventfd_write(self.fd, 1)
        except OSError, ValueError:  # the counter is full, or the loop has closed the descriptor
            pass

    def clear(self) -> None:
        try:
            os.eventfd_read(self.fd)
        except BlockingIOError:
            pass

    def wait(self) -> None:
        common.readable(self.fd, None)
        self.clear()

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def datagram_socket() -> socket:
    return socket(AF_UNIX, SOCK_DGRAM | _SOCK_NONBLOCK)


class _SelfClosingSocket(socket):
    """Closes without a warning when collected. A finalizer in Python could swallow another thread's exception."""

    __slots__ = ()
    __del__ = socket.close


def packet_socket() -> socket:
    return _SelfClosingSocket(AF_UNIX, common.SOCK_SEQPACKET | _SOCK_NONBLOCK)


def grow_pipe(pipe: int, size_bytes: int) -> None:
    with suppress(OSError):  # the user's quota of pipe memory is used up
        fcntl.fcntl(pipe, _F_SETPIPE_SZ, size_bytes)


def pipe_bytes_max(pipe: int) -> int:
    return fcntl.fcntl(pipe, _F_GETPIPE_SZ)


# -- files ------------------------------------------------------------------------------------------------------------
def memory_file(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def unnamed_file(directory: str | os.PathLike[str]) -> int:
    return os.open(directory, _O_TMPFILE | os.O_RDWR, 0o600)


def reserve(file: int, size_bytes: int) -> None:
    os.posix_fallocate(file, 0, size_bytes)


def inode_generation(file: int) -> int:
    try:
        return int.from_bytes(fcntl.ioctl(file, _FS_IOC_GETVERSION, bytes(8)), sys.byteorder)
    except OSError:
        return 0


def sync(file: int) -> None:
    os.fsync(file)


def sync_data(file: int) -> None:
    os.fdatasync(file)


def exchange(one: str | os.PathLike[str], other: str | os.PathLike[str]) -> None:
    """Swap two names of one file system atomically."""
    at_current_directory, rename_exchange = -100, 2
    paths = at_current_directory, os.fsencode(one), at_current_directory, os.fsencode(other)
    try:
        _call("renameat2", *paths, rename_exchange)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(one), None, str(other)) from None


def check_unshared(file: int) -> None:
    """Raise OSError unless this descriptor is certainly the only use of its file."""
    # The kernel grants a write lease only to the file's sole user. SIGURG is ignored; the default would kill us.
    fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)


class Marks:
    """A mark is a shared lock on one byte of the directory. No file is involved."""

    def __init__(self, directory: str) -> None:
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    def set(self, mark: int) -> None:
        self._control(_F_OFD_SETLK, fcntl.F_RDLCK, mark)

    def clear(self, mark: int) -> None:
        self._control(_F_OFD_SETLK, fcntl.F_UNLCK, mark)

    def is_set(self, mark: int) -> bool:
        """Return whether another holder, in either mode, has this mark."""
        if _FLOCK.unpack(self._control(_F_OFD_GETLK, fcntl.F_WRLCK, mark))[0] != fcntl.F_UNLCK:
            return True
        if not os.access(common.MARK_FILES, os.F_OK, dir_fd=self._descriptor):
            return False
        from zcluster.host.platform.portable.files import has_mark_file  # a process in portable mode has been here

        return has_mark_file(self._descriptor, mark)

    def close(self, *, inherited: bool = False) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _control(self, command: int, kind: int, mark: int) -> bytes:
        return fcntl.fcntl(self._descriptor, command, _FLOCK.pack(kind, os.SEEK_SET, mark, 1, 0))
