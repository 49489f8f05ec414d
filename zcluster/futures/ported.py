"""The `Executor` behind the `ProcessPoolExecutor` of a program without a script, and its private cluster."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures.process import BrokenProcessPool
from multiprocessing.context import BaseContext
from operator import index
from typing import TYPE_CHECKING, Any, Literal

from zcluster.errors import NotSupported
from zcluster.executor import Executor, _Resources
from zcluster.multiprocessing._pool.private import PrivateCluster, take_cluster

if TYPE_CHECKING:
    from zcluster.admin.for_tasks import TaskCluster
    from zcluster.futures.backend import PortedBackend
    from zcluster.tasks.client.pool import TaskPool


class PortedExecutor(Executor):
    """Starts its workers at once, since it is created for the first submit."""

    def __init__(
        self,
        workers: int,
        context: BaseContext,
        initializer: Callable[..., object] | None,
        initargs: tuple[Any, ...],
        tasks_max: int | None,
    ) -> None:
        self._wanted_workers = index(workers)
        initargs, tasks_max = initargs if initializer is not None else (), tasks_max and int(tasks_max)
        super().__init__(None, context, initializer, initargs, max_tasks_per_child=tasks_max, track_changes=False)
        try:
            self._resources.open()
        except BaseException:
            self._resources.end()
            raise

    def _make_resources(self, *parts: Any) -> _Resources:
        self._ported = _PortedResources(self._wanted_workers, *parts)
        return self._ported

    @property
    def refusal(self) -> str | Literal[False]:
        """The text with which the pool refuses a submit, once it is broken."""
        return self._ported.backend.refusal

    def _check_open(self) -> None:
        if self.refusal:
            raise BrokenProcessPool(self.refusal)
        super()._check_open()

    def processes(self) -> dict[int, Any]:
        """Raise NotSupported."""
        raise NotSupported(
            "without a script, the workers are not children of the program, so the executor has no _processes. "
            "Use kill_workers(), or let an initializer report os.getpid()"
        )

    def end_workers(self, method: str) -> None:
        """Break the pool, which stops its calls in the same way for the methods "terminate" and "kill"."""
        self._ported.backend.break_pool(None)


class _PortedResources(_Resources):
    """Uses the clusters that consecutive pools share, and a backend that can break."""

    backend: PortedBackend

    def _start_cluster(self) -> PrivateCluster:
        return take_cluster(self._workers, needs_zygote=True)

    def _connect(self, cluster: TaskCluster) -> TaskPool:
        from zcluster.futures.backend import PortedBackend
        from zcluster.tasks.client.pool import TaskPool

        cluster.wait_ready()
        self.backend = PortedBackend(cluster.spec, self._program)
        return TaskPool(self.backend)

    def _leave_cluster(self) -> None:
        cluster = vars(self).pop("_cluster", None)  # several threads may end the executor
        if cluster is not None:
            cluster.leave(is_reusable=self._pool is not None and self.backend.has_ended_cleanly)
