"""End a process that user code has forked, as soon as that process returns from the user code.

The child's outcome is not the outcome of the call. If the child continued, it would report a result through its
parent's sockets, and then compete with the parent for further calls. So every caller of user code reads the counter
`liveness.forks` before the call, and calls `exit_fork` afterwards if the counter has changed.
"""

import os
import sys
from contextlib import suppress
from typing import NoReturn


def exit_fork(error: BaseException | None = None) -> NoReturn:
    """Exit the process like a script that has ended with the exception `error`, or normally if `error` is None."""
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            import traceback

            traceback.print_exception(error)
        elif isinstance(error.code, int | None):
            code = (error.code or 0) % 256
        else:
            sys.stderr.write(f"{error.code}\n")
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
    finally:
        os._exit(code)
