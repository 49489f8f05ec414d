"""Time the restart of a temporary cluster whose processes were all killed.

    load | SIGKILL | start ... read the checkpoint, replay the log, elect a leader ... a write is acknowledged
                   |<------------------------------- restart ------------------------------------------------>|

Unlike a power cut, a kill leaves each log whole, so the nodes replay all that the load has written.
"""

import time
from typing import Any, Final

from zcluster.bench.scratch import PRIVATE_PREFIX
from zcluster.system import run_files
from zcluster.system.cleanup import end_processes
from zcluster.system.control import collect_supervisors
from zcluster.system.process import owner_text

RESTART_S_MAX: Final = 600.0


def kill_all(cluster: Any) -> None:
    """Kill every process of this process's private cluster, the supervisor too, and leave it stopped."""
    directory = cluster.directory
    starts_wait = run_files.lock(directory / run_files.CREATION_LOCK, wait=True)  # or the supervisor is replaced
    try:
        end_processes(directory)
        collect_supervisors()
        run_files.remove_traces(directory, cluster.spec.socket_directory, everything=False)
    finally:
        run_files.unlock(starts_wait)


def time_restart(cluster: Any) -> float:
    """Kill the cluster and start it. Return the milliseconds from the start to the first acknowledged write."""
    kill_all(cluster)
    began = time.perf_counter()
    cluster.control.start_stopped({}, owner=owner_text())  # `up` would also wait for the last node
    with cluster.connect() as client:
        client.kv.put(f"{PRIVATE_PREFIX}restart", b"", timeout=RESTART_S_MAX)
        return (time.perf_counter() - began) * 1000
