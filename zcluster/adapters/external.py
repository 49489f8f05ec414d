"""The systems behind the adapters. Each constructor connects, so that a bad address fails in `connect`."""

from __future__ import annotations

import pickle
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from zcluster.adapters import ADAPTERS, adapter_for, needs
from zcluster.adapters.etcd import address as etcd_address
from zcluster.adapters.nats import address as nats_address
from zcluster.adapters.systems import System
from zcluster.client.kv.blocking import KV
from zcluster.client.session import CLOSED
from zcluster.errors import Closed, NotSupported
from zcluster.transport import liveness

if TYPE_CHECKING:
    from concurrent.futures import Future

    from zcluster.actors.backend import ActorBackend
    from zcluster.adapters.tasks import AdapterBackend, TaskAdapter
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.services.backend import ServiceBackend
    from zcluster.streams.backend import StreamBackend
    from zcluster.streams.cluster import ClusterStreams
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.pool import TaskPool

T = TypeVar("T")


class Postgres(System):
    """Provides the store and the streams. Without `must_answer`, an absent server fails only the calls.

    With `is_lazy`, the server need only accept a login, and the client keeps no connection until a call needs one.
    """

    name = ADAPTERS["postgresql"].name

    def __init__(self, address: str, *, must_answer: bool = True, is_lazy: bool = False) -> None:
        self.address = address
        with needs(ADAPTERS["postgresql"]):
            from zcluster.adapters.postgres.address import parse
            from zcluster.adapters.postgres.backend import PostgresBackend
            from zcluster.adapters.postgres.outbox import Outbox
        self._parsed = parse(address)
        self._closed = False
        self._backend = PostgresBackend(self._parsed)  # it connects again in a forked child
        self._backend.outbox = Outbox(self._parsed)
        self._streams: dict[bool, ClusterStreams] = {}  # by `blocking`; all handles share one, which counts refusals
        self._backend.is_lazy = is_lazy
        try:
            if is_lazy:
                self._backend.check_login()
            elif must_answer:
                self._backend.check_running()
        except BaseException:
            self.close()
            raise

    def open_kv(self) -> KV:
        return KV.from_backend(self._backend)

    def open_async_kv(self) -> AsyncKV:
        from zcluster.adapters.postgres.backend import AsyncPostgresBackend
        from zcluster.client.kv.aio import AsyncKV

        if self._closed:
            raise Closed(CLOSED)
        backend = AsyncPostgresBackend(self._parsed)
        backend.outbox = self._backend.outbox
        backend.is_lazy = self._backend.is_lazy
        return AsyncKV.from_backend(backend)

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        store, streams = kv().backend, self._streams.get(blocking)
        if streams is None or streams.store is not store:
            from zcluster.adapters.postgres.streams import PostgresStreams

            streams = self._streams[blocking] = PostgresStreams(store)
        return streams

    def close(self) -> None:
        self._closed = True
        self._backend.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return Postgres, (self.address,)


class Etcd(System):
    """Provides the store. Without `must_answer`, an absent etcd fails the calls and not the constructor."""

    name = ADAPTERS["etcd"].name

    def __init__(self, address: str, *, must_answer: bool = True, rounds_ttls: bool = False) -> None:
        self.address = address
        self._parsed = etcd_address.parse(address)._replace(rounds_ttls=rounds_ttls)
        self._closed = False
        self._connect()
        if not must_answer:
            return
        try:
            self._backend.check_running()
        except BaseException:
            self.close()
            raise

    def _connect(self) -> None:
        with needs(ADAPTERS["etcd"]):
            from zcluster.adapters.etcd.threads import EtcdBackend
        self._backend = EtcdBackend(self._parsed)
        self._forks = liveness.forks

    def open_kv(self) -> KV:
        if self._forks != liveness.forks:
            self._connect()
        return KV.from_backend(self._backend)

    def open_async_kv(self) -> AsyncKV:
        from zcluster.adapters.etcd.loops import AsyncEtcdBackend
        from zcluster.client.kv.aio import AsyncKV

        if self._closed:
            raise Closed(CLOSED)
        return AsyncKV.from_backend(AsyncEtcdBackend(self._parsed))

    def close(self) -> None:
        self._closed = True
        if self._forks == liveness.forks:
            self._backend.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return Etcd, (self.address,)


