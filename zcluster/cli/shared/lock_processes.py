"""A command whose whole process tree is tied to a lock, for `zcluster lock`.

    front    the process that the caller started: passes signals on, and exits with the command's code
    └ keeper     holds the lock until the last descendant is gone; has a session of its own, so it survives the front
      └ command      in the front's process group, with the caller's descriptors and signal settings

Both keep track of descendants that detach themselves (`platform.Descendants`). If the front dies, the keeper ends the
tree and then releases the lock. If the keeper dies, the front kills the tree at once.

The command inherits an ignored SIGPIPE or SIGXFSZ only through `bin/zcluster`, because Python ignores both by itself.
"""

import errno
import json
import os
import select
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final, NoReturn

import psutil

from zcluster.host import platform
from zcluster.system.process import inheritable_descriptors

END_S: Final = 5.0
"""From SIGTERM to SIGKILL, if the lock lasts that long."""
LOST_END_S: Final = 0.1
"""The same once the lock is lost: the next holder may be running."""
CHECK_S: Final = 0.2
PASSED_ON: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_ENDING: Final = (signal.SIGHUP, signal.SIGTERM)
_IGNORED_BY_PYTHON: Final = (signal.SIGPIPE, signal.SIGXFSZ)
_FRONT_DIED: Final = platform.SPARE_SIGNAL
_descendants: Final = platform.Descendants()


class Signalled(BaseException):
    """A signal ended the wait for the lock."""

    def __init__(self, number: int) -> None:
        self.exit_code = 128 + number


def caller_environment() -> dict[str, str]:
    """The environment without what Python and bin/zcluster have added to it."""
    environment = dict(os.environ)
    for name in ("ZCLUSTER_COMMAND", "ZCLUSTER_IGNORED_SIGNALS", "LC_CTYPE"):
        environment.pop(name, None)
    if (locale := platform.environment_of(os.getpid()).get("LC_CTYPE")) is not None:  # Python replaces the C locale
        environment["LC_CTYPE"] = locale
    return environment


def _ignored_by_caller() -> set[int]:
    """Return the signals that the calling program ignores, so that the command can ignore them too.

    Python itself ignores SIGPIPE and SIGXFSZ, so their original state comes from ZCLUSTER_IGNORED_SIGNALS.
    """
    ignored = {int(number) for number in (*PASSED_ON, signal.SIGCHLD) if signal.getsignal(number) == signal.SIG_IGN}
    with suppress(ValueError):
        mask = int(os.environ.get("ZCLUSTER_IGNORED_SIGNALS", "0"), 16)
        ignored |= {number for number in _IGNORED_BY_PYTHON if mask >> (number - 1) & 1}
    return ignored


