"""The running-task record: what a worker runs, in shared memory, readable after its death.

    run/<worker>.task, 88 bytes, little endian
    0      4        8       16      24       32       40      48      56     64       72       80     88
    | "zctw" | intent | pid | ticks | client | number | flags | began | home | loaned | failed | took |

client = number = 0: nothing is running. `flags`: those of the task, see `protocol`. `began`: monotonic nanoseconds.
`home`: pid of the process in which the worker's tasks run now, which leads a process group; 0: there is none. The home
writes the task that it begins, the worker the rest: it clears the task when the home has ended all that it was given.
`loaned`: tasks that have ended without the router's knowledge (see `loan`), how many of them `failed`, and how many
nanoseconds all `took`; the home counts. The files of older versions end before these numbers, or before the last.

A new run of a worker makes a new file (a new inode), so a reader that mapped the old one still sees the last record of
the dead. `intent`: somebody meant to kill this run, so no task is charged. The file lies in the cluster's run
directory, in the page cache: no disk is touched before a task.

The other way there is a signal, `FINISH`: take nothing new, finish what you run, and end. SIGTERM leaves less time.
"""

from __future__ import annotations

import mmap
import os
import signal
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from zcluster.tasks.protocol import TaskId
from zcluster.transport.liveness import start_ticks
from zcluster.types import Nanoseconds

FINISH: Final = signal.SIGUSR1
SIZE_BYTES: Final = 88
SUFFIX: Final = ".task"
_MAGIC: Final = b"zctw"
_HEAD: Final = Struct("<4sIQQ")
_INTENT: Final = Struct("<I")
_TASK: Final = Struct("<QQQQ")
_TASK_AT: Final = _HEAD.size
_RUNNER: Final = Struct("<Q")
_RUNNER_AT: Final = _TASK_AT + _TASK.size
_LOANED: Final = Struct("<QQ")
_LOANED_AT: Final = _RUNNER_AT + _RUNNER.size
_TOOK: Final = Struct("<Q")
_TOOK_AT: Final = _LOANED_AT + _LOANED.size


def record_path(run_directory: Path, worker: str) -> Path:
    return run_directory / f"{worker}{SUFFIX}"


def worker_of(descriptor: int) -> str:
    """Return the name of the worker whose record is open as `descriptor`."""
    return os.readlink(f"/proc/self/fd/{descriptor}").rpartition("/")[2].rpartition(SUFFIX)[0]


