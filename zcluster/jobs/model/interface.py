"""The protocol of a `Client`, for the annotations of jobs, services and consumers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from zcluster.client.interface import StoreClient

if TYPE_CHECKING:
    from zcluster.streams.blocking import Stream
    from zcluster.tasks.client.pool import TaskPool


class JobClient(StoreClient, Protocol):
    """A `Client`."""

    @property
    def pool(self) -> TaskPool: ...

    @property
    def aio(self) -> Any: ...

    def stream(self, name: str) -> Stream: ...

    def for_jobs(self) -> JobClient: ...
