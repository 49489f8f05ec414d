"""Memory that processes share. A port's workers need it, and cannot afford the time to import `platform`."""

import os
from _thread import allocate_lock
from importlib import import_module

REORDERS_STORES = os.uname().machine not in ("x86_64", "amd64", "i686")
"""Whether another processor may see this one's writes out of order, unless there is a `fence` between them."""


def fence() -> None:
    """Order this thread's accesses to shared memory: a release that is followed by an acquisition does that."""
    lock = allocate_lock()
    lock.acquire()  # on x86, any atomic instruction is enough
    if REORDERS_STORES:
        lock.release()
        lock.acquire()


def new_file() -> int:
    """Return a file without a name. On Linux it is in memory, and needs no room in /dev/shm."""
    try:
        if hasattr(os, "memfd_create"):
            return os.memfd_create("zcluster")
        create = import_module("ctypes").pythonapi.memfd_create  # conda's Python lacks it. This finds the C library's
        if (file := int(create(b"zcluster", 1))) >= 0:  # 1 is MFD_CLOEXEC
            return file
    except AttributeError, ImportError, OSError:  # macOS, or a sandbox
        pass
    import tempfile

    with tempfile.TemporaryFile() as temporary:
        return os.dup(temporary.fileno())
