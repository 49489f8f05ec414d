"""The client of `connect(…, streams="nats://…")`. Its streams are on NATS, and another client does everything else."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Unpack

from zcluster.adapters import ADAPTERS, needs
from zcluster.adapters.client import AdapterClient, AsyncAdapterClient
from zcluster.adapters.nats.address import NatsAddress, parse
from zcluster.api import AsyncClient, Client
from zcluster.tasks.options import TaskOptions
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.actors.backend import ActorBackend
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.streams.backend import StreamBackend
    from zcluster.tasks.client.aio import AsyncTasks
    from zcluster.tasks.client.pool import TaskPool


def connect_with_streams(address: str, connect_base: Callable[[], Client]) -> Client:
    """Connect to NATS first, which is quick, and then to the rest. Raises: InvalidInput, NotSupported, NotRunning."""
    streams = _Streams(parse(address))
    try:
        return NatsClient(connect_base(), streams)
    except BaseException:
        streams.close()
        raise


class _Streams:
    """The connection to NATS of a client and its views. It also ends when the last of them is dropped."""

    def __init__(self, address: NatsAddress) -> None:
        self.address = address
        self._connect()

    def _connect(self) -> None:
        with needs(ADAPTERS["nats"]):
            from zcluster.adapters.nats.backend import NatsBackend
            from zcluster.adapters.nats.connection import Connection
        self._connection = connection = Connection(self.address)
        self._backends = NatsBackend(connection, connection.run), NatsBackend(connection, connection.run_async)
        self._forks = liveness.forks
        weakref.finalize(self, connection.close, wait=False).atexit = False

    def backend(self, *, blocking: bool) -> StreamBackend:
        if self._forks != liveness.forks:
            self._connect()
        return self._backends[0 if blocking else 1]

    def close(self) -> None:
        self._connection.close()

    def __reduce__(self) -> tuple[type[_Streams], tuple[NatsAddress]]:
        return _Streams, (self.address,)


class NatsClient(AdapterClient):
    """See `zcluster.api.Client` for the methods. `base` provides the store and the tasks."""

    def __init__(self, base: Client, streams: _Streams) -> None:
        super().__init__("nats://")
        self._base = base
        self._streams = streams
        if not isinstance(base, AdapterClient):
            self.spec = base.spec

    @property
    def kv(self) -> KV:
        self._check_open()
        return self._base.kv

    @property
    def pool(self) -> TaskPool:
        self._check_open()
        return self._base.pool

    @property
    def aio(self) -> AsyncClient:
        self._check_open()
        return AsyncNatsClient(self._base.aio, self._streams)

    @property
    def stream_backend(self) -> StreamBackend:
        self._check_open()
        return self._streams.backend(blocking=True)

    @property
    def actor_backend(self) -> ActorBackend:
        self._check_open()
        return self._base.actor_backend

    @property
    def _store(self) -> Client:
        """The client that jobs get, which needs no connection to Dask or Ray."""
        store = getattr(self._base, "_store", None)
        return self if store is None else NatsClient(store, self._streams)

    def options(self, **options: Unpack[TaskOptions]) -> Client:
        view = NatsClient(self._base.options(**options), self._streams)
        view._origin = self
        return view

    def close(self) -> None:
        super().close()
        self._base.close()
        if self._origin is None:
            self._streams.close()

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return NatsClient, (self._base, self._streams)

    def __repr__(self) -> str:
        return f"{repr(self._base).removesuffix('>')}, with streams on NATS>"


class AsyncNatsClient(AsyncClient):
    """The `aio` of a `NatsClient`."""

    def __init__(self, base: AsyncClient, streams: _Streams) -> None:
        self._base = base
        self._streams = streams
        if not isinstance(base, AsyncAdapterClient):
            self._spec = base._spec

    @property
    def kv(self) -> AsyncKV:
        return self._base.kv

    @property
    def tasks(self) -> AsyncTasks:
        return self._base.tasks

    @property
    def stream_backend(self) -> StreamBackend:
        return self._streams.backend(blocking=False)

    @property
    def actor_backend(self) -> ActorBackend:
        return self._base.actor_backend

    def options(self, **options: Unpack[TaskOptions]) -> AsyncClient:
        return AsyncNatsClient(self._base.options(**options), self._streams)

    def close(self) -> None:
        self._base.close()
