"""Whether the system's limit of processes and threads leaves room for a cluster.

ZeroMQ aborts a process whose thread is refused. A cluster's processes start at the same time and take each other's
room, so the room for all of them is checked before the first one starts.
"""

import mmap
import time
from typing import Final

from zcluster.config import Settings
from zcluster.errors import LimitReached
from zcluster.host.platform import cgroups
from zcluster.transport.limits import count_startable_threads

PROCESS_THREADS: Final = 3
"""A process has its own thread and two of ZeroMQ."""
REPLICA_THREADS: Final = 8
ROUTER_DISK_THREADS: Final = 3
CALLER_THREADS: Final = 6
ARENA_BYTES: Final = 64 << 20
"""glibc reserves so much address space for the allocations of a new thread, and never releases it."""
STACK_BYTES: Final = 8 << 20
RELEASE_S: Final = 0.05
"""The kernel counts a thread until a moment after its `join`."""


def threads_needed(settings: Settings, *, is_owned: bool = False) -> int:
    """Return the threads of an idle cluster. Each child of an owned one has a thread that watches the owner."""
    others = 2 + settings.nodes * settings.workers + bool(settings.archive)  # with the supervisor and the router
    threads = settings.nodes * REPLICA_THREADS + others * PROCESS_THREADS + ROUTER_DISK_THREADS
    threads += bool(settings.gateway)
    if settings.transport == "tcp":
        threads += settings.nodes + 2  # each server authenticates its clients
    return threads + settings.nodes + others if is_owned else threads


def check_thread_room(settings: Settings, *, is_owned: bool = False) -> None:
    """Raise `LimitReached` unless a cluster can start. Threads are tried only if a limit may be near."""
    needed = threads_needed(settings, is_owned=is_owned) + CALLER_THREADS
    limits = cgroups.near_thread_limits(needed)
    if not limits or not _has_memory_for(needed):
        return
    room = count_startable_threads(needed)
    if room < needed:
        raise LimitReached(
            f"the cluster needs {needed} processes and threads, and more for its tasks, but the system allows only "
            f"{room} more: {', and '.join(limits)}. Raise the limit, or use fewer nodes or workers"
        )
    time.sleep(RELEASE_S)


def _has_memory_for(threads: int) -> bool:
    """Return whether so many threads fit into this process. Under `ulimit -v`, they may fit only into several."""
    import resource

    stack_bytes = max(STACK_BYTES, resource.getrlimit(resource.RLIMIT_STACK)[0])
    try:
        with (
            mmap.mmap(-1, threads * stack_bytes, mmap.MAP_PRIVATE),
            mmap.mmap(-1, (threads + 1) * ARENA_BYTES, mmap.MAP_PRIVATE, prot=0),
        ):
            return True
    except OSError, OverflowError:
        return False
