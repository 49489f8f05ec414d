"""The clients that `connect` returns for the addresses of adapters. They have the methods of a cluster's client.

connect("etcd://host:2379")                     `kv`, leases, and all of zcluster.coordination
connect("dask://host:8786")                     tasks
connect("dask://…", kv="etcd://…")              both, and jobs
connect(…, streams="nats://host:4222")          any of these, or a cluster, with its streams on NATS
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, Unpack, cast

from zcluster.adapters import ADAPTERS, adapter_for, needs
from zcluster.adapters.etcd.address import parse
from zcluster.api import AsyncClient, Client, connect
from zcluster.client.kv.blocking import KV
from zcluster.errors import InvalidInput, NotSupported
from zcluster.tasks.options import DASK, TaskOptions
from zcluster.transport import liveness

if TYPE_CHECKING:
    from concurrent.futures import Future

    from zcluster.actors.backend import ActorBackend
    from zcluster.adapters.tasks import AdapterBackend
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.streams.backend import StreamBackend
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.pool import TaskPool

T = TypeVar("T")
Where = str | os.PathLike[str]


def connect_adapter(address: str, kv: Where | None = None) -> Client:
    """Return a client of the system at an address.

    Args:
        kv: with Dask or Ray, the key-value store to use: an etcd address or the name of a cluster.
    Raises: InvalidInput, NotSupported (a package is missing), NotRunning.
    """
    adapter = adapter_for(address)
    if adapter is ADAPTERS["nats"]:
        raise InvalidInput(f'NATS holds only streams: name it as in zcluster.connect(…, streams="{adapter.example}")')
    if adapter.name == "etcd":
        if kv is not None:
            raise InvalidInput("kv= only goes with a dask:// or ray:// address; leave it out for etcd")
        return StoreClient(address)
    store = None if kv is None else connect(kv)  # connect to the store first, which is quicker
    try:
        return TaskClient(address, _open_backend(address), store, kv)
    except BaseException:
        if store is not None:
            store.close()
        raise


def _open_backend(address: str) -> AdapterBackend:
    adapter = adapter_for(address)
    with needs(adapter):
        from zcluster.adapters.tasks import AdapterBackend

        if adapter.name == DASK:
            from zcluster.adapters.dask import DaskAdapter

            return AdapterBackend(DaskAdapter(address))
        from zcluster.adapters.ray import RayAdapter

        return AdapterBackend(RayAdapter(address))


class AdapterClient(Client):
    """The base of the adapters' clients. See `zcluster.api.Client` for the methods."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._adapter = adapter_for(address)
        self._forks = liveness.forks
        self._closed = False
        self._kv = None
        self._pool = None
        self._aio = None
        self._origin = None
        self._options = {}
        self._registrations = []

    @property
    def stream_backend(self) -> StreamBackend:
        raise NotSupported(_no_streams(self._adapter.name))

    @property
    def actor_backend(self) -> ActorBackend:
        return cast("AdapterBackend", self.pool.backend).actors()

    def __getattr__(self, name: str) -> NoReturn:
        if name == "spec":
            raise AttributeError(f"a client of {self._adapter.name} has no `spec`: that describes a zcluster cluster")
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __repr__(self) -> str:
        return f"<zcluster.Client of {self._adapter.name}{' (closed)' if self._closed else ''}>"


