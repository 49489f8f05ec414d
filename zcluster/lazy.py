"""`LazyClient`: a client that a program can create at import, before any cluster runs."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.adapters import holds_streams, is_address, job_store
from zcluster.adapters.systems import Systems
from zcluster.api import AsyncClient, Client, connect
from zcluster.base.default_cluster import CLUSTER_VARIABLES, default_cluster
from zcluster.base.text.addresses import hide_secrets
from zcluster.config import find_directory
from zcluster.host.guest import modules
from zcluster.system import fence
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV
    from zcluster.jobs.client.blocking import Jobs
    from zcluster.tasks.client.pool import TaskPool

_HOME_VARIABLE: Final = "ZCLUSTER_HOME"


class _Connection(NamedTuple):
    """An ordinary client, the values of the variables that have chosen its cluster, and where its names have led."""

    client: Client
    environment: list[str | None]
    places: list[Path | str]


def _place_of(name: str | os.PathLike[str] | None) -> Path | str:
    """Return the directory or the address to which an argument of `connect` leads."""
    if name is None:
        name = default_cluster().name
    return str(name) if is_address(name) else find_directory(name)


def _lazy_postgres(address: str) -> Client:
    """Run no statement yet, because the caller may hold a pooler's last connection, and enqueue over that."""
    modules.restore()
    from zcluster.adapters.external import Postgres

    fence.check_address(address)
    return Client(Systems.only(Postgres(address, is_lazy=True)))


class LazyClient(Client):
    """A `Client` that connects at its first use. Threads may share it, and a forked child connects again.

    >>> client = LazyClient()  # needs no cluster

    Reading an attribute such as `jobs`, `kv` or `aio` counts as a use, and raises the errors of `connect`. The client
    connects again after such an error, after `close`, and when the environment names another cluster, as it does for
    each of zcluster's pytest fixtures. In the last case it closes the earlier connection. With an address of
    PostgreSQL, `jobs` and `aio` only try a login. They connect at their first call without `connection=`. The login
    reports an absent server or a wrong password. Other problems, such as a standby's address or a dead server behind a
    pooler, show at the first call.

    Args:
        name, kv, streams: see `connect`.
    """

    def __init__(
        self,
        name: str | os.PathLike[str] | None = None,
        kv: str | os.PathLike[str] | None = None,
        streams: str | None = None,
    ) -> None:
        self._arguments = (name, kv, streams)
        self._variables = [_HOME_VARIABLE]
        if name is None:
            self._variables += CLUSTER_VARIABLES
        self._connection: _Connection | None = None
        self._of_jobs: dict[bytes, Client] = {}  # on Dask and Ray, by the store
        self._locks: dict[int, threading.RLock] = {}
        self._origin = None
        self._options = {}
        self._closed = False

    def _lock(self) -> threading.RLock:
        """Return this process's lock. Another thread may have held the parent's during a fork."""
        return self._locks.setdefault(liveness.forks, threading.RLock())

    def _connected(self, *, is_for_jobs: bool = False) -> Client:
        if self._arguments[0] is None and (store := job_store.current()):
            return self._connected_for_job(store)
        environment = [os.environ.get(variable) for variable in self._variables]
        connection = self._connection
        if connection is not None and connection.environment == environment:
            return connection.client
        with self._lock():
            earlier = self._connection
            name, kv, streams = self._arguments
            pool = default_cluster().pool if name is None else ""
            places = [_place_of(name), _place_of(kv or name), pool]
            if earlier is not None and earlier.places == places:
                self._connection = earlier._replace(environment=environment)
                return earlier.client
            if is_for_jobs and holds_streams(places[0]) and kv is None and streams is None and not pool:
                client = _lazy_postgres(str(places[0]))
            else:
                client = connect(name, kv=kv, streams=streams)
            self._connection = _Connection(client, environment, places)
        if earlier is not None:
            earlier.client.close()
        return client

    def _connected_for_job(self, store: bytes) -> Client:
        """Keep a client for each store, because a Dask worker runs the jobs and tasks of many programs at once."""
        with self._lock():
            if store not in self._of_jobs or self._of_jobs[store].closed:
                _, kv, streams = self._arguments
                self._of_jobs[store] = connect(kv=kv, streams=streams)
            return self._of_jobs[store]

    def __getattr__(self, name: str) -> Systems:
        """Provide `systems`, which is a plain attribute of a `Client`."""
        if name != "systems":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self._connected().systems

    @property
    def kv(self) -> KV:
        """See Client.kv."""
        client = self._connected()
        with self._lock():  # or each of the first threads would open a connection
            return client.kv

    @property
    def jobs(self) -> Jobs:
        """See Client.jobs. A job or a job runner stays with the cluster that it comes from."""
        client = self._connected(is_for_jobs=True)
        with self._lock():
            _ = client.kv  # opened here, under the lock
        return client.jobs

    @property
    def aio(self) -> AsyncClient:
        """See Client.aio."""
        client = self._connected(is_for_jobs=True)
        with self._lock():
            return client.aio

    @property
    def pool(self) -> TaskPool:
        """See Client.pool."""
        client = self._connected()
        with self._lock():
            return client.pool

    def close(self) -> None:
        """Close the present connection, if there is one. A later use connects again."""
        while self._of_jobs:
            self._of_jobs.popitem()[1].close()
        connection = self._connection
        if connection is not None:
            connection.client.close()  # its callbacks, such as a job runner's, still use this connection
            self._connection = None

    def call_at_close(self, callback: Callable[[], object]) -> None:
        self._connected().call_at_close(callback)

    def cancel_at_close(self, callback: Callable[[], object]) -> None:
        connection = self._connection
        if connection is not None:
            connection.client.cancel_at_close(callback)

    def for_jobs(self) -> Client:
        return self._connected().for_jobs()

    def _check_open(self) -> None:
        """Do nothing, because the ordinary client checks itself."""

    def __reduce__(self) -> tuple[Callable[..., Client], tuple[Any, ...]]:
        return LazyClient, self._arguments

    def __repr__(self) -> str:
        connection = self._connection
        if connection is None:
            return "<zcluster.LazyClient, not connected>"
        address = connection.client.address
        return f"<zcluster.LazyClient, connected to {hide_secrets(address) if is_address(address) else address}>"

    def _repr_html_(self) -> None:
        """Let a notebook show `repr`, which does not connect."""
