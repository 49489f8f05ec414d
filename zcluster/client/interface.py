"""Protocols of a client, for the annotations of the layers below `zcluster.api`."""

from collections.abc import Callable
from typing import Protocol

from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.blocking import KV
from zcluster.config import ClusterSpec


class KnownSystem(Protocol):
    """See `adapters.systems.System`."""

    address: str
    spec: ClusterSpec | None

    def is_connect_error(self, error: BaseException) -> bool: ...


class KnownSystems(Protocol):
    """The systems that carry out a client's calls."""

    @property
    def store(self) -> KnownSystem: ...

    @property
    def tasks(self) -> KnownSystem: ...

    @property
    def streams(self) -> KnownSystem: ...


class StoreClient(Protocol):
    """A `Client`."""

    @property
    def kv(self) -> KV: ...

    @property
    def systems(self) -> KnownSystems: ...

    @property
    def closed(self) -> bool: ...

    def call_at_close(self, callback: Callable[[], object]) -> None: ...

    def cancel_at_close(self, callback: Callable[[], object]) -> None: ...


class AsyncStoreClient(Protocol):
    """An `AsyncClient`."""

    @property
    def kv(self) -> AsyncKV: ...

    @property
    def systems(self) -> KnownSystems: ...
