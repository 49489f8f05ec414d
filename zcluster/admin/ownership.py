"""Tie a cluster to the process that has started it, for `LocalCluster` and for the clusters of pools.

The cluster stops however its owner exits, even by SIGKILL, and whether or not the supervisor is alive. The supervisor
watches the owner through a pidfd. Only the owner can end the cluster; in a forked child, that does nothing.

A pool launches its supervisor before it imports its client. So this module must stay cheap to import.

Threads: usable from any thread. One background thread waits for the supervisor, and replaces it if it crashes.
"""

import atexit
import os
import select
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from zcluster.config import ClusterSpec, socket_directory
from zcluster.errors import Error, NotSupported
from zcluster.host.guest.threads import keep_running
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.system.cleanup import force_cleanup
from zcluster.system.control import collect_supervisors, find_supervisor

RETRY_MS: Final = 200
READY_S: Final = 60.0


class _Closable(Protocol):
    def close(self) -> None: ...


open_clusters: Final[weakref.WeakSet[_Closable]] = weakref.WeakSet()
"""These are closed at exit."""


@atexit.register
def _close_all() -> None:
    for cluster in list(open_clusters):
        cluster.close()


class Ownership:
    """This process's ownership of one cluster.

    Attributes:
        owner: names this process to the supervisor.
        lock: is held while the cluster is ended, or started again.
        has_ended: the cluster has been stopped, or is not ours to stop.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.owner = system.owner_text()
        self.lock = threading.Lock()
        self.has_ended = False
        self._guardian: _Guardian | None = None

    def guard(self, directory: Path) -> None:
        """From now on, replace the cluster's supervisor if it is killed."""
        previous, self._guardian = self._guardian, _Guardian(directory, self.owner)
        if previous is not None:
            previous.stop()

    def end(self, stop: Callable[[], bool], read_spec: Callable[[], ClusterSpec]) -> None:
        """Stop the cluster, once. If `stop` returns False, the supervisor has not done it, so this process does."""
        if self.has_ended or os.getpid() != self.pid:
            return
        system.require_real_files()
        with self.lock:
            if self.has_ended:
                return
            self.has_ended = True
            if self._guardian is not None:
                self._guardian.stop()
            if not stop():
                force_cleanup(read_spec())
            collect_supervisors()


def remove_unstarted(path: Path) -> None:
    """Remove a private directory whose cluster may be incomplete, and the directory for its sockets."""
    with suppress(Error, OSError):  # there may be no place for sockets, which is then the error being handled
        run_files.remove_sockets(path, socket_directory(path))
    run_files.remove_tree(path)


class _Guardian:
    """A background thread that starts a new supervisor if the old one is killed."""

    def __init__(self, directory: Path, owner: str) -> None:
        self._directory = directory
        self._owner = owner
        self._read_end, self._write_end = os.pipe()
        self._thread = threading.Thread(target=keep_running, args=(self._watch,), name="zcluster-guardian", daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        """Wait for each supervisor's exit and start the next, until `stop` is called or the cluster has stopped."""
        while True:
            poller = select.poll()
            poller.register(self._read_end, select.POLLIN)
            supervisor = find_supervisor(self._directory)
            if supervisor is None:
                try:
                    from zcluster.admin.access import Control

                    supervisor = Control(self._directory).ensure(owner=self._owner)
                except NotSupported:  # until a test has stopped faking the files
                    if poller.poll(RETRY_MS):
                        return
                    continue
                except Error, OSError:  # this process or a command has stopped the cluster
                    return
            poller.register(supervisor.pidfd, select.POLLIN)
            ready = [descriptor for descriptor, _ in poller.poll()]
            supervisor.close()
            if self._read_end in ready:
                return

    def stop(self) -> None:
        """Stop the thread and wait for it."""
        os.write(self._write_end, b"x")
        if threading.current_thread() is not self._thread:
            self._thread.join(10)
        os.close(self._write_end)
        os.close(self._read_end)
