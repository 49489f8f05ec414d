"""A Dask for the programs of one lane. Like a real cluster, it has a program's files and nothing of its state."""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

import dask
from distributed import Client, LocalCluster, Worker

from zcluster.adapters import calls
from zcluster.adapters.dask import LOOPBACK_CLUSTER

CHEAP = {
    "distributed.worker.multiprocessing-method": "forkserver",
    "distributed.worker.profile.enabled": False,
    "distributed.worker.memory.monitor-interval": "1h",
    "distributed.admin.tick.interval": "2s",
    "distributed.admin.system-monitor.interval": "1h",
}
"""Without these settings, starting and watching the workers costs more than the programs do."""


def enter(directory: Path, dask_worker: Worker) -> bool:
    """Let a worker forget the last program, and import the modules of the next. Return whether it is idle."""
    for name, module in sys.modules.copy().items():
        if str(getattr(module, "__file__", "")).startswith(str(directory)):
            del sys.modules[name]
    calls._load_function.cache_clear()
    sys.path_importer_cache.clear()
    sys.path.insert(0, str(directory))
    os.chdir(directory)
    with open(os.devnull, "w") as nowhere:  # the program would not see a worker's output
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    return not dask_worker.active_threads


class SharedDask:
    def __init__(self, workers: int) -> None:
        dask.config.set(CHEAP)
        logging.disable()
        self._workers = workers
        self._cluster = LocalCluster(n_workers=workers, **LOOPBACK_CLUSTER)
        self._client = Client(self._cluster, set_as_default=False)

    def prepare(self, directory: Path) -> str:
        """Make the workers ready for the program in `directory`, and return the address."""
        self._client.wait_for_workers(self._workers)
        while not all(idle is True for idle in self._client.run(enter, directory, on_error="return").values()):
            self._client.restart()
        return self._cluster.scheduler_address.replace("tcp:", "dask:")

    def close(self) -> None:
        self._client.close()
        self._cluster.close()
