"""`connect` for addresses: a client of an engine has the calls of a cluster's client.

connect("etcd://host:2379")                     its `kv`, leases, and all of zcluster.coordination
connect("dask://host:8786")                     its tasks
connect("dask://…", kv="etcd://…")              both
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, cast

from zcluster.adapters import ENGINES, engine_of, needs
from zcluster.adapters.etcd.address import parse
from zcluster.api import AsyncClient, Client, connect
from zcluster.errors import InvalidInput, NotSupported
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.adapters.tasks import EnginePool
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.pool import TaskPool

Where = str | os.PathLike[str]


def connect_engine(address: str, kv: Where | None = None) -> Client:
    """A client of the engine at an address.

    Args:
        kv: of one that runs tasks: where the keys are, an etcd address or the name of a cluster of ours.
    Raises: InvalidInput, NotSupported (a package is missing), NotRunning.
    """
    engine = engine_of(address)
    if engine.name == "etcd":
        if kv is not None:
            raise InvalidInput("kv is for engines that run tasks; an etcd address is the keys' own")
        return StoreClient(address)
    store = None if kv is None else connect(kv)  # first: it costs less
    try:
        return TaskClient(address, _open_pool(address), store, kv)
    except BaseException:
        if store is not None:
            store.close()
        raise


def _open_pool(address: str) -> EnginePool:
    engine = engine_of(address)
    with needs(engine):
        from zcluster.adapters.tasks import Engine, EnginePool

        opened: Engine
        if engine.name == "Dask":
            from zcluster.adapters.dask import DaskEngine

            opened = DaskEngine(address)
        else:
            from zcluster.adapters.ray import RayEngine

            opened = RayEngine(address)
    return EnginePool(opened)


class EngineClient(Client):
    """What clients of engines have in common. See `zcluster.api.Client` for the calls."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._engine = engine_of(address)
        self._forks = liveness.forks
        self._closed = False
        self._kv = None
        self._pool = None
        self._aio = None
        self._origin = None
        self._options = {}
        self._registrations = []

    def __getattr__(self, name: str) -> NoReturn:
        if name == "spec":
            raise AttributeError(f"a client of {self._engine.name} has no `spec`: that describes a zcluster cluster")
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __repr__(self) -> str:
        return f"<zcluster.Client of {self._engine.name}{' (closed)' if self._closed else ''}>"


class StoreClient(EngineClient):
    """Of an etcd cluster."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._parsed = parse(address)
        with needs(self._engine):
            from zcluster.adapters.etcd.threads import EtcdKV
        store = EtcdKV(self._parsed)
        try:
            store.check_running()
        except BaseException:
            store.close()
            raise
        self._kv = cast("KV", store)

    @property
    def kv(self) -> KV:
        self._check_open()
        if self._kv is None:  # in a forked child
            from zcluster.adapters.etcd.threads import EtcdKV

            self._kv = cast("KV", EtcdKV(self._parsed))
        return self._kv

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        if self._aio is None:
            from zcluster.adapters.etcd.loops import AsyncEtcdKV

            self._aio = AsyncEngineClient(cast("AsyncKV", AsyncEtcdKV(self._parsed)), None, self._engine.name)
        return self._aio

    @property
    def pool(self) -> TaskPool:
        raise NotSupported(NO_TASKS)

    def options(self, **options: Any) -> Client:
        raise NotSupported(NO_TASKS)

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return connect, (self.address,)


class TaskClient(EngineClient):
    """Of an engine that runs tasks. `store`: the client whose `kv` is this one's."""

    def __init__(self, address: str, pool: EnginePool, store: Client | None, kv: Where | None) -> None:
        super().__init__(address)
        self._pool = cast("TaskPool", pool)
        self._store = store
        self._where = kv

    @property
    def kv(self) -> KV:
        self._check_open()
        if self._store is None:
            raise NotSupported(_no_keys(self._engine.name))
        return self._store.kv

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        if self._aio is None:
            from zcluster.adapters.tasks import AsyncEngineTasks

            tasks = cast("AsyncTasks", AsyncEngineTasks(cast("EnginePool", self.pool)))
            self._aio = AsyncEngineClient(None if self._store is None else self._store.aio.kv, tasks, self._engine.name)
        return self._aio

    @property
    def pool(self) -> TaskPool:
        self._check_open()
        if self._pool is None:
            raise NotSupported(f"{self._engine.name} cannot be used in a forked process: call zcluster.connect() there")
        return self._pool

    def options(self, **options: Any) -> Client:
        found = TaskClient(self.address, cast("EnginePool", self.pool.options(**options)), self._store, self._where)
        found._origin = self
        found._options = self._options | {name: value for name, value in options.items() if value is not None}
        return found

    def close(self) -> None:
        super().close()
        if self._store is not None and self._origin is None:
            self._store.close()

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        address = cast("EnginePool", self.pool).address
        return _reconnect, (address, self._where, self._options)


def _reconnect(address: str, kv: Where | None, options: dict[str, Any]) -> Client:
    client = connect(address, kv=kv)
    return client.options(**options) if options else client


class AsyncEngineClient(AsyncClient):
    """`client.aio` of an engine."""

    def __init__(self, kv: AsyncKV | None, tasks: AsyncTasks | None, engine: str) -> None:
        self._kv = kv
        self._tasks = tasks
        self._engine = engine

    @property
    def kv(self) -> AsyncKV:
        if self._kv is None:
            raise NotSupported(_no_keys(self._engine))
        return self._kv

    @property
    def tasks(self) -> AsyncTasks:
        if self._tasks is None:
            raise NotSupported(NO_TASKS)
        return self._tasks

    def options(self, **options: Any) -> AsyncClient:
        return AsyncEngineClient(self._kv, self.tasks.options(**options), self._engine)

    def close(self) -> None:
        if self._kv is not None:
            self._kv.close()


def _no_keys(engine: str) -> str:
    return f'{engine} keeps no keys: name a store as well, as in zcluster.connect(…, kv="{ENGINES["etcd"].example}")'


NO_TASKS = (
    "etcd runs no tasks: connect to an engine that does, and name this one as its store: "
    f'zcluster.connect("{ENGINES["dask"].example}", kv="{ENGINES["etcd"].example}")'
)