class StoreClient(AdapterClient):
    """A client of an etcd cluster."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._parsed = parse(address)
        with needs(self._adapter):
            from zcluster.adapters.etcd.threads import EtcdBackend
        store = EtcdBackend(self._parsed)
        try:
            store.check_running()
        except BaseException:
            store.close()
            raise
        self._kv = KV.from_backend(store)

    @property
    def kv(self) -> KV:
        self._check_open()
        if self._kv is None:  # in a forked child
            from zcluster.adapters.etcd.threads import EtcdBackend

            self._kv = KV.from_backend(EtcdBackend(self._parsed))
        return self._kv

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        if self._aio is None:
            from zcluster.adapters.etcd.loops import AsyncEtcdBackend
            from zcluster.client.kv.aio import AsyncKV

            self._aio = AsyncAdapterClient(
                AsyncKV.from_backend(AsyncEtcdBackend(self._parsed)), None, self._adapter.name
            )
        return self._aio

    @property
    def pool(self) -> TaskPool:
        raise NotSupported(NO_TASKS)

    def options(self, **options: Unpack[TaskOptions]) -> Client:
        raise NotSupported(NO_TASKS)

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return connect, (self.address,)


class TaskClient(AdapterClient):
    """A client of Dask or Ray.

    Args:
        store: the client that provides `kv`.
        kv: the address or name of `store`, for pickling.
    """

    def __init__(self, address: str, backend: AdapterBackend, store: Client | None, kv: Where | None) -> None:
        from zcluster.tasks.client.pool import TaskPool

        super().__init__(address)
        self._backend = backend
        self._pool = TaskPool(backend)
        self._store = store
        self._where = kv

    @property
    def kv(self) -> KV:
        self._check_open()
        if self._store is None:
            raise NotSupported(_no_keys(self._adapter.name))
        return self._store.kv

    @property
    def stream_backend(self) -> StreamBackend:
        self._check_open()
        return super().stream_backend if self._store is None else self._store.stream_backend

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        if self._aio is None:
            from zcluster.tasks.client.aio import AsyncTasks

            tasks = AsyncTasks(self._backend)
            tasks.task_options = self.pool.task_options
            store = None if self._store is None else self._store.aio
            self._aio = AsyncAdapterClient(None if store is None else store.kv, tasks, self._adapter.name, store)
        return self._aio

    @property
    def pool(self) -> TaskPool:
        self._check_open()
        if self._pool is None:
            raise NotSupported(f"{self._adapter.name} cannot be used after a fork: call zcluster.connect() again")
        return self._pool

    def gather(self, futures: Iterable[Future[T]]) -> list[T]:
        from zcluster.adapters.results import ResultFuture

        awaited = list(futures)
        for future in awaited:
            if isinstance(future, ResultFuture):
                future.want()
        return super().gather(awaited)

    def options(self, **options: Unpack[TaskOptions]) -> Client:
        view = TaskClient(self.address, self._backend, self._store, self._where)
        view._pool = self.pool.options(**options)
        view._origin = self
        view._options = self._options | {name: value for name, value in options.items() if value is not None}
        return view

    def close(self) -> None:
        super().close()
        if self._store is not None and self._origin is None:
            self._store.close()

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return _reconnect, (self.pool.backend.address, self._where, self._options)


def _reconnect(address: str, kv: Where | None, options: dict[str, Any]) -> Client:
    client = connect(address, kv=kv)
    return client.options(**options) if options else client


class AsyncAdapterClient(AsyncClient):
    """The `aio` of an adapter's client. `store` is the client that provides its streams, if any."""

    def __init__(
        self, kv: AsyncKV | None, tasks: AsyncTasks | None, adapter: str, store: AsyncClient | None = None
    ) -> None:
        self._store = store
        self._kv = kv
        self._tasks = tasks
        self._adapter = adapter

    @property
    def kv(self) -> AsyncKV:
        if self._kv is None:
            raise NotSupported(_no_keys(self._adapter))
        return self._kv

    @property
    def tasks(self) -> AsyncTasks:
        if self._tasks is None:
            raise NotSupported(NO_TASKS)
        return self._tasks

    @property
    def stream_backend(self) -> StreamBackend:
        if self._store is None:
            raise NotSupported(_no_streams(self._adapter))
        return self._store.stream_backend

    @property
    def actor_backend(self) -> ActorBackend:
        return cast("AdapterBackend", self.tasks.backend).actors()

    def options(self, **options: Unpack[TaskOptions]) -> AsyncClient:
        return AsyncAdapterClient(self._kv, self.tasks.options(**options), self._adapter, self._store)

    def close(self) -> None:
        if self._kv is not None:
            self._kv.close()


def _no_keys(adapter: str) -> str:
    return f'{adapter} has no key-value store: name one, as in zcluster.connect(…, kv="{ADAPTERS["etcd"].example}")'


def _no_streams(adapter: str) -> str:
    return f'{adapter} has no streams: name NATS, as in zcluster.connect(…, streams="{ADAPTERS["nats"].example}")'


NO_TASKS = (
    "etcd runs no tasks: connect to Dask or Ray, and name etcd as the store: "
    f'zcluster.connect("{ADAPTERS["dask"].example}", kv="{ADAPTERS["etcd"].example}")'
)
