"""End a process that user code has forked, when it leaves that code: its outcome is not that of the call.

Otherwise the child would report a result through its parent's sockets, and then compete with it for further calls.
Whatever calls user code notes `liveness.forks` first, and calls `exit_fork` if that has changed afterwards.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import NoReturn


def exit_fork(error: BaseException | None = None) -> NoReturn:
    """Exit as a script would that has ended with this exception, or without one."""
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
