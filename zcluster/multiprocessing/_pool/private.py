"""The private clusters of pools. When a pool ends, its cluster is kept briefly for the program's next pool.

A cluster inherits its environment and its resource limits from the program, so it is reused only if the program has not
changed them.
"""

import math
import os
import resource
import threading
from typing import Final

from zcluster.admin.for_tasks import TaskCluster
from zcluster.base.text.notices import notify
from zcluster.config import NODES_MAX, WORKERS_MAX
from zcluster.host import platform

IDLE_S: Final = 3.0


def layout(workers: int) -> tuple[int, int]:
    """Return (nodes, workers per node) for the largest cluster of equal nodes that has at most `workers` workers.

    Of several such layouts, the one with the fewest nodes is chosen.
    """
    choices = [(nodes, min(workers // nodes, WORKERS_MAX)) for nodes in range(1, NODES_MAX + 1)]
    return max(choices, key=math.prod)


class PrivateCluster(TaskCluster):
    """A cluster that serves one pool at a time."""

    def __init__(self, workers: int, needs_zygote: bool) -> None:
        self.started_with = _conditions(workers)
        self._owner = os.getpid()
        super().__init__(*layout(workers), needs_zygote=needs_zygote)

    def leave(self, is_reusable: bool) -> None:
        """Close the cluster: now, or if it is reusable after IDLE_S, unless a pool takes it. Exit closes it too."""
        if not is_reusable or self._owner != os.getpid():
            self.close()
            return

        def expire() -> None:
            if _idle.pop(timer, None) is not None:
                self.close()

        timer = threading.Timer(IDLE_S, expire)
        timer.name = "zcluster-idle-cluster"
        timer.daemon = True
        _idle[timer] = self
        try:
            timer.start()
        except RuntimeError:  # the interpreter is exiting
            expire()


_idle: Final[dict[threading.Timer, PrivateCluster]] = {}
"""The idle clusters, by their expiry timers. The thread that removes an entry becomes the owner of that cluster."""
os.register_at_fork(after_in_child=_idle.clear)


def take_cluster(workers: int, needs_zygote: bool) -> PrivateCluster:
    """Return an idle cluster that was started under the current conditions, or else start a new cluster."""
    nodes, each = layout(workers)
    if nodes * each < workers:
        notify(f"the pool has {nodes * each} workers instead of {workers}: {nodes} equal nodes of {each}")
    for timer, cluster in _idle.copy().items():
        fits = cluster.started_with == _conditions(workers) and cluster.spec.path.exists()
        if fits and _idle.pop(timer, None) is not None:
            timer.cancel()
            return cluster
    return PrivateCluster(workers, needs_zygote)


def _conditions(workers: int) -> list[object]:
    limits = [resource.getrlimit(limit) for name, limit in vars(resource).items() if name.startswith("RLIMIT_")]
    user = os.geteuid(), os.getegid(), os.getgroups(), platform.read_umask()
    return [workers, dict(os.environ), limits, user, os.nice(0), platform.affinity()]
