"""The running-task record: the task that a worker is running, in shared memory that stays readable after its death.

    run/<worker>.task, 88 bytes, little endian
    0        4        8     16      24       32       40      48      56       64       72       80         88
    | "zctw" | intent | pid | ticks | client | number | flags | began | runner | loaned | failed | duration |

    intent           1 if this worker process is killed on purpose; its task is then not blamed for the death
    pid, ticks       the worker process and its start time
    client, number   the running task, or 0 and 0; `flags` are the task's, and `began` is in monotonic nanoseconds
    runner           pid of the current runner, which leads a process group; 0 if there is none
    loaned           tasks that finished without the router's knowledge (see `client.loan`); `failed` counts the
                     failures among them, and `duration` is their total in nanoseconds

The worker's name follows. Earlier releases did not write it, and then the file's name tells it.

The runner writes each task as it starts it, and counts loaned tasks. The worker writes the rest, and clears the task
when the runner has finished all that it was given.

Each worker process creates a new file (a new inode), so a reader that has mapped the old one still sees the dead
worker's last record. The file is in the cluster's run directory and stays in the page cache: a task waits for no disk.

The signal `FINISH` tells a worker to take no new task, finish the running one, and exit. SIGTERM allows less time.
"""

from __future__ import annotations

import mmap
import os
import signal
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from zcluster import platform
from zcluster.base.types import Nanoseconds
from zcluster.tasks.protocol import ANSWERED, RETURNED, RunResult, TaskId
from zcluster.transport.liveness import start_ticks

FINISH: Final = signal.SIGUSR1
SIZE_BYTES: Final = 88
SUFFIX: Final = ".task"
_NAME_BYTES_MAX: Final = 255
_MAGIC: Final = b"zctw"
_HEAD: Final = Struct("<4sIQQ")
_INTENT: Final = Struct("<I")
_TASK: Final = Struct("<QQQQ")
_TASK_AT: Final = _HEAD.size
_RUNNER: Final = Struct("<Q")
_RUNNER_AT: Final = _TASK_AT + _TASK.size
_LOANED: Final = Struct("<QQQ")
_LOANED_AT: Final = _RUNNER_AT + _RUNNER.size


class LoanTotals(NamedTuple):
    """The loaned tasks of one worker process that the router has not seen."""

    finished: int
    failed: int
    duration_ns: Nanoseconds


def record_path(run_directory: Path, worker: str) -> Path:
    return run_directory / f"{worker}{SUFFIX}"


def worker_of(descriptor: int) -> str:
    """Return the name of the worker whose record is open as `descriptor`."""
    if name := os.pread(descriptor, _NAME_BYTES_MAX, SIZE_BYTES):
        return name.decode()
    return os.readlink(platform.open_file(os.getpid(), descriptor)).rpartition("/")[2].rpartition(SUFFIX)[0]


