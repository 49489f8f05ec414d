"""Keep a process's standard streams on its log when a tool such as logrotate renames or removes that file.

The path is checked before each write. So no signal is needed, an idle process does nothing, and no line goes to a file
that has been compressed and removed. Native code and child processes write to the descriptors without that check.
"""

import io
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zcluster.system.process import log_path

APPEND: Final = os.O_WRONLY | os.O_APPEND | os.O_CREAT


class OpenLog:
    """A log of a cluster, with the descriptors that append to it."""

    def __init__(self, path: Path, descriptors: tuple[int, ...]) -> None:
        self._path = path
        self._descriptors = descriptors
        self._file = os.fstat(descriptors[0])
        self._cluster = path.parents[1].stat()

    def reopen_if_moved(self) -> None:
        """Point the descriptors at the file that has the log's name now. After any error they keep their file."""
        with suppress(OSError):
            if os.path.samestat(os.stat(self._path), self._file):
                return
        with suppress(OSError):
            self._reopen()

    def _reopen(self) -> None:
        # A runner inherits this object, but its descriptors are pipes.
        stale = [number for number in self._descriptors if os.path.samestat(os.fstat(number), self._file)]
        is_same_cluster = os.path.samestat(self._path.parents[1].stat(), self._cluster)
        if not stale or not is_same_cluster:
            return
        opened = os.open(self._path, APPEND, self._file.st_mode & 0o666)
        try:
            for number in stale:
                os.dup2(opened, number, os.get_inheritable(number))
            self._file = os.fstat(opened)
        finally:
            os.close(opened)


_log: OpenLog | None = None


def write(descriptor: int, data: bytes) -> int:
    """Like `os.write` on a standard stream, but to the log's present file."""
    if _log is not None:
        _log.reopen_if_moved()
    return os.write(descriptor, data)


class _RawStream(io.FileIO):
    def write(self, data: Any, /) -> int:
        return write(self.fileno(), data)


def follow_renames(directory: Path | str, process: str) -> None:
    """Replace `sys.stdout` and `sys.stderr`, unless this process was started by hand with other output than its log."""
    global _log
    path = log_path(Path(directory).absolute(), process)
    try:
        # The log may have been renamed while this process started.
        files = (path.with_name(name) for name in os.listdir(path.parent) if name.startswith(path.name))
        if not any(os.path.samestat(file.stat(), os.fstat(2)) for file in files):
            return
        _log = OpenLog(path, (2, 1))
    except OSError:
        return
    for descriptor, name in ((1, "stdout"), (2, "stderr")):
        previous = getattr(sys, name)
        previous.flush()
        raw = _RawStream(descriptor, "w", closefd=False)
        raw.name = previous.name
        stream = io.TextIOWrapper(
            raw, previous.encoding, previous.errors, line_buffering=True, write_through=previous.write_through
        )
        vars(stream)["mode"] = "w"
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
