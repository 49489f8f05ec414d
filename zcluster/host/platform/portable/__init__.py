"""Portable mode: for macOS, and for a Linux that lacks or denies a system call.

The docstrings in this package also apply to the functions of the same names in Linux mode.

    processes   identity and state, through psutil
    exits       a thread that watches for deaths; signals; descendants
    polling     pollers and wake-ups from poll(2) and pipes; datagrams
    files       unlinked files, durability, liveness locks
    sockets     socket files, and messages over stream sockets; used by `peers`

The same code runs on every system, so that tests on Linux cover it. The few branches that only macOS takes say so.
"""

from zcluster.host.platform.portable.exits import *  # noqa: F403
from zcluster.host.platform.portable.files import *  # noqa: F403
from zcluster.host.platform.portable.polling import *  # noqa: F403
from zcluster.host.platform.portable.processes import *  # noqa: F403
