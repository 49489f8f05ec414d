"""The systems that a `Client` is composed of: one for its store, one for its tasks and actors, one for its streams.

    connect(...)                            store       tasks       streams
    "name"                                  cluster     cluster     cluster
    "name", after `up --kv postgresql://…`  PostgreSQL  cluster     PostgreSQL
    "name", after `up --kv … --streams …`   etcd        cluster     NATS
    "postgresql://…"                        PostgreSQL  -           PostgreSQL
    "etcd://…"                              etcd        -           -
    "dask://…"  or  "ray://…"               -           Dask        -
    "dask://…", kv="postgresql://…"         PostgreSQL  Dask        PostgreSQL
    "dask://…", kv="etcd://…"               etcd        Dask        -
    "dask://…", kv="name"                   cluster     Dask        cluster
    any of these, streams="nats://…"        the same    the same    NATS, but not beside "postgresql://…"

A `System` opens backends, and refuses the parts that it lacks. The client decides when to open and close them. Locks,
jobs, consumer groups and map-reduce are built on those backends, so a system knows nothing of them. The systems of the
adapters are in `adapters.external`, which a program that uses only a cluster never imports.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

from zcluster.adapters import ADAPTERS, is_address
from zcluster.config import ClusterSpec, command, load_spec
from zcluster.errors import InvalidInput, NotRunning, NotSupported
from zcluster.system import fence, outsiders
from zcluster.system.node_failures import why_nodes_failed
from zcluster.system.process import living
from zcluster.system.run_files import read_run_file
from zcluster.transport.limits import CLIENT_DESCRIPTORS, check_descriptors

if TYPE_CHECKING:
    from concurrent.futures import Future

    from zcluster.actors.backend import ActorBackend
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.services.backend import ServiceBackend
    from zcluster.streams.backend import StreamBackend
    from zcluster.streams.cluster import ClusterStreams
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.cluster import ClusterTaskBackend
    from zcluster.tasks.client.pool import TaskPool

T = TypeVar("T")

_DASK: Final = ADAPTERS["dask"].example
_STORE: Final = ADAPTERS["postgresql"].example
_NATS: Final = ADAPTERS["nats"].example


class System:
    """A cluster, or a system behind an adapter. A subclass overrides the parts that it provides.

    A subclass also defines `__reduce__`, so that an unpickled client connects to the same system. The `open_` methods
    are called again in a forked child, which must not use its parent's connections.

    Attributes:
        name: for messages.
        address: the argument of `connect` that names it.
        spec: the description of a zcluster cluster, or None for any other system.
    """

    name: str
    address: str
    spec: ClusterSpec | None = None

    def open_kv(self) -> KV:
        raise self._no_store()

    def open_async_kv(self) -> AsyncKV:
        raise self._no_store()

    def open_pool(self) -> TaskPool:
        raise self._no_tasks()

    def open_async_tasks(self) -> AsyncTasks:
        raise self._no_tasks()

    def gather(self, futures: Iterable[Future[T]]) -> list[T]:
        from zcluster.tasks.client.futures import gather

        return gather(futures)

    def actor_backend(self, tasks: TaskPool | AsyncTasks) -> ActorBackend:
        """Return the backend for actors that are created through `tasks`, which this system has opened."""
        raise self._no_tasks()

    def end_actors(self, tasks: TaskPool | AsyncTasks) -> None:
        """End the actors without a name that were created through `tasks`, unless closing it ends them anyway."""

    def service_backend(self, store: System) -> ServiceBackend:
        """Return the backend for services whose replicas run here, and whose records are in `store`."""
        raise NotSupported(f"{self.name} has no services: deploy them to a zcluster cluster, or use Ray with a store")

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        """Return the backend for blocking or async stream handles. `kv` returns the client's store of the same kind."""
        raise NotSupported(
            f'{self.name} has no streams: name NATS, as in zcluster.connect(…, streams="{_NATS}"), '
            "or with --streams in a command"
        )

    def is_connect_error(self, error: BaseException) -> bool:
        """Return whether `error` is known to come from a failed connection to this system, by any of its clients."""
        return False

    def close(self) -> None:
        """Close the connections that the constructor made. Idempotent. In a forked child, leave the parent's alone."""

    def _no_store(self) -> NotSupported:
        return NotSupported(f'{self.name} has no key-value store: name one, as in zcluster.connect(…, kv="{_STORE}")')

    def _no_tasks(self) -> NotSupported:
        store = next((each.example for each in ADAPTERS.values() if each.name == self.name), _STORE)
        return NotSupported(
            f"{self.name} runs no tasks: connect to Dask or Ray, and name {self.name} as the store: "
            f'zcluster.connect("{_DASK}", kv="{store}")'
        )


