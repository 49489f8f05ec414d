"""The `Executor` behind a `ProcessPoolExecutor` of this package: its private cluster, and its children."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from multiprocessing.context import BaseContext
from operator import index
from typing import TYPE_CHECKING, Any

from zcluster.base.text.notices import notify
from zcluster.errors import NotSupported
from zcluster.executor import Executor, _Resources
from zcluster.multiprocessing._pool.private import PrivateCluster, layout, take_cluster
from zcluster.tasks.worker import startup

if TYPE_CHECKING:
    from zcluster.admin.for_tasks import TaskCluster
    from zcluster.futures.backend import PortedBackend
    from zcluster.tasks.client.pool import TaskPool
    from zcluster.tasks.worker.spawner import Spawner


class PortedExecutor(Executor):
    """Starts its workers at once, since it is created for the first submit."""

    backend: PortedBackend

    def __init__(
        self,
        workers: int,
        context: BaseContext,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        tasks_max: int | None,
    ) -> None:
        self._wanted_workers = index(workers)
        super().__init__(
            None,
            context,
            initializer,
            initargs if initializer is not None else (),
            max_tasks_per_child=tasks_max and int(tasks_max),
            track_changes=False,
            import_script=True,
        )
        try:
            self._resources.open()
        except BaseException:
            self._resources.end()
            raise
        self.backend = self._ported.backend

    def _make_spawner(self, context: Any) -> Spawner | None:
        if not startup.has_script():
            return None
        from zcluster.tasks.worker.spawner import Spawner

        initializer, initargs, tasks_max = self._process_setup
        return Spawner(context.get_start_method(), context.Process, (initializer, initargs), tasks_max, can_break=True)

    def _make_resources(self, *parts: Any) -> _Resources:
        self._ported = _PortedResources(self._wanted_workers, *parts)
        return self._ported

    def _check_open(self) -> None:
        if self.backend.refusal:
            raise BrokenProcessPool(self.backend.refusal)
        super()._check_open()

    def processes(self) -> dict[int, Any]:
        """Return the workers by their ids.

        Raises:
            NotSupported: The program has no script, so the workers are not its children.
        """
        if self._resources.spawner is None:
            raise NotSupported(
                "without a script, the workers are not children of the program, so the executor has no _processes. "
                "Use kill_workers(), or let an initializer report os.getpid()"
            )
        return {process.pid: process for process in list(self._resources.spawner.processes)}

    def end_workers(self, method: str) -> None:
        """Call the method `terminate` or `kill` of each worker's `Process`, and break the pool."""
        if self._resources.spawner is not None:
            for process in self.processes().values():
                with suppress(ValueError):  # the program has closed the `Process`
                    getattr(process, method)()
        self.backend.break_pool(None)


class _PortedResources(_Resources):
    """Uses the clusters that consecutive pools share, and a backend that can break."""

    backend: PortedBackend

    def _start_cluster(self) -> PrivateCluster:
        self._owner = os.getpid()
        nodes, each = layout(self._workers)
        if nodes * each < self._workers:
            notify(f"the pool has {nodes * each} workers instead of {self._workers}: {nodes} equal nodes of {each}")
        return take_cluster(self._workers, needs_zygote=self.spawner is None)

    def _connect(self, cluster: TaskCluster) -> TaskPool:
        from zcluster.futures.backend import PortedBackend
        from zcluster.tasks.client.pool import TaskPool

        cluster.wait_ready()
        self.backend = PortedBackend(cluster.spec, self._program, self.spawner)
        return TaskPool(self.backend)

    def _leave_cluster(self) -> None:
        cluster = vars(self).pop("_cluster", None)  # several threads may end the executor
        if cluster is not None and self._owner == os.getpid():
            if self._pool is not None and self.backend.has_ended_cleanly:
                cluster.close_if_unused()
            else:
                cluster.close()
