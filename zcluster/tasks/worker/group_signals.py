"""Notice the signals that are sent to the program's process group, such as Ctrl-C.

The workers of a standard pool are in that group, but runners lead groups of their own. A signal handler could not pass
the signals on, because it does not learn whether a signal was sent to the group or to the program alone. So a small
process in the group serves as a witness: a signal that ends it was sent to the group.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress

from zcluster.host import platform


class SignalWitness:
    """A shell that waits for a line. It also ends when the program does.

    Attributes:
        ended: a descriptor that becomes readable when the process has ended. The owner closes it.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.setblocking(True)
            as_input = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)]
            self._pid = os.posix_spawn("/bin/sh", ["sh", "-c", "read line"], {}, file_actions=as_input)
            self.ended = os.dup(ours.fileno())

    def reap(self) -> int:
        """End the process if it still runs. Return the signal that the group has got, or 0."""
        with suppress(ChildProcessError, ProcessLookupError):  # the program has reaped it
            if not platform.readable(self.ended, 0):
                os.kill(self._pid, signal.SIGKILL)
            number = -os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
            return number if number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT) else 0
        return 0
