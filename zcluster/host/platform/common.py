"""Records, constants and functions that are the same in both modes."""

import errno
import math
import select
import signal
import sys
import termios
import time
from _thread import allocate_lock
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Final, NamedTuple, Protocol

from zcluster.host.guest.unfaked import fcntl, open, os
from zcluster.host.platform.clock import monotonic

TICKS_PER_SECOND: Final = os.sysconf("SC_CLK_TCK")
SOCKET_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
SPARE_SIGNAL: Final[int] = vars(signal)["SIGRTMIN"] + 7 if hasattr(signal, "SIGRTMIN") else signal.SIGVTALRM
"""A signal that programs hardly use, and that ends a process without a handler."""
NO_PROCESS: Final = (errno.ESRCH, errno.ENOENT, errno.EINVAL)
"""What `open_process` says of an id that no process has; the last two, by the kernel's age, where a thread has it."""
ZEROMQ_THREAD_PREFIX: Final = 926
"""Begins the names of a client's ZeroMQ threads, to tell them from a user's. pyzmq takes only a number."""
HANG_UP_WAIT_S_MAX: Final[float | None] = 0.2 if sys.platform == "darwin" else None
"""The longest poll(2) that asks only for POLLHUP. On macOS, once data have come, only the next call sees a hang-up."""
C_STDOUT: Final = "__stdoutp" if sys.platform == "darwin" else "stdout"
"""The symbol of the C library's standard output."""
SHARED_MEMORY: Final = "/dev/shm"
"""A directory in memory. Not every system has it."""
REORDERS_STORES: Final = os.uname().machine not in ("x86_64", "amd64", "i686")
"""Whether another processor may see this one's writes out of order, unless there is a `fence` between them."""
CLOCK_BOOTTIME: Final = 7  # on Linux; old builds of conda's Python lack the name
SOCK_SEQPACKET: Final = 5  # on Linux
MARK_FILES: Final = "marks"
"""The subdirectory for the `Marks` of processes in portable mode."""

FileActions = Sequence[tuple[Any, ...]]
"""As `os.posix_spawn` takes them."""


class Life(Enum):
    """What is known of a process. Only DEAD is a proof of its death."""

    ALIVE = "alive"
    DEAD = "dead"
    UNKNOWN = "unknown"  # it is in another PID namespace, or the system hides it from this user


class Stat(NamedTuple):
    """The state of a process. `dead`: it has exited, and is not reaped yet. `paused`: by a signal."""

    dead: bool
    paused: bool
    session: int
    start_ticks: int  # since the boot on Linux, since 1970 on macOS
    parent: int = 0  # 0 if it is not known

    @property
    def age_seconds(self) -> float:
        now = boot_ns() / 1e9 if sys.platform == "linux" else time.time()
        return max(0.0, now - self.start_ticks / TICKS_PER_SECOND)


class Thread(NamedTuple):
    """A thread of this process, as the kernel knows it. `id` is that of `threading.get_native_id`."""

    id: int
    name: str  # at most 15 bytes
    is_sleeping: bool


class Mapped(NamedTuple):
    """A range of addresses that is backed by a file or shared with other processes."""

    start: int
    end: int
    shared: bool
    writable: bool
    offset: int
    inode: int
    name: str


class Poller(Protocol):
    """The part of `select.epoll` that both modes have. Events are `select.POLLIN` and `select.POLLOUT`.

    One thread may wait while others change the set. A poller's `fileno` may be registered with another poller.
    """

    def register(self, fd: int, eventmask: int, /) -> None: ...

    def modify(self, fd: int, eventmask: int, /) -> None: ...

    def unregister(self, fd: int, /) -> None: ...

    def poll(self, timeout_s: float | None, events_max: int = -1, /) -> list[tuple[int, int]]: ...

    def fileno(self) -> int: ...

    def close(self) -> None: ...


def boot_ns() -> int:
    """A monotonic clock that goes on while the machine is suspended."""
    return time.clock_gettime_ns(CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC)


