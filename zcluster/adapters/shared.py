"""The store and the streams of a cluster after `up --kv`; see `zcluster.system.shared_data`.

* The nodes still run, and store the records of the services. Their capacities and metrics, such as `zcluster_keys`,
  count what they hold, including the hidden data.
* A client that was made before `up --kv` gets errors, and cannot write to the hidden data.
* `up --kv` refuses a store whose restore has not finished.

On etcd and NATS only:

* A ttl is rounded up instead of refused, with one RuntimeWarning in each process. A holder that is cut off still gives
  up after the ttl that it asked for. `renew(key, ttl)` below etcd's minimum changes the key's revision.
* `connect()` may precede a fork, if the process has not used `client.kv` or `client.jobs`. A deployed module may use
  the store at its import; each process then imports the module again.
* `up --streams` needs a cluster that uses etcd. With etcd alone, a cluster refuses all calls on streams.
* `zcluster streams append` refuses several values, but takes piped lines.
* A client's first use of a stream connects to NATS. That blocks, also in an event loop, for up to 10 s.
* The figures of etcd come from /metrics on the client port of the first node that answers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Literal

from zcluster.adapters import ADAPTERS, adapter_for, holds_streams
from zcluster.adapters.systems import ClusterSystem, System, Systems, running_cluster
from zcluster.config import ClusterSpec, command
from zcluster.errors import Closed, NotRunning, NotSupported
from zcluster.system.shared_data import read_addresses
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV
    from zcluster.streams.backend import StreamBackend

Part = Literal["etcd", "nats"]
STORE: Final[Part] = "etcd"
STREAMS: Final[Part] = "nats"
"""The parts of a cluster's data, whichever system holds them. Pickles contain these names."""


class SharedSystem(System):
    """The system that holds a part of a cluster's data.

    It connects at its first use, so that tasks, actors and services need neither, and a program may fork after
    `connect`. Its pickle names the cluster, and so holds no password.
    """

    def __init__(self, host: ClusterSpec, part: Part) -> None:
        addresses = read_addresses(host)
        self._is_store = part == STORE or holds_streams(addresses.kv)
        self.address = addresses.kv if self._is_store else addresses.streams
        self.name = (adapter_for(self.address) if self._is_store else ADAPTERS["nats"]).name
        self._host = host
        self._part = part
        self._system: System | None = None
        self._closed = False
        self._locks: dict[int, threading.RLock] = {}  # one for each process: a thread may hold it during a fork

    def _connected(self) -> System:
        with self._locks.setdefault(liveness.forks, threading.RLock()):
            if self._system is None:
                self._system = self._connect()
            return self._system

    def _connect(self) -> System:
        from zcluster.adapters.external import Etcd, Nats, Postgres
        from zcluster.client.session import CLOSED

        if self._closed:
            raise Closed(CLOSED)
        if holds_streams(self.address):
            return Postgres(self.address, must_answer=False)
        if self._is_store:
            return Etcd(self.address, must_answer=False, rounds_ttls=True)
        if not self.address:
            raise NotSupported(
                f"cluster {self._host.name!r} keeps its data in etcd, which has no streams; name NATS for them: "
                f"{command(self._host.path)} up --streams {ADAPTERS['nats'].example}"
            )
        try:
            return Nats(self.address)
        except NotRunning as error:
            error._host_id = self._host.cluster_id
            raise

    def is_connect_error(self, error: BaseException) -> bool:
        return isinstance(error, NotRunning) and error._host_id == self._host.cluster_id

    def open_kv(self) -> KV:
        return self._connected().open_kv()

    def open_async_kv(self) -> AsyncKV:
        return self._connected().open_async_kv()

    def stream_backend(self, kv: Callable[[], KV | AsyncKV], *, blocking: bool) -> StreamBackend:
        return self._connected().stream_backend(kv, blocking=blocking)

    def close(self) -> None:
        self._closed = True
        if self._system is not None:
            self._system.close()

    def __reduce__(self) -> tuple[Callable[..., System], tuple[Any, ...]]:
        return _reconnect, (self._host.directory, self._part)


def _reconnect(directory: str, part: Part) -> System:
    cluster = running_cluster(directory)
    return SharedSystem(cluster.spec, part) if cluster.spec.shares_data else cluster


def with_shared_data(systems: Systems) -> Systems:
    """Replace a cluster that keeps its store and its streams in other systems by those systems.

    Raises:
        InvalidInput: The cluster's file of addresses is missing or damaged.
        NoPermission: This user may not read that file.
    """
    store, tasks, streams = systems
    if isinstance(store, ClusterSystem) and store.spec.shares_data:
        store = SharedSystem(store.spec, STORE)
    if isinstance(streams, ClusterSystem) and streams.spec.shares_data:
        is_in_store = streams.spec == systems.store.spec and holds_streams(store.address)
        streams = store if is_in_store else SharedSystem(streams.spec, STREAMS)
    return Systems(store, tasks, streams)
