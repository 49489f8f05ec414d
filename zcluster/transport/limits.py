"""Keep processes within the operating system's limits on open files and threads.

ZeroMQ aborts the whole process if a listener gets no descriptor for a new connection, or if a new context gets no
descriptor or no thread. Each kind of process avoids that in its own way:

    supervisor                     raises the soft limit to the hard one, up to OPEN_FILES_MAX
    replicas, router               raise the soft limit likewise, and refuse clients in time (`Admission`)
    workers                        keep the raised limit, but restore the user's original limit for the user's code
    users' programs                keep their limit; zcluster first checks that enough descriptors are free, and
                                   accepts no ZeroMQ connections there

The functions are thread-safe. An `Admission` must be used by only one thread.
"""

import errno
import threading
import time
from collections.abc import Collection, Iterable, Sized
from contextlib import suppress
from pathlib import Path
from typing import Final

from zcluster.base.permissions import share
from zcluster.errors import LimitReached
from zcluster.host import platform
from zcluster.host.guest.unfaked import os, read_bytes
from zcluster.transport import marks
from zcluster.transport.liveness import start_ticks

OPEN_FILES_VARIABLE: Final = "ZCLUSTER_OPEN_FILES"
"""The environment variable in which the supervisor tells its workers the soft limit that the cluster was started
with."""
OPEN_FILES_MAX: Final = 1 << 20
HEAD_ROOM: Final = 16
"""The number of descriptors that must remain free in a user's program after zcluster has opened its own."""
CLIENT_DESCRIPTORS: Final = 4
CONNECTION_DESCRIPTORS: Final = 2
CONTEXT_DESCRIPTORS: Final = 8
CONTEXT_THREADS: Final = 4
FREE_MIN: Final = 64
FREE_MAX: Final = 1024
"""A server keeps a quarter of its descriptors free, but at least FREE_MIN and at most FREE_MAX. This reserve is for its
files, for commands such as `status`, and for clients that were already connecting when the server became full."""
LOOK_AGAIN_S: Final = 0.2
NO_THREAD: Final = "can't start new thread"
"""The message of the RuntimeError that Python raises if it cannot start a thread. That error has no errno."""
SHORTAGES: Final[dict[int | None, str]] = {
    errno.EAGAIN: "the limit of processes and threads is reached (ulimit -u, a container's pids.max, or TasksMax)",
    errno.ENOMEM: "the limit of memory is reached (ulimit -v, vm.overcommit_memory, or the container's)",
    errno.EMFILE: "the limit of open files is reached (ulimit -n)",
    errno.ENFILE: "the system's limit of open files is reached (sysctl fs.file-max)",
}
"""Maps an errno to its explanation, for the errors with which the system temporarily refuses to start a process."""


# -- servers and workers ----------------------------------------------------------------------------------------------
def raise_open_files() -> None:
    """Let this server process open as many files as the system allows; `restore_open_files` undoes it for workers."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    os.environ[OPEN_FILES_VARIABLE] = str(soft)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    # macOS reports the hard limit as infinite, but refuses more than kern.maxfilesperproc.
    while soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        wanted //= 2


def restore_open_files() -> None:
    """Restore the soft limit of open files to the value that it had in the process that started the cluster.

    A process that runs users' code calls this first. A high limit can harm that code, because `select` cannot watch
    descriptors above 1,023, and some programs close every descriptor number up to the limit.
    """
    import resource

    before = os.environ.pop(OPEN_FILES_VARIABLE, "")
    if before.lstrip("-").isdigit():
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (int(before), hard))


class Admission:
    """Keeps new clients away from a server that is short of descriptors.

    During a shortage, the server keeps a *note*, a file in the cluster's run directory, which new clients check before
    they connect (`check_admission`). Clients that are already connected are still served.

    Args:
        directory: the cluster's directory.
        process: the name of this process in the cluster.
    """

    def __init__(self, directory: Path, process: str) -> None:
        self._note = _note(directory, process)
        self._count_at = 0
        self._waiting: threading.Thread | None = None
        with suppress(OSError):
            self._note.unlink()

    def note_shortage(self, clients: int, lanes: Sized = ()) -> None:
        """Write the note file if descriptors have run short. `clients` is the number of clients seen so far.

        Descriptors are counted only now and then. A thread writes the note, and removes it once enough are free. The
        descriptors of the `lanes` are charged to the server's reserve, so lanes never cause a client to be refused.
        """
        if clients < self._count_at:
            return
        spare = _spare() + len(lanes)
        self._count_at = clients + max(1, spare // 4)
        if spare <= 0 and (self._waiting is None or not self._waiting.is_alive()):
            self._waiting = threading.Thread(target=self._keep_note, args=(lanes,), name="admission", daemon=True)
            with suppress(RuntimeError):  # after a failure, a later client triggers another attempt
                self._waiting.start()

    def _keep_note(self, lanes: Sized) -> None:
        try:
            self._note.write_text(f"{os.getpid()} {start_ticks(os.getpid()) or 0} {open_files_max()}", "utf-8")
            share(self._note)
        except OSError:
            return
        while _spare() + len(lanes) <= 0:
            time.sleep(LOOK_AGAIN_S)
        with suppress(OSError):
            self._note.unlink()


def check_admission(directory: Path, processes: Iterable[str]) -> None:
    """Check that none of these server processes has left a note that it is full (see `Admission`).

    Raises:
        LimitReached: If one of them takes no more clients.
    """
    for process in processes:
        try:
            pid, ticks, limit = map(int, read_bytes(_note(directory, process)).split())
        except OSError, ValueError:
            continue
        # A note is stale if the server that wrote it was killed.
        if start_ticks(pid) == ticks or marks.is_held_anywhere(directory, pid, ticks):
            from zcluster.config import command  # imported here, so that a runner that imports its script starts faster

            zcluster = command(directory)
            raise LimitReached(
                f"{process} has as many clients as its limit of {limit:,} open files allows. Close some, let threads "
                f"share one, or raise the hard limit (ulimit -Hn) and then restart: {zcluster} down && {zcluster} up"
            )


def _note(directory: Path, process: str) -> Path:
    return directory / "run" / f"{process}.full"


def open_files_max() -> int:
    """Return this process's soft limit of open files."""
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else soft


