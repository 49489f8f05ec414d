"""The kernel's count of threads that are ready to run, but have no processor."""

from __future__ import annotations

import os
from contextlib import suppress


class RunQueue:
    """Reads the count from /proc/loadavg. It covers the whole machine, also inside a container."""

    def __init__(self, path: str = "/proc/loadavg") -> None:
        self._processors = os.cpu_count() or 1
        self._descriptor = -1
        with suppress(OSError):
            self._descriptor = os.open(path, os.O_RDONLY)

    def length(self) -> int:
        """Return the number of threads that wait for a processor now, or 0 if the system does not tell."""
        try:
            fields = os.pread(self._descriptor, 128, 0).split()  # as in "0.20 0.18 0.12 RUNNABLE/ALL 11206"
            runnable = int(fields[3].partition(b"/")[0])
        except (OSError, IndexError, ValueError):
            return 0
        return max(0, runnable - self._processors)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
