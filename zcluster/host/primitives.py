"""The few calls that differ by kernel and that a port needs. Importing `platform` would slow its start by a tenth."""

import os
import select
import signal
import sys
from _thread import allocate_lock, start_new_thread
from contextlib import suppress
from importlib import import_module

IS_X86 = os.uname().machine in ("x86_64", "amd64", "i686")
"""Such a processor keeps its stores in order, and its loads, without `keep_order`."""
_F_SETSIG = 10


def keep_order() -> None:
    """Order this thread's accesses to shared memory, in the way of `platform.fence`."""
    with (lock := allocate_lock()):
        pass
    lock.acquire()


def new_file() -> int:
    """Return a file without a name. On Linux it is in memory, and needs no room in /dev/shm."""
    try:
        if hasattr(os, "memfd_create"):
            return int(os.memfd_create("zcluster"))
        create = import_module("ctypes").pythonapi.memfd_create  # conda's Python lacks it. This finds the C library's
        if (file := int(create(b"zcluster", 1))) >= 0:  # 1 is MFD_CLOEXEC
            return file
    except AttributeError, ImportError, OSError:  # macOS, or a sandbox
        pass
    import tempfile

    with tempfile.TemporaryFile() as temporary:
        return os.dup(temporary.fileno())


def die_at_hang_up(pipe: int) -> None:
    """Kill this process when the pipe's last writing end is closed. The pipe must carry no data."""

    def watch(timeout_ms: int | None) -> None:
        poll = select.poll()
        poll.register(pipe, select.POLLIN)
        if any(events != select.POLLNVAL for _, events in poll.poll(timeout_ms)):
            os.kill(os.getpid(), signal.SIGKILL)

    if sys.platform == "linux":  # the kernel sends the signal, so a call that holds the GIL cannot delay it
        import fcntl

        with suppress(OSError):  # an open file has only one owner, so this process needs its own
            own = os.open(f"/proc/self/fd/{pipe}", os.O_RDONLY | os.O_NONBLOCK)
            fcntl.fcntl(own, _F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(own, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(own, fcntl.F_SETFL, os.O_ASYNC)
            watch(0)
            return
    start_new_thread(watch, (None,))