def poll_ms(seconds: float) -> int:
    """A timeout for poll(2): rounded up, and at most the 24 days that it can take."""
    return min(math.ceil(max(0.0, seconds) * 1000), (1 << 31) - 1)


def readable(descriptor: int, timeout_s: float | None = 0.0) -> bool:
    """Wait until a descriptor can be read, and return whether it can."""
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(None if timeout_s is None else poll_ms(timeout_s)))


def wait_for_hang_up(descriptor: int, timeout_s: float) -> bool:
    """Wait until a pipe, socket or terminal has lost its other end, and return whether it has. A file never does."""
    poller = select.poll()
    poller.register(descriptor, select.POLLHUP)  # with an empty mask, macOS would report nothing
    give_up_at = monotonic() + timeout_s
    while True:
        left_s = max(0.0, give_up_at - monotonic())
        wait_s = min(left_s, HANG_UP_WAIT_S_MAX or left_s)
        for _, events in poller.poll(poll_ms(wait_s)):
            if events & select.POLLNVAL and _is_open(descriptor):  # macOS cannot poll devices, such as /dev/null
                time.sleep(left_s)
                return False
            return True
        if wait_s >= left_s:
            return False


def _is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


def unread_bytes(write_end: int) -> int:
    """Return the number of bytes that have been written to a pipe and not read yet.

    Raises:
        OSError: The descriptor is not an open pipe.
    """
    if sys.platform == "darwin":  # there FIONREAD counts only at the other end
        return os.fstat(write_end).st_size
    else:
        count = bytearray(4)
        fcntl.ioctl(write_end, termios.FIONREAD, count)
        return int.from_bytes(count, sys.byteorder)


def has_desktop() -> bool:
    """Whether a browser would open a window of its own, and not take over the terminal."""
    return sys.platform == "darwin" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def fence() -> None:
    """Order this thread's accesses to shared memory: a release that is followed by an acquisition does that."""
    lock = allocate_lock()
    lock.acquire()  # on x86, any atomic instruction is enough
    if REORDERS_STORES:
        lock.release()
        lock.acquire()


def pid_namespace() -> str:
    """Name the set of processes whose ids mean something to this process; empty where there is only one."""
    try:
        return str(os.stat("/proc/self/ns/pid").st_ino)
    except OSError:
        return ""


def judge_life(read_stat: Callable[[int], Stat | None], pid: int, ticks: int | None, namespace: str | None) -> Life:
    """Return whether a process is alive, dead or hidden. Each mode's `life` calls this with its own `read_stat`."""
    if namespace is not None and namespace != pid_namespace():
        return Life.UNKNOWN
    try:
        stat = read_stat(pid)
    except OSError:  # hidden, or there is no descriptor left to look with
        return Life.UNKNOWN
    if stat is not None:
        return Life.DEAD if stat.dead or ticks not in (None, stat.start_ticks) else Life.ALIVE
    try:
        os.kill(pid, 0)
    except PermissionError:  # /proc is mounted with hidepid
        return Life.UNKNOWN
    except OSError, OverflowError:
        pass
    return Life.DEAD


def affinity(pid: int = 0) -> set[int]:
    """The processors in a process's affinity mask, by default in our own, or else those of the machine."""
    read = getattr(os, "sched_getaffinity", None)
    return set(read(pid) if read is not None else range(os.cpu_count() or 1))


def allowed_processors() -> int:
    """The number of processors in `affinity`."""
    return len(affinity())


def spawn_session(command: list[str], environment: Mapping[str, str], actions: FileActions) -> int:
    """Start a program in a session of its own, no signal blocked or ignored.

    Returns:
        Its pid.
    """
    signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    try:
        return os.posix_spawn(
            command[0], command, environment, file_actions=actions, setsid=True, setsigmask=[], setsigdef=signals
        )
    except NotImplementedError:
        from zcluster.host.platform import libc

        return libc.spawn_session(command, environment, actions)


def read_boot_id() -> str:
    """The kernel's random name for this boot.

    Raises:
        OSError: Raised where there is no such file.
    """
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()