class RunningTask:
    """The writing side, for a worker and for its runners, which get the descriptor `fd`.

    Raises:
        OSError: The file cannot be mapped.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._map = mmap.mmap(fd, 0)
        self._pack = _TASK.pack_into

    @classmethod
    def create(cls, run_directory: Path, worker: str) -> RunningTask:
        """Create the record of this process, replacing its predecessor's.

        Raises:
            OSError: The file cannot be created or written, for example on a full disk.
        """
        path = record_path(run_directory, worker)
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            # On a full disk this write fails. A write through the mapping would kill the process later instead.
            head = _HEAD.pack(_MAGIC, 0, os.getpid(), start_ticks(os.getpid()) or 0)
            os.write(fd, head.ljust(SIZE_BYTES, b"\0") + worker.encode())
            record = cls(fd)
            os.replace(temporary, path)
        except OSError:
            os.close(fd)
            temporary.unlink(missing_ok=True)
            raise
        return record

    @classmethod
    def in_memory(cls, worker: str) -> RunningTask:
        """Create a record that no router reads, under a worker's name. The caller closes it.

        Raises:
            OSError: The process is out of descriptors or memory.
        """
        fd = platform.memory_file(f"/{worker}{SUFFIX}")
        try:
            os.write(fd, bytes(SIZE_BYTES) + worker.encode())
            return cls(fd)
        except OSError:
            os.close(fd)
            raise

    def close(self) -> None:
        self._map.close()
        os.close(self.fd)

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

    def count_loaned(self, finished: int, failed: int, duration_ns: Nanoseconds) -> None:
        """Add to the `LoanTotals`."""
        all_finished, all_failed, total_ns = _LOANED.unpack_from(self._map, _LOANED_AT)
        _LOANED.pack_into(self._map, _LOANED_AT, all_finished + finished, all_failed + failed, total_ns + duration_ns)

    def uncount_loaned(self, result: RunResult) -> RunResult:
        """Take a loaned task out of the totals because its client has registered it, so that the router counts it.

        Returns:
            The result without the ANSWERED bit.
        """
        if not result.status & ANSWERED:
            return result
        status = result.status & ~ANSWERED
        self.count_loaned(-1, -(status != RETURNED), -result.duration_ns)
        return msgspec.structs.replace(result, status=status)


class RunningTaskReader:
    """The reading side: the record of one worker process.

    Raises:
        OSError: The file cannot be opened or mapped.
        ValueError: If the file is no record.
    """

    def __init__(self, path: Path) -> None:
        with open(path, "rb") as file:
            self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        if len(self._map) < SIZE_BYTES:
            raise ValueError(f"{path} is too short for a running-task record")
        magic, _, self.pid, self.ticks = _HEAD.unpack_from(self._map)
        if magic != _MAGIC:
            raise ValueError(f"{path} is not a running-task record")

    def running(self) -> TaskId | None:
        client, number, *_ = _TASK.unpack_from(self._map, _TASK_AT)
        return TaskId(client, number) if client else None

    def flags(self) -> int | None:
        """Return the flags of the running task, or None if there is none."""
        client, _, flags, _ = _TASK.unpack_from(self._map, _TASK_AT)
        return flags if client else None

    def began(self) -> Nanoseconds:
        """Return when the running task began, or 0 if there is none."""
        began: Nanoseconds = _TASK.unpack_from(self._map, _TASK_AT)[3]
        return began

    def runner(self) -> int:
        """Return the pid of the current runner, or 0 if there is none."""
        pid: int = _RUNNER.unpack_from(self._map, _RUNNER_AT)[0]
        return pid

    def loaned(self) -> LoanTotals:
        return LoanTotals(*_LOANED.unpack_from(self._map, _LOANED_AT))

    def killed_on_purpose(self) -> bool:
        return bool(_INTENT.unpack_from(self._map, len(_MAGIC))[0])

    def close(self) -> None:
        self._map.close()


def read_record(run_directory: Path, worker: str, pid: int) -> RunningTaskReader | None:
    """Open the record of worker process `pid`, for the caller to close. Return None if it has no record."""
    try:
        record = RunningTaskReader(record_path(run_directory, worker))
    except (OSError, ValueError):
        return None
    if record.pid == pid:
        return record
    record.close()
    return None


def flags_of_running(run_directory: Path, worker: str, pid: int) -> int | None:
    """Return the flags of the task that worker process `pid` is running; None if it is idle or has no record."""
    record = read_record(run_directory, worker, pid)
    if record is None:
        return None
    flags = record.flags()
    record.close()
    return flags


def signal_runner(run_directory: Path, worker: str, pid: int, number: int) -> None:
    """Send a signal to the process group of the current runner of worker process `pid`, if there is one."""
    record = read_record(run_directory, worker, pid)
    if record is not None:
        runner = record.runner()
        record.close()
        if runner > 1:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(runner, number)


def mark_killed_on_purpose(run_directory: Path, worker: str, pid: int) -> bool:
    """Record that worker process `pid` is killed on purpose, so that its task is not blamed for the death.

    Call this before the signal, or at most 20 ms after it.

    Returns:
        False if the process has no record.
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
