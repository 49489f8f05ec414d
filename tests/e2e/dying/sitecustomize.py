"""With this on its PYTHONPATH, a process logs its file operations and gets SIGKILL just before the n-th.

$ZCLUSTER_TEST_DYING is a directory. Once a file named after the process is there ("command", "supervisor", or a node:
"n2"), what that process does to the file system is written to `<process>.steps`, a line a step. The file holds n; with
the n-th step it is removed, and the process dies before it takes that step. A process that is started later lives.

A step is an audit event: a file opened for writing, renamed, removed, a directory made, a child started. (Writes to
open files are none: those have crash tests of their own, in `tests/crash`.)
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
from typing import Any

STEPS = frozenset(
    ("os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.truncate", "os.link", "os.chmod", "os.posix_spawn")
) | {"os.fork"}


def process_name(arguments: list[str]) -> str:
    """ "command", "supervisor", "n2", or "" for one that is left alone."""
    module = next((after for before, after in itertools.pairwise(arguments) if before == "-m"), "")
    names = {"zcluster": "command", "zcluster.supervisor.main": "supervisor", "zcluster.node": arguments[-1]}
    if module == "zcluster.node":
        return next((argument for argument in arguments[4:] if argument.startswith("n")), "")
    return names.get(module, "")


def is_step(event: str, arguments: tuple[Any, ...]) -> bool:
    if event == "open":
        flags = arguments[2]
        return isinstance(flags, int) and bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC))
    return event in STEPS


class Dying:
    """The hook of one process."""

    def __init__(self, place: str) -> None:
        self.place = place
        self.reset()
        os.register_at_fork(after_in_child=self.reset)

    @property
    def order(self) -> str:
        """The supervisor's forks inherit this hook, and get their names afterwards."""
        return os.path.join(self.place, process_name(sys.orig_argv) or "left-alone")

    def reset(self) -> None:
        self.seen: tuple[int, int] | None = None  # the order that counts: its file
        self.at = 0
        self.taken = 0
        self.steps = -1
        self.busy = False  # what is done in here are no steps

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self.busy or not is_step(event, arguments):
            return
        self.busy = True
        try:
            self.take_order()
            if self.seen is not None:
                self.taken += 1
                names = [argument for argument in arguments[:2] if isinstance(argument, (str, bytes, int, os.PathLike))]
                os.write(self.steps, f"{event} {names}\n".encode())
                if self.taken == self.at:
                    os.unlink(self.order)
                    os.kill(os.getpid(), signal.SIGKILL)
        finally:
            self.busy = False

    def take_order(self) -> None:
        """A new one counts from here."""
        try:
            with open(self.order) as file:
                stat = os.fstat(file.fileno())
                if (found := (stat.st_ino, stat.st_mtime_ns)) != self.seen:
                    self.seen, self.at, self.taken = found, int(file.read()), 0
                    self.steps = os.open(self.order + ".steps", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        except FileNotFoundError:
            self.seen = None


place = os.environ.get("ZCLUSTER_TEST_DYING", "")
if place and process_name(sys.orig_argv):
    sys.addaudithook(Dying(place))