def _spare() -> int:
    """Return how many descriptors this server can still give to clients. Zero or less means none."""
    limit = open_files_max()
    try:
        taken = len(os.listdir(platform.DESCRIPTORS))
    except OSError:
        return 0
    return limit - taken - min(max(limit // 4, FREE_MIN), FREE_MAX)


# -- users' programs --------------------------------------------------------------------------------------------------
def prepare_client(directory: Path, processes: Collection[str]) -> None:
    """Check that these server processes admit another client, and that this program has descriptors for it.

    Raises:
        LimitReached: A server is full, or this program has too few free descriptors.
    """
    check_admission(directory, processes)
    check_descriptors(CLIENT_DESCRIPTORS + CONNECTION_DESCRIPTORS * len(processes))


def check_descriptors(count: int) -> None:
    """Check that `count` more descriptors can be opened, and HEAD_ROOM besides, by opening and closing them.

    Raises:
        LimitReached: Too few descriptors are free.
    """
    taken: list[int] = []
    try:
        taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(count + HEAD_ROOM - 1):
            taken.append(os.dup(taken[0]))
    except OSError as error:
        reason = error
    else:
        return
    finally:
        for descriptor in taken:
            os.close(descriptor)
    if reason.errno == errno.ENFILE:
        raise LimitReached("no room for a client: the whole system has no more open files to give (sysctl fs.file-max)")
    raise LimitReached(
        f"no room for a client, which takes {count} descriptors and leaves {HEAD_ROOM} free: {_open_files()}. Close "
        f"what is not needed, let threads share one client, or {_how_to_raise()}"
    )


def _open_files() -> str:
    try:
        has = f"has {len(os.listdir(platform.DESCRIPTORS)):,} open files"
    except OSError:
        has = "has no descriptor left"
    return f"this program {has}, and its limit is {open_files_max():,}"


def _how_to_raise() -> str:
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return f"raise it (ulimit -n {hard}, or resource.setrlimit)" if soft < hard else "raise it (ulimit -Hn)"


def check_closable(descriptors: Iterable[int]) -> None:
    """Check that a child process could close these inherited descriptors, which works only below the soft limit.

    A program may have lowered that limit after it opened the descriptors.

    Raises:
        LimitReached: A descriptor is at or above the soft limit of open files.
    """
    highest, limit = max(descriptors, default=0), open_files_max()
    if highest >= limit:
        raise LimitReached(
            f"descriptor {highest:,} is open and inheritable, but above this program's limit of {limit:,} open files: "
            f"no process can be started without it. Close it, or raise the limit (ulimit -n {highest + 1})"
        )


def check_context() -> None:
    """Check that the descriptors and threads for a new ZeroMQ context are available.

    Raises:
        LimitReached: The process has too few descriptors or threads left.
    """
    check_descriptors(CONTEXT_DESCRIPTORS)
    if count_startable_threads(CONTEXT_THREADS) < CONTEXT_THREADS:
        raise no_threads()


def count_startable_threads(wanted: int) -> int:
    """Return how many of `wanted` further threads the system allows, by starting them."""
    gate = threading.Event()
    started: list[threading.Thread] = []
    try:
        for _ in range(wanted):
            thread = threading.Thread(target=gate.wait, name="zcluster-probe", daemon=True)
            thread.start()
            started.append(thread)
    except RuntimeError, MemoryError:
        pass
    finally:
        gate.set()
        for thread in started:
            thread.join()
    return len(started)


def blames_threads(last_words: str) -> bool:
    """Return whether the end of a log shows that Python or ZeroMQ was refused a thread."""
    return NO_THREAD in last_words or (os.strerror(errno.EAGAIN) in last_words and "thread.cpp" in last_words)


def no_threads() -> LimitReached:
    return LimitReached(
        "no room for a client: the system starts no more threads for this program. End some, let threads share one "
        "client, or raise the limit (ulimit -u, or the container's)"
    )
