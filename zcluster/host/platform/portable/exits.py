"""The exits of processes, without pidfds, a parent-death signal or subreapers.

One thread looks at the watched processes every LOOK_S, and exists only while there are any. For each it holds one end
of a socket pair, and the caller holds the other. The thread closes its end once it has proof of the death, which makes
the caller's end readable. A caller that closes its end ends the watch. A process that cannot be seen is not dead.

The thread blocks all signals and is unknown to `threading`. A forked child starts without it; the descriptors that the
child has inherited become readable when the parent's thread closes its ends, or when the parent exits.
"""

from __future__ import annotations

import _thread
import errno
import itertools
import select
import signal
import sys
import time
import warnings
from _socket import socketpair
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from zcluster.host.guest.unfaked import open, os
from zcluster.host.platform import common
from zcluster.host.platform.clock import monotonic
from zcluster.host.platform.common import Life, Thread
from zcluster.host.platform.portable import processes

if TYPE_CHECKING:
    import psutil

LOOK_S: Final = 0.02
THOROUGH_EVERY: Final = 10
"""Most looks only ask whether the id exists. This many apart, one also finds the zombies of other parents."""
TREE_VARIABLE: Final = "ZCLUSTER_TREE"
CAN_RUN_USER_CODE_IN_FORKS: Final = False
"""Whether a user's code may run in a fork without an exec. Apple's libraries abort there if the parent had a thread."""


class _Watched(NamedTuple):
    pid: int
    start_ticks: int | None  # None if it is hidden
    is_child: bool

    def has_exited(self) -> bool:
        if processes.life(self.pid, self.start_ticks) is not Life.DEAD:
            return False
        # Linux shows a zombie as soon as the main thread has ended, while others may still write to files.
        return processes._ask(self.pid, self._is_finished, True) if sys.platform == "linux" else True

    def _is_finished(self, process: psutil.Process) -> bool:
        return process.status() != "zombie" or process.num_threads() <= 1


class _Watcher:
    def __init__(self) -> None:
        self.lock = _thread.RLock()  # type: ignore[attr-defined, unused-ignore]
        self.by_own_end: dict[int, _Watched] = {}
        self.by_callers_end: dict[int, _Watched] = {}  # an entry stays until its number is used again
        self.parent = 0
        self.parent_signal = 0
        self.is_running = False

    def start(self) -> None:
        """Start the watching thread, with all signals blocked, unless it runs. Needs the lock.

        Raises:
            OSError: No thread can be started.
        """
        if self.is_running:
            return
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            _thread.start_new_thread(self._run, (select.poll,))  # the program may patch `select` later
        except RuntimeError:
            raise BlockingIOError(errno.EAGAIN, "the system starts no more threads") from None
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self.is_running = True

    def _run(self, new_poll: Callable[[], select.poll]) -> None:
        for look in itertools.count():
            time.sleep(LOOK_S)
            if _watcher is not self:  # a greenlet, which survives a fork
                return
            with self.lock:
                self._look_at_parent()
                with suppress(OSError, MemoryError):  # a shortage proves nothing; the next look may succeed
                    self._poll(new_poll(), thorough=look % THOROUGH_EVERY == 0)
                if not self.by_own_end and not self.parent_signal:
                    self.is_running = False
                    return

    def _look_at_parent(self) -> None:
        """Send this process the signal of `signal_at_parent_death`, once, if its parent has changed."""
        if self.parent_signal and os.getppid() != self.parent:
            number, self.parent_signal = self.parent_signal, 0
            os.kill(os.getpid(), number)

    def _poll(self, poller: select.poll, *, thorough: bool) -> None:
        """Close this thread's end for each process that has exited, and for each watch that its caller has closed."""
        if not self.by_own_end:
            return
        for end in self.by_own_end:
            poller.register(end, select.POLLIN)
        abandoned = dict(poller.poll(0))
        for end, watched in list(self.by_own_end.items()):
            if end in abandoned or ((thorough or watched.is_child or _is_free(watched.pid)) and watched.has_exited()):
                self._close(end)

    def _close(self, end: int) -> None:
        del self.by_own_end[end]
        with suppress(OSError):
            os.close(end)

    def report(self, watched: _Watched) -> None:
        """Make the descriptors of a dead process readable now."""
        with self.lock:
            for end in [end for end, other in self.by_own_end.items() if other == watched]:
                self._close(end)