def _signal_descendants(number: int) -> None:
    for process in (*_descendants.strays(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):
            process.send_signal(number)


def kill_descendants(spared: Collection[psutil.Process] = ()) -> None:
    """Kill and reap the descendants of this process until none is left."""
    _descendants.strays()  # notes them while their parents live
    while children := [child for child in psutil.Process().children() if child not in spared]:
        for child in children:
            with suppress(psutil.Error):
                for process in (child, *child.children(recursive=True)):
                    process.kill()
        for child in children:
            with suppress(ChildProcessError):
                os.waitpid(child.pid, 0)
    while strays := [stray for stray in _descendants.strays() if stray not in spared]:
        for stray in strays:
            with suppress(psutil.Error):
                stray.kill()
        time.sleep(0.01)


def _exit_code(status: int) -> int:
    """Convert a wait status to a shell's exit code: 128 plus the signal's number if a signal ended the process."""
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


def run_tied(command: Sequence[str], keep: Callable[[Keeper], int], output: int | None) -> int:
    """Fork the keeper and run `keep` in it, while this process becomes the front. It must have no other threads.

    Args:
        keep: takes the lock, uses the keeper, and returns the exit code.
        output: a descriptor for the command's standard output, in place of ours.

    Returns:
        The exit code, in the front.
    """
    ignored, front = _ignored_by_caller(), os.getpid()
    awaited = {*PASSED_ON, signal.SIGCHLD} - (ignored - {signal.SIGCHLD})
    signal.signal(signal.SIGCHLD, lambda *_: None)  # macOS discards a signal without a handler, even a blocked one
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    _descendants.adopt()
    others = psutil.Process().children()  # of a shell that has replaced itself with this process
    answer_in, answer_out = os.pipe()
    keeper = os.fork()
    if keeper == 0:
        code = 1
        try:
            os.close(answer_in)
            code = Keeper(front, answer_out).serve(command, keep, output, ignored, mask)
        except Signalled as ending:
            code = ending.exit_code
        finally:
            os._exit(code)
    os.close(answer_out)
    return _be_front(keeper, answer_in, awaited, others)


def _be_front(keeper: int, answers: int, awaited: set[signal.Signals], others: list[psutil.Process]) -> int:
    """Pass signals on to the keeper until it exits or sends an exit code through the pipe `answers`. Return the code.

    If the keeper was killed, all descendants are killed too, except `others`, which this process had before.
    """
    while True:
        number, from_terminal = platform.wait_signal(awaited)
        if number != signal.SIGCHLD:
            if not from_terminal or number == signal.SIGHUP:
                os.kill(keeper, number)  # Ctrl-C and Ctrl-\ have reached the whole group already
            continue
        ended, status = os.waitpid(keeper, os.WNOHANG)
        if select.select([answers], [], [], 0)[0] and (answer := os.read(answers, 1)):
            return answer[0]
        if ended:
            if os.WIFSIGNALED(status):
                kill_descendants(spared=others)
            return _exit_code(status)


class Keeper:
    """The state of the keeper process, which starts the command and ends its process tree if the lock is lost.

    Attributes:
        front: the front's process id.
        lost: the lock was lost, or about to be, and the tree was ended for that.
    """

    def __init__(self, front: int, answers: int) -> None:
        self.front = front
        self.lost = False
        self._answers = answers
        self._descriptors = inheritable_descriptors()
        self._events: SimpleQueue[int] = SimpleQueue()
        self._link, self._command_link = socket.socketpair()
        self._command = 0
        self._status: int | None = None
        self._waits_for_lock = True
        self._answered = False
        self._signalled = False
        self._kill_at: float | None = None

    def serve(
        self,
        command: Sequence[str],
        keep: Callable[[Keeper], int],
        output: int | None,
        ignored: set[int],
        mask: set[int | signal.Signals],
    ) -> int:
        """Run the keeper: fork the command's process, install the signal handlers, and return the exit code of `keep`.

        The forked process waits until `start` is called. All descendants that are left at the end are killed.
        """
        _descendants.adopt()
        keeper = os.getpid()
        self._command = os.fork()  # now, while there is no other thread; it waits for `start`
        if self._command == 0:
            try:
                self._link.close()
                _become(command, self._command_link, keeper, output, ignored, mask)
            finally:
                os._exit(127)
        self._command_link.close()
        handled = {*PASSED_ON, _FRONT_DIED, signal.SIGCHLD} - (ignored - {signal.SIGCHLD})
        for number in handled:
            signal.signal(number, self._on_signal)
        platform.signal_at_parent_death(_FRONT_DIED)
        if os.getppid() != self.front:
            return 1
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
            return keep(self)
        finally:
            self._waits_for_lock = False
            kill_descendants()

    def _on_signal(self, number: int, frame: object) -> None:
        """Abort the wait for the lock by raising. Later signals, and every SIGCHLD, are queued for `_supervise`."""
        if self._waits_for_lock and number != signal.SIGCHLD:
            self._waits_for_lock = False  # the next signal must not interrupt the cleanup
            raise KeyboardInterrupt if number == signal.SIGINT else Signalled(number)
        self._events.put(number)

    def wake(self) -> None:
        """Interrupt the wait in `_supervise`, so that the lock is checked at once. Safe from any thread."""
        self._events.put(signal.SIGCHLD)

    def start(self, environment: Mapping[str, str]) -> None:
        """Give the keeper its own session, and send the environment to the waiting child, which runs the command.

        Raises:
            OSError: If it cannot be executed.
        """
        os.setsid()
        self._waits_for_lock = False
        with suppress(ConnectionError):  # a signal has ended it: `wait` reports that
            self._link.sendall(json.dumps({**environment, **_descendants.environment}).encode())
            with suppress(OSError):  # on macOS, ENOTCONN if the command has died
                self._link.shutdown(socket.SHUT_WR)
            if failure := self._link.recv(16):
                raise OSError(int(failure), os.strerror(int(failure)))

    def wait(self, seconds_left: Callable[[], float], margin_s: float) -> tuple[int, bool]:
        """Wait for the command; if a signal ended it, or the lock is lost, end all that it started.

        Args:
            seconds_left: how long the lock is certain to last; 0 once it is lost.
            margin_s: the tree gets SIGTERM when less than this is left, and SIGKILL when nothing is.

        Returns:
            The exit code, and whether descendants still run.
        """
        while self._reap():
            if self._status is not None and self._kill_at is None and self._events.empty():
                if not self._signalled and not os.WIFSIGNALED(self._status):
                    return _exit_code(self._status), True
                self._end_tree(END_S)
            self._supervise(seconds_left(), margin_s)
        assert self._status is not None
        return _exit_code(self._status), False

    def linger(self, exit_code: int, seconds_left: Callable[[], float], margin_s: float) -> None:
        """Let the front exit, then wait for the descendants that the command left running."""
        platform.signal_at_parent_death(0)
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in self._descriptors:  # a caller that reads a pipe to its end must not wait for the keeper
            os.dup2(null, descriptor)
        os.chdir("/")
        self._answered = True
        with suppress(OSError):
            os.write(self._answers, bytes([exit_code]))
            os.kill(self.front, signal.SIGCHLD)
        while self._reap():
            self._supervise(seconds_left(), margin_s)

    def _reap(self) -> bool:
        """Collect the children that have exited, and return whether any descendant is left."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._command and self._status is None:
                    self._status = ended[1]
        except ChildProcessError:
            return bool(_descendants.strays())
        _descendants.strays()  # notes them while their parents live
        return True

    def _supervise(self, seconds_left: float, margin_s: float) -> None:
        """End the process tree if the lock is about to expire, then wait briefly for one signal and handle it.

        The front's death ends the tree, and so do SIGTERM and SIGHUP during `linger`. Otherwise a signal is passed on
        to the command.
        """
        if seconds_left <= margin_s and not self.lost:
            self.lost = True
            self._end_tree(seconds_left or LOST_END_S)
        elif seconds_left <= 0:
            self._end_tree(LOST_END_S)
        pause = CHECK_S if self.lost else min(CHECK_S, seconds_left - margin_s)
        if self._kill_at is not None:
            if time.monotonic() >= self._kill_at:
                _signal_descendants(signal.SIGKILL)
            else:
                pause = min(pause, self._kill_at - time.monotonic())
        try:
            number = self._events.get(timeout=max(0.0, pause))
        except Empty:
            return
        if number == _FRONT_DIED or (number in _ENDING and self._answered):
            self._end_tree(END_S)
        elif number != signal.SIGCHLD:
            self._signalled = self._signalled or number in _ENDING
            if self._status is None:
                with suppress(OSError):
                    os.kill(self._command, number)

    def _end_tree(self, grace_s: float) -> None:
        """Send SIGTERM to all descendants, once, and have `_supervise` send SIGKILL within `grace_s` at the latest."""
        kill_at = time.monotonic() + grace_s
        if self._kill_at is None:
            _signal_descendants(signal.SIGTERM)
        self._kill_at = min(kill_at, self._kill_at or kill_at)


def _become(
    command: Sequence[str],
    link: socket.socket,
    keeper: int,
    output: int | None,
    ignored: set[int],
    mask: set[int | signal.Signals],
) -> NoReturn:
    """Wait for the environment, which the keeper sends once it holds the lock, and execute the command."""
    platform.signal_at_parent_death(signal.SIGKILL)
    with link.makefile("rb") as stream:
        message = stream.read()
    if not message or os.getppid() != keeper:
        sys.exit()
    environment = json.loads(message)
    for number in (*PASSED_ON, *_IGNORED_BY_PYTHON, signal.SIGCHLD):
        signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        if output is not None:
            os.dup2(output, 1)
        try:
            os.execvpe(command[0], list(command), environment)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
            # Without a #! line it is a shell script, as for execvp(3).
            os.execve("/bin/sh", ["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]], environment)
    except OSError as error:
        link.sendall(b"%d" % (error.errno or errno.ENOEXEC))
    sys.exit()
