"""Find the process in which a worker runs its tasks."""

from __future__ import annotations

import zcluster
from zcluster.tasks.running import read_record


def home_of(cluster: zcluster.LocalCluster, node: str) -> int:
    """Pid of the process in which the tasks of a node's first worker run; 0: there is none."""
    worker = cluster.nodes[node].workers[0]
    record = read_record(cluster.directory / "run", worker.name, worker.pid)
    if record is None:
        return 0
    pid = record.runner()
    record.close()
    return pid


def node_of(cluster: zcluster.LocalCluster, pid: int) -> str:
    """The node where process `pid` runs tasks."""
    return next(name for name in cluster.nodes if home_of(cluster, name) == pid)
