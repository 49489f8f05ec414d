"""How a replica ends when an allocation fails: at once, with a reason that the supervisor and `status` can read.

No clean-up runs, since clean-up would allocate memory too. The log and the checkpoints survive any sudden exit.
"""

import errno
import mmap
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from zcluster.base.exit_codes import EXIT_MEMORY
from zcluster.base.problems import OUT_OF_MEMORY
from zcluster.system import log_streams

PROBE_BYTES: Final = 16 << 20
"""The size of a test allocation. A process that cannot map this many more bytes cannot start a thread either."""


def lacks_memory(error: BaseException | None) -> bool:
    """Whether an error, or one of its causes, comes from a failed allocation."""
    while error is not None:
        if isinstance(error, MemoryError) or getattr(error, "errno", None) == errno.ENOMEM:
            return True
        if isinstance(error, RuntimeError | SystemError | ImportError) and not _has_headroom():
            # These errors do not name the cause if memory for a thread's stack, a lock or a shared library is lacking.
            return True
        error = error.__cause__ or error.__context__
    return False


def _has_headroom() -> bool:
    try:
        mmap.mmap(-1, PROBE_BYTES, mmap.MAP_PRIVATE).close()
    except OSError, MemoryError:
        return False
    return True


class MemoryExit:
    """Ends the process after a failed allocation. Create it early, while there is memory for its message.

    `base.problems.Failure` describes the content of `error_file`.
    """

    def __init__(self, error_file: Path) -> None:
        self._path = bytes(error_file)
        self._text = f"{OUT_OF_MEMORY}: it ran out of memory: an allocation failed\n".encode()

    def cover_threads(self) -> None:
        """End the process if another thread dies for lack of memory, since the replica would wait for it forever."""
        report = threading.excepthook

        def check(failure: threading.ExceptHookArgs) -> None:
            if lacks_memory(failure.exc_value):
                self.exit()
            report(failure)

        threading.excepthook = check

    def exit(self) -> NoReturn:
        """Write the reason to the error file and to standard error, and end the process without any clean-up."""
        try:
            with suppress(OSError):
                os.write(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), self._text)
            log_streams.write(2, self._text)
        finally:
            os._exit(EXIT_MEMORY)