class Systems(NamedTuple):
    """The system that serves, or refuses, each part of a client."""

    store: System
    tasks: System
    streams: System

    @classmethod
    def only(cls, system: System) -> Systems:
        return cls(system, system, system)

    @property
    def directory(self) -> str:
        """The directory of the cluster that runs the tasks, or "" if another system does."""
        return "" if self.tasks.spec is None else self.tasks.spec.directory

    def check_fence(self) -> None:
        """Raise Conflict if a running test must not use them. A cluster answers for the servers that hold its data."""
        for system in (self.tasks,) if self.tasks.spec is not None else self:
            if system.spec is not None:
                fence.recheck(system.spec.directory)
            elif is_address(system.address):
                fence.check_address(system.address)

    def close(self) -> None:
        for system in (self.tasks, self.store, self.streams):
            system.close()


class ClusterSystem(System):
    """A zcluster cluster, which provides every part. Each part is imported and connected on first use."""

    spec: ClusterSpec

    def __init__(self, spec: ClusterSpec) -> None:
        self.name = repr(spec.name)
        self.address = spec.directory
        self.spec = spec
        self._has_actors = False
        self._streams: dict[bool, ClusterStreams] = {}  # by `blocking`; all handles share one, which counts refusals

    def open_kv(self) -> KV:
        from zcluster.client.kv.blocking import KV

        return KV(self.spec, outdated=_outdated)

    def open_async_kv(self) -> AsyncKV:
        from zcluster.client.kv.aio import AsyncKV

        return AsyncKV(self.spec, outdated=_outdated)

    def open_pool(self) -> TaskPool:
        from zcluster.tasks.client.pool import TaskPool

        return TaskPool(self.spec)

    def open_async_tasks(self) -> AsyncTasks:
        from zcluster.tasks.client.aio import AsyncTasks

        return AsyncTasks(self.spec)

    def actor_backend(self, tasks: TaskPool | AsyncTasks) -> ActorBackend:
        from zcluster.actors.cluster import ClusterActors

        self._has_actors = True
        return ClusterActors(tasks.backend)

    def end_actors(self, tasks: TaskPool | AsyncTasks) -> None:
        if self._has_actors:
            from zcluster.actors.lifetime import end_owned

            end_owned(cast("ClusterTaskBackend", tasks.backend))

    def service_backend(self, store: System) -> ServiceBackend:
        from zcluster.services.cluster import ClusterServices

        return ClusterServices(self.spec.directory)

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        store, streams = kv().backend, self._streams.get(blocking)
        if streams is None or streams.store is not store:  # a forked child has another store
            from zcluster.streams.cluster import ClusterStreams

            streams = self._streams[blocking] = ClusterStreams(store)
        return streams

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return running_cluster, (self.spec.directory,)


def _outdated(spec: ClusterSpec, version: int) -> str:
    """Ask which nodes are too old for a cluster version. Return their names and the fix, for an error message."""
    from zcluster.system.ask import outdated

    return outdated(spec, version)


def running_cluster(directory: str | Path) -> ClusterSystem:
    """Return the cluster in a directory.

    Raises:
        NotRunning: The cluster does not exist or is not running.
        NoPermission: This process has no access to the cluster.
        LimitReached: No descriptors left.
    """
    check_descriptors(CLIENT_DESCRIPTORS)
    spec = load_spec(Path(directory))
    if not spec.created:
        from zcluster.system.pool_clusters import require_store

        require_store(spec)
    if not is_running(spec):
        failure = why_nodes_failed(spec)
        if failure:
            raise NotRunning(f"no node of cluster {spec.name!r} is running. {failure}")
        raise NotRunning(f"cluster {spec.name!r} is not running; start it: {command(spec.path)} up")
    outsiders.require_reachable(spec)
    return cluster_system(spec)


def cluster_system(spec: ClusterSpec) -> ClusterSystem:
    """Return the system of a cluster. To record calls, tests name a factory in $ZCLUSTER_CLIENT: `module:function`."""
    fence.check(spec.directory)
    maker = os.environ.get("ZCLUSTER_CLIENT")
    if not maker:
        return ClusterSystem(spec)
    module, _, function = maker.partition(":")
    try:
        make = getattr(import_module(module), function)
    except (ImportError, AttributeError, ValueError) as error:
        raise InvalidInput(f"ZCLUSTER_CLIENT={maker}: {error}; unset it") from None
    system: ClusterSystem = make(spec)
    return system


def is_running(spec: ClusterSpec) -> bool:
    """Return whether the run files of the cluster name a live replica process."""
    identities = (read_run_file(spec.path, node.name) for node in spec.nodes)
    return any(identity is not None and living(identity) is not None for identity in identities)
