"""The private cluster of a `Pool` or an `Executor`. Unlike `LocalCluster` it is no handle, and so is cheap to import.

TaskCluster() launches the supervisor --> the caller imports its client, and starts its runners --> wait_ready
"""

import signal
from contextlib import closing
from pathlib import Path
from typing import Final

from zcluster.admin.directory import create, ephemeral_directory
from zcluster.admin.ownership import READY_S, Ownership, open_clusters, remove_unstarted
from zcluster.config import make_settings, socket_directory
from zcluster.host.platform.clock import monotonic
from zcluster.system import pool_clusters
from zcluster.system import process as system
from zcluster.system.control import StartingSupervisor, find_supervisor, launch_supervisor
from zcluster.system.thread_room import check_thread_room

USUAL_START_S: Final = 2.0
"""A cluster whose workers are not ready by then is examined like any other, which tells why a process fails."""
ASK_AGAIN_S: Final = 0.003
STOP_S: Final = 10.0
SYSTEM_DIRECTORIES: Final = (Path("/tmp"), Path("/var/tmp"))


class TaskCluster:
    """Launch a cluster, which stops when it is closed or this process exits.

    Args:
        needs_zygote: without it, the zygote starts only if a task asks for a runner that no pool provides.

    Raises:
        Error: See `LocalCluster`. No process or file is left then.
    """

    _starting: StartingSupervisor | None = None

    def __init__(self, nodes: int, workers: int, *, needs_zygote: bool) -> None:
        system.require_platform()
        system.require_real_files()
        settings = make_settings(nodes=nodes, workers=workers, oom_score_adj=0)
        check_thread_room(settings, is_owned=True)
        path = None
        try:  # Ctrl-C at any point must remove the directory
            path = ephemeral_directory()
            self.spec = create(path.name[:64], settings, directory=path, ephemeral=True)
            pool_clusters.mark(self.spec, needs_zygote=needs_zygote)
            socket_directory(path)
            self._ownership = Ownership()
        except BaseException:
            if path is not None:
                remove_unstarted(path)
            raise
        try:
            open_clusters.add(self)
            self._starting = launch_supervisor(path, self._ownership.owner)
        except BaseException:
            self.close()
            raise

    def wait_ready(self) -> None:
        """Wait until the router knows all workers, unless an earlier call has done that.

        Outside `SYSTEM_DIRECTORIES`, also wait for the store. The program may remove such a directory while the cluster
        runs, and that fails while a starting store creates files there.

        Raises:
            Error: See `LocalCluster`. The caller must `close` then.
        """
        starting, self._starting = self._starting, None
        if starting is not None:
            starting.wait()
            self._ownership.guard(self.spec.path)
            self._wait_for_workers()
            if self.spec.path.parent not in SYSTEM_DIRECTORIES:
                pool_clusters.wait_for_last_file(self.spec)

    def _wait_for_workers(self) -> None:
        from zcluster.system.ask import Connections

        expected = len(self.spec.nodes) * self.spec.settings.workers
        give_up = monotonic() + USUAL_START_S
        with closing(Connections(self.spec, [], router=True)) as connections:
            connections.router_again_s = ASK_AGAIN_S
            while monotonic() < give_up:
                connections.pump(give_up - monotonic())
                if connections.router is not None and len(connections.router["workers"]) == expected:
                    return
        from zcluster.admin.access import Access
        from zcluster.admin.operations import wait_started

        wait_started(Access(self.spec.path), READY_S)

    def close(self) -> None:
        """Stop all processes, and remove all files. Idempotent; does nothing in a forked child."""
        self._ownership.end(self._stop, lambda: self.spec)

    def _stop(self) -> bool:
        open_clusters.discard(self)
        starting, self._starting = self._starting, None
        if starting is not None:
            starting.cancel()
            return False
        supervisor = find_supervisor(self.spec.path)
        if supervisor is None:
            return False
        with closing(supervisor):
            supervisor.signal_leader(signal.SIGTERM)
            return supervisor.exited(STOP_S) and not self.spec.path.exists()

    def __del__(self) -> None:
        if hasattr(self, "_ownership"):
            self.close()