def outgoing_ports() -> tuple[int, int]:
    """The first and the last port that the system gives to outgoing connections."""
    try:
        with open("/proc/sys/net/ipv4/ip_local_port_range") as file:
            first, last = map(int, file.read().split())
    except OSError, ValueError:
        return 32_768, 60_999 if sys.platform == "linux" else 65_535
    return first, last


def mapped_ranges(only_shared: bool = False) -> list[Mapped] | None:
    """This process's mappings of files and of shared memory; None where the system does not list them."""
    ranges = []
    with suppress(FileNotFoundError, PermissionError), open("/proc/self/maps", "rb") as file:
        for line in file:
            span, mode, offset, _, inode, *name = line.rstrip(b"\n").split(maxsplit=5)
            if inode != b"0" and (not only_shared or mode.endswith(b"s")):
                start, end = (int(bound, 16) for bound in span.split(b"-"))
                path = os.fsdecode(name[0]) if name else ""
                ranges.append(Mapped(start, end, mode.endswith(b"s"), b"w" in mode, int(offset, 16), int(inode), path))
        return ranges
    return None


def path_of_mapping(mapped: Mapped) -> str:
    """A path by which other processes can open a mapped file; empty for anonymous memory.

    That of a deleted file leads through the descriptor that `mmap` keeps open; see `ends_with_process`.
    """
    if not mapped.name.endswith(" (deleted)"):
        return mapped.name
    directory = f"/proc/{os.getpid()}/fd"
    for descriptor in os.listdir(directory):
        path = f"{directory}/{descriptor}"
        with suppress(OSError):
            if os.readlink(path) == mapped.name and os.stat(path).st_ino == mapped.inode:
                return path
    return ""


def ends_with_process(path: str) -> bool:
    """Whether a path leads through a descriptor of a process."""
    return path.startswith("/proc/")


def free_mappings() -> int | None:
    """How many more mappings the kernel allows this process; None where it names no limit."""
    try:
        with open("/proc/sys/vm/max_map_count", "rb") as limit, open("/proc/self/maps", "rb") as mappings:
            return int(limit.read()) - sum(1 for _ in mappings)
    except OSError:
        return None


def trim_heap(*, keep_buffers: bool = False, buffer_bytes: int = 4 << 20) -> None:
    """Give free memory back to the system, if the C library is glibc.

    Args:
        keep_buffers: from now on keep large buffers, which glibc would give back and fetch again page by page.
        buffer_bytes: the size up to which they are kept.
    """
    trim_threshold, mmap_threshold = -1, -3
    with suppress(ImportError, OSError, AttributeError):  # no ctypes, or another C library
        import ctypes

        library = ctypes.CDLL(None)
        library.malloc_trim(0)
        if keep_buffers:
            library.mallopt(mmap_threshold, buffer_bytes)
            library.mallopt(trim_threshold, 4 * buffer_bytes)


def share_heap() -> None:
    """Let later threads reuse each other's free memory. glibc would give each an arena, which keeps its peak size."""
    arena_max = -8
    with suppress(ImportError, OSError, AttributeError):  # no ctypes, or another C library
        import ctypes

        ctypes.CDLL(None).mallopt(arena_max, 1)


def raise_oom_score(adjustment: int, *, is_parent: bool = False) -> None:
    """Offer this process, and its later children, to the OOM killer. Does nothing where the system forbids that.

    Where the whole container would die with this process, a higher score would only expose the store.

    Args:
        is_parent: other runs would die with this process, so it gets half of the adjustment.
    """
    from zcluster.host.platform import cgroups

    wanted = adjustment // 2 if is_parent else adjustment
    if wanted and not cgroups.is_killed_as_group(cgroups.SELF):
        with suppress(OSError, ValueError), open("/proc/self/oom_score_adj", "r+b", buffering=0) as file:
            if int(file.read()) < wanted:
                os.pwrite(file.fileno(), b"%d" % wanted, 0)