class RunningTask:
    """The writing side: a worker's, and that of its homes, which get the descriptor `fd`. Raises: OSError (no room)."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._map = mmap.mmap(fd, 0)
        self._pack = _TASK.pack_into

    @classmethod
    def create(cls, run_directory: Path, worker: str) -> RunningTask:
        path = record_path(run_directory, worker)
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            # A full disk says so here; without room the mapping would end the process later.
            os.write(fd, _HEAD.pack(_MAGIC, 0, os.getpid(), start_ticks(os.getpid()) or 0).ljust(SIZE_BYTES, b"\0"))
            found = cls(fd)
            os.replace(temporary, path)
        except OSError:
            os.close(fd)
            temporary.unlink(missing_ok=True)
            raise
        return found

    def set(self, client: int, number: int, flags: int, began: Nanoseconds = 0) -> None:
        self._pack(self._map, _TASK_AT, client, number, flags, began)

    def clear(self) -> None:
        self._pack(self._map, _TASK_AT, 0, 0, 0, 0)

    def running(self) -> TaskId | None:
        """Return the task that the record names."""
        client, number, _, _ = _TASK.unpack_from(self._map, _TASK_AT)
        return TaskId(client, number) if client else None

    def running_since(self) -> tuple[TaskId | None, Nanoseconds]:
        """Return the running task and when it began, in one read."""
        client, number, _, began = _TASK.unpack_from(self._map, _TASK_AT)
        return TaskId(client, number) if client else None, began

    def set_began(self, began: Nanoseconds) -> None:
        client, number, flags, _ = _TASK.unpack_from(self._map, _TASK_AT)
        self.set(client, number, flags, began)

    def set_runner(self, pid: int) -> None:
        _RUNNER.pack_into(self._map, _RUNNER_AT, pid)

    def count_loaned(self, ended: int, failed: int, took: Nanoseconds) -> None:
        """Add to all three."""
        before = _LOANED.unpack_from(self._map, _LOANED_AT)
        _LOANED.pack_into(self._map, _LOANED_AT, before[0] + ended, before[1] + failed)
        _TOOK.pack_into(self._map, _TOOK_AT, _TOOK.unpack_from(self._map, _TOOK_AT)[0] + took)


class RunningTaskReader:
    """The router's side: one run of one worker. Raises: OSError, ValueError (not such a file)."""

    def __init__(self, path: Path) -> None:
        with open(path, "rb") as file:
            self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        if len(self._map) < _LOANED_AT:
            raise ValueError(f"{path} is too short for a running-task record")
        magic, _, self.pid, self.ticks = _HEAD.unpack_from(self._map)
        if magic != _MAGIC:
            raise ValueError(f"{path} is not a running-task record")

    def running(self) -> TaskId | None:
        client, number, *_ = _TASK.unpack_from(self._map, _TASK_AT)
        return TaskId(client, number) if client else None

    def flags(self) -> int | None:
        """Those of the task that is running."""
        client, _, flags, _ = _TASK.unpack_from(self._map, _TASK_AT)
        return flags if client else None

    def began(self) -> Nanoseconds:
        """When the task that is running was begun; 0: none is."""
        began: Nanoseconds = _TASK.unpack_from(self._map, _TASK_AT)[3]
        return began

    def runner(self) -> int:
        """Pid of the process that runs the tasks; 0: there is none."""
        pid: int = _RUNNER.unpack_from(self._map, _RUNNER_AT)[0]
        return pid

    def loaned(self) -> tuple[int, int, Nanoseconds]:
        """Tasks that were run under a loan, how many of them failed, and how long they took."""
        if len(self._map) < _TOOK_AT:
            return 0, 0, 0
        ended, failed = _LOANED.unpack_from(self._map, _LOANED_AT)
        return ended, failed, _TOOK.unpack_from(self._map, _TOOK_AT)[0] if len(self._map) >= SIZE_BYTES else 0

    def killed_on_purpose(self) -> bool:
        return bool(_INTENT.unpack_from(self._map, len(_MAGIC))[0])

    def close(self) -> None:
        self._map.close()


def read_record(run_directory: Path, worker: str, pid: int) -> RunningTaskReader | None:
    """The record of run `pid` of a worker; None: that run has none. To be closed."""
    try:
        record = RunningTaskReader(record_path(run_directory, worker))
    except (OSError, ValueError):
        return None
    if record.pid == pid:
        return record
    record.close()
    return None


def flags_of_running(run_directory: Path, worker: str, pid: int) -> int | None:
    """Flags of the task that run `pid` of a worker runs. None: it runs none, or that run has no record."""
    record = read_record(run_directory, worker, pid)
    if record is None:
        return None
    flags = record.flags()
    record.close()
    return flags


def signal_runner(run_directory: Path, worker: str, pid: int, number: int) -> None:
    """Send a signal to the process group in which run `pid` of a worker runs its tasks, if there is one."""
    record = read_record(run_directory, worker, pid)
    if record is not None:
        runner = record.runner()
        record.close()
        if runner > 1:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(runner, number)


def mark_killed_on_purpose(run_directory: Path, worker: str, pid: int) -> bool:
    """Note that run `pid` of a worker is killed on purpose, so that the task it runs is not charged for it.

    Best before the signal; up to 20 ms later is early enough. Returns: False when that run has no record.
    """
    try:
        descriptor = os.open(record_path(run_directory, worker), os.O_RDWR)
    except OSError:
        return False
    try:
        head = os.pread(descriptor, _HEAD.size, 0)
        if len(head) < _HEAD.size or _HEAD.unpack(head)[2] != pid:
            return False
        os.pwrite(descriptor, _INTENT.pack(1), len(_MAGIC))
        return True
    finally:
        os.close(descriptor)
