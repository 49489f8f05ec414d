"""A program that a verb runs in its own place: it has the terminal, signals reach it, and its exit code is ours."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Mapping, MutableMapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.cli.shared.app import App


def choose_cluster(environment: MutableMapping[str, str], app: App, cluster: Cluster | None) -> None:
    """Make a plain `zcluster.connect()` in `environment` reach this cluster, or with None the command's address."""
    environment.pop("ZCLUSTER_TASK", None)
    if cluster is None:
        environment.update(ZCLUSTER_NAME=app.name, ZCLUSTER_STREAMS=app.streams or "")
        environment.pop("ZCLUSTER_DIRECTORY", None)
        return
    at_path = os.sep in app.name  # which may come from this very environment
    environment["ZCLUSTER_NAME"] = cluster.name
    environment.pop("ZCLUSTER_DIRECTORY", None)  # inside a task it names the task's own cluster, and would win
    if at_path:
        environment["ZCLUSTER_DIRECTORY"] = str(cluster.directory)


class Program:
    """A child process that takes over the terminal, and to which SIGTERM and SIGHUP are passed on.

    Create it in the main thread, after any progress line has been erased.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], output: int | None = None) -> None:
        """Start the program. `output` is a descriptor for its standard output, in place of ours.

        Raises:
            OSError: The program cannot be executed.
        """
        self._started: list[subprocess.Popen[bytes]] = []  # a signal may come before it has begun
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup: the program inherits that
                signal.signal(number, self._pass_on)
        self._started.append(subprocess.Popen(command, env=environment, stdout=output, close_fds=False))

    def _pass_on(self, number: int, frame: object) -> None:
        for process in self._started:
            process.send_signal(number)

    def wait(self) -> int:
        """Wait for the program, and return its exit code, or 128 plus the number of the signal that ended it."""
        # The terminal sends Ctrl-C to the program too. A KeyboardInterrupt inside `wait` could lose its exit code.
        before = signal.signal(signal.SIGINT, lambda number, frame: None)
        try:
            code = self._started[0].wait()
        finally:
            signal.signal(signal.SIGINT, before)
        return 128 - code if code < 0 else code