def _is_free(pid: int) -> bool:
    """Return whether no process, not even a zombie, has this id."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return error.errno == errno.ESRCH
    return False


_watcher = _Watcher()


def _forget_after_fork() -> None:
    global _watcher
    inherited, _watcher = _watcher, _Watcher()
    _watcher.by_callers_end = inherited.by_callers_end
    for end in list(inherited.by_own_end):
        inherited._close(end)


# With the lock, a fork never copies the thread in the middle of a look, or of an import.
os.register_at_fork(
    before=lambda: _watcher.lock.acquire(),  # noqa: PLW0108
    after_in_parent=lambda: _watcher.lock.release(),  # noqa: PLW0108
    after_in_child=_forget_after_fork,
)


def open_process(pid: int) -> int:
    """Return a descriptor that becomes readable when a process has exited. The caller closes it.

    Raises:
        OSError: The process cannot be watched. The number is one of `NO_PROCESS` if there is no such process.
    """
    stat = None
    with suppress(PermissionError):
        stat = processes.read_stat(pid)
    if stat is None and processes.life(pid) is Life.DEAD:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    is_child = processes._ask(pid, lambda process: process.ppid() == os.getpid(), False)
    watched = _Watched(pid, None if stat is None else stat.start_ticks, is_child)
    with _watcher.lock:
        _watcher.start()
        own_end, callers_end = (end.detach() for end in socketpair())
        _watcher.by_own_end[own_end] = _watcher.by_callers_end[callers_end] = watched
    if stat is not None and stat.dead:
        has_exited(callers_end)
    return callers_end


def has_exited(process: int, timeout_s: float | None = 0.0) -> bool:
    """Wait for the exit of a process from `open_process`, and return whether it has exited."""
    watched = _watcher.by_callers_end[process]
    give_up = monotonic() + (float("inf") if timeout_s is None else timeout_s)
    pause_s = 0.0
    while not common.readable(process, pause_s):
        if watched.has_exited():
            _watcher.report(watched)
            break
        if (left_s := give_up - monotonic()) <= 0:
            return False
        pause_s = min(2 * pause_s + 0.001, left_s, LOOK_S)
    return True


def signal_process(process: int, number: int) -> None:
    """Send a signal to a process from `open_process`, and never to a successor with its id.

    Raises:
        OSError: The process has exited (ProcessLookupError), or may not be signalled.
    """
    if has_exited(process):
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    os.kill(_watcher.by_callers_end[process].pid, number)


def child_has_exited(pid: int, *, wait: bool = False) -> bool:
    """Return whether a child has exited, without reaping it.

    Raises:
        ChildProcessError: The child has been reaped. Not every platform reports that.
    """
    watched = _Watched(pid, None, True)
    while not (exited := watched.has_exited()) and wait:
        time.sleep(0.001)
    return exited


def fork() -> int:
    """`os.fork`, for a process whose only other thread may be the watcher."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
        return os.fork()


def list_threads() -> list[Thread]:
    """Return the threads of this process, including those of C libraries.

    Raises:
        OSError: Raised where that is unknown.
    """
    raise OSError(errno.ENOTSUP, "portable mode does not list them")


def signal_at_parent_death(number: int) -> None:
    """Have this process sent a signal when its present parent dies; 0 cancels that. It may not last beyond an exec."""
    with _watcher.lock:
        _watcher.parent, _watcher.parent_signal = os.getppid(), number
        if number:
            _watcher.start()


def kill_group_at_hang_up(pipe: int) -> None:
    """Have this process's group killed when the pipe that it writes to loses its reader. A read may do the same."""

    def watch() -> None:
        while not common.wait_for_hang_up(pipe, 60.0):
            pass
        if common._is_open(pipe):
            os.killpg(0, signal.SIGKILL)

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _thread.start_new_thread(watch, ())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def wait_signal(numbers: Collection[int]) -> tuple[int, bool]:
    """Wait for one of some blocked signals.

    Where the sender is unknown, SIGINT and SIGQUIT count as the terminal's while this process is in its foreground.

    Returns:
        Its number, and whether the terminal has sent it.
    """
    number = signal.sigwait(numbers)
    if number in (signal.SIGINT, signal.SIGQUIT):
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            return number, os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return number, False


class Descendants:
    """Keeps track of descendants that detach themselves. Created before the first of them is started.

    Here they are known by a variable that they inherit, or from an earlier call of `strays`. One that clears its
    environment and detaches between two calls is lost.

    Attributes:
        environment: variables to be given to the first descendant.
    """

    def __init__(self) -> None:
        self.environment: dict[str, str] = {f"{TREE_VARIABLE}_{os.urandom(6).hex()}": "1"}
        self._known: set[psutil.Process] = set()
        self._strangers: set[psutil.Process] = set()

    def adopt(self) -> None:
        """Take charge of the descendants. To be called in each process that does."""
        import psutil

        self._strangers = set(psutil.process_iter())

    def strays(self) -> list[psutil.Process]:
        """The living descendants that are not found by following children from this process."""
        import psutil

        below = set(psutil.Process().children(recursive=True))
        everything = set(psutil.process_iter())
        (name,) = self.environment
        for process in everything - self._strangers - self._known:
            if process in below or name in processes.environment_of(process.pid, name):
                self._known.add(process)
        self._known &= everything
        return [process for process in self._known - below if processes.life(process.pid) is Life.ALIVE]