class TaskSystem(System, ABC):
    """Provides tasks, and actors if its `TaskAdapter` does. Its connection cannot be renewed in a forked child."""

    def __init__(self, address: str) -> None:
        adapter = adapter_for(address)
        self.name = adapter.name
        self.address = address
        with needs(adapter):
            from zcluster.adapters.tasks import AdapterBackend

            self._backend = AdapterBackend(self.open_adapter(address))
        self._forks = liveness.forks

    @abstractmethod
    def open_adapter(self, address: str) -> TaskAdapter:
        """Import the adapter, and connect it."""

    def _own_backend(self) -> AdapterBackend:
        if self._forks != liveness.forks:
            raise NotSupported(f"{self.name} cannot be used after a fork: call zcluster.connect() again")
        return self._backend

    def open_pool(self) -> TaskPool:
        from zcluster.tasks.client.pool import TaskPool

        return TaskPool(self._own_backend())

    def open_async_tasks(self) -> AsyncTasks:
        from zcluster.tasks.client.aio import AsyncTasks

        return AsyncTasks(self._own_backend()).options()  # a view, so that closing it leaves the pool connected

    def gather(self, futures: Iterable[Future[T]]) -> list[T]:
        """Return the results of the futures. The large ones are requested first, so that their transfers overlap."""
        from zcluster.adapters.results import ResultFuture

        awaited = list(futures)
        for future in awaited:
            if isinstance(future, ResultFuture):
                future.want()
        return super().gather(awaited)

    def actor_backend(self, tasks: TaskPool | AsyncTasks) -> ActorBackend:
        return self._backend.actors()

    def close(self) -> None:
        if self._forks == liveness.forks:
            self._backend.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return type(self), (self._own_backend().address,)


class Dask(TaskSystem):
    def open_adapter(self, address: str) -> TaskAdapter:
        from zcluster.adapters.dask import DaskAdapter

        return DaskAdapter(address)


class Ray(TaskSystem):
    def open_adapter(self, address: str) -> TaskAdapter:
        from zcluster.adapters.ray.tasks import RayAdapter

        return RayAdapter(address)

    def service_backend(self, store: System) -> ServiceBackend:
        from zcluster.adapters.ray.services import RayServices

        if store is self:
            raise self._no_store()
        return RayServices(pickle.dumps(store))


class Nats(System):
    """Provides streams. The connection also ends when the client and its views have been dropped."""

    name = ADAPTERS["nats"].name

    def __init__(self, address: str) -> None:
        self.address = address
        self._parsed = nats_address.parse(address)
        self._connect()

    def _connect(self) -> None:
        with needs(ADAPTERS["nats"]):
            from zcluster.adapters.nats.backend import NatsBackend
            from zcluster.adapters.nats.connection import Connection
        self._connection = connection = Connection(self._parsed)
        self._blocking = NatsBackend(connection, connection.run)
        self._async = NatsBackend(connection, connection.run_async)
        self._forks = liveness.forks
        weakref.finalize(self, connection.close, wait=False).atexit = False

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        if self._forks != liveness.forks:
            self._connect()
        return self._blocking if blocking else self._async

    def close(self) -> None:
        self._connection.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return Nats, (self.address,)


_SYSTEMS: Final[dict[str, Callable[[str], System]]] = {
    "postgresql": Postgres,
    "postgres": Postgres,
    "dask": Dask,
    "ray": Ray,
    "etcd": Etcd,
    "nats": Nats,
}


def open_system(address: str) -> System:
    """Connect to an address whose scheme is in `ADAPTERS`.

    Raises:
        InvalidInput: The address is malformed, or its login or TLS files are unusable.
        NotSupported: The adapter's packages are not installed, or it cannot be used in this process.
        NotRunning: No server answers at the address.
    """
    return _SYSTEMS[address.partition("://")[0]](address)
