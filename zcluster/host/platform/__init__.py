"""The system calls that differ by kernel. Other packages use `platform.NAME`, and never a call that one system lacks.

    common      records, and functions that are the same in both modes
    linux       Linux mode: pidfds, epoll, eventfd, memfd, /proc, prctl, locks of open file descriptions
    portable    the same names from POSIX and psutil: poll, pipes, unlinked files, flock, a watcher thread
    procfs      the identity of a process from /proc, for both modes on Linux
    libc, green helpers of the modules above: calls into the C library, and epoll under gevent

These modules are imported directly:

    clock       the monotonic clock, which the tests of a user's program cannot freeze
    clock_identity  whether two processes read the same monotonic clock
    queues      a queue whose timeouts work in every Python version
    peers       sockets between a program and its runners, and socket pairs that keep message boundaries
    cgroups     limits and counters of control groups; unavailable where the system has no such files
    mount_table the mount points that this process sees
    trials      one short use of each facility, for `zcluster doctor`
    pages       detection of writes to memory; unavailable where the kernel does not support it

Each process chooses Linux mode or portable mode once, at import. Processes of both modes work together on one machine.
Type checkers see the portable signatures, and a test compares them with the signatures of Linux mode.

In both modes, a process that the caller cannot inspect is reported as *unknown*, never as dead.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Final

from zcluster import _keep_modules
from zcluster.host.platform.common import *  # noqa: F403

_keep_modules()  # every client loads this package, through whichever name the program has imported

VARIABLE: Final = "ZCLUSTER_PLATFORM"


def _why_portable() -> str:
    if os.environ.get(VARIABLE) == "portable":
        return f"{VARIABLE}=portable"
    if sys.platform != "linux":
        return f"the system is {sys.platform}"
    else:
        from zcluster.host.platform.linux import missing_facility

        return missing_facility()


WHY_PORTABLE: Final = _why_portable()
"""The reason for portable mode; empty in Linux mode."""
PORTABLE: Final = bool(WHY_PORTABLE)

if TYPE_CHECKING or PORTABLE:
    from zcluster.host.platform.portable import *  # noqa: F403
else:
    from zcluster.host.platform.linux import *  # noqa: F403
